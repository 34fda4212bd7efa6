"""Tests of server shutdown: the grace period, late calls, slow readers and restarts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.clock import eventually, guard_s, takes
from tests.wire.frames import INITIAL_WINDOW_SIZE, data, message, request, window_update
from tests.wire.pairs import (
    FOREVER_S,
    Context,
    Rig,
    Served,
    Wire,
    path,
    rpc_error,
    service,
    soon,
    stream_unary,
    unary_stream,
    unary_unary,
)

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
SIZE = 300_000


class Methods:
    """Handlers that block until the test sets `resume`."""

    def __init__(self) -> None:
        self.begun = asyncio.Semaphore(0)
        self.resume = asyncio.Event()
        self.cancelled = 0

    def handler(self) -> grpc.GenericRpcHandler:
        return service(
            Echo=unary_unary(self.echo),
            Big=unary_unary(self.big),
            Wait=unary_unary(self.wait),
            Watch=unary_stream(self.watch),
            Count=stream_unary(self.count),
        )

    async def pause(self) -> None:
        self.begun.release()
        try:
            await self.resume.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise

    async def echo(self, request: bytes, context: Context) -> bytes:
        return request

    async def big(self, request: bytes, context: Context) -> bytes:
        """Return a large response immediately."""
        self.begun.release()
        return bytes(SIZE)

    async def wait(self, request: bytes, context: Context) -> bytes:
        await self.pause()
        return b"done"

    async def watch(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        """Send one message immediately and another after `resume` is set."""
        yield b"one"
        await self.pause()
        yield b"two"

    async def count(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        self.begun.release()
        return b"%d" % len([item async for item in requests])


async def serve(wire: Wire, methods: Methods) -> Served:
    """Start a server that the test must stop itself."""
    server = wire.server()
    server.add_generic_rpc_handlers([methods.handler()])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    return Served(server, port)


async def test_stop_with_grace_lets_calls_in_flight_finish(rig: Rig) -> None:
    """`stop()` returns as soon as they have finished, without waiting for the whole grace period."""
    methods = Methods()
    served = await rig.serve(methods.handler())
    channel = rig.connect(served)
    unary = asyncio.ensure_future(channel.unary_unary(path("Wait"))(b"").code())
    watch = channel.unary_stream(path("Watch"))(b"")
    count = channel.stream_unary(path("Count"))()
    await count.write(b"first")
    for _ in range(3):
        await soon(methods.begun.acquire())
    assert await soon(watch.read()) == b"one"
    stopping = asyncio.ensure_future(served.server.stop(FOREVER_S))
    # A call may race with the GOAWAY and succeed. After that, the client has no usable connection.
    async with asyncio.timeout(guard_s()):
        while await channel.unary_unary(path("Echo"))(b"").code() is not UNAVAILABLE:
            await asyncio.sleep(0)
    await count.write(b"second")
    await count.done_writing()
    assert await soon(count) == b"2"
    methods.resume.set()
    assert await soon(watch.read()) == b"two"
    assert await soon(watch.read()) is grpc.aio.EOF
    assert await soon(unary) is grpc.StatusCode.OK
    await soon(stopping)


@pytest.mark.parametrize("grace", [None, 0, 0.2])
async def test_stop_fails_calls_with_unavailable_when_grace_expires(rig: Rig, grace: float | None) -> None:
    """The handlers are cancelled, and the code lets clients retry on another server."""
    methods = Methods()
    served = await rig.serve(methods.handler())
    channel = rig.connect(served)
    unary = channel.unary_unary(path("Wait"))(b"")
    watch = channel.unary_stream(path("Watch"))(b"")
    count = channel.stream_unary(path("Count"))()
    await count.write(b"first")
    for _ in range(3):
        await soon(methods.begun.acquire())
    assert await soon(watch.read()) == b"one"
    with takes(grace or 0):
        await soon(served.server.stop(grace))
    assert (await rpc_error(unary)).code() is UNAVAILABLE
    assert (await rpc_error(watch.read())).code() is UNAVAILABLE
    assert (await rpc_error(count)).code() is UNAVAILABLE
    await eventually(lambda: methods.cancelled >= 2)


async def test_draining_server_refuses_new_connections(rig: Rig) -> None:
    methods = Methods()
    served = await rig.serve(methods.handler())
    unary = asyncio.ensure_future(rig.connect(served).unary_unary(path("Wait"))(b"").code())
    await soon(methods.begun.acquire())
    stopping = asyncio.ensure_future(served.server.stop(FOREVER_S))
    await asyncio.sleep(0)
    late = rig.connect(served, options=[("grpc.use_local_subchannel_pool", 1)])
    assert (await rpc_error(late.unary_unary(path("Echo"))(b""))).code() is UNAVAILABLE
    with pytest.raises(OSError):
        await asyncio.open_connection("127.0.0.1", served.port)
    methods.resume.set()
    assert await soon(unary) is grpc.StatusCode.OK
    await soon(stopping)


async def test_stop_sends_goaway_and_closes_connections_when_calls_finish(server_wire: Wire) -> None:
    """The GOAWAY has NO_ERROR, and its last stream id covers every call that is being served."""
    methods = Methods()
    served = await serve(server_wire, methods)
    async with raw.connect(served.target) as busy, raw.connect(served.target) as idle:
        await idle.settled()
        await busy.send(request(1, path("Wait")), data(1, message(), end=True))
        await soon(methods.begun.acquire())
        stopping = asyncio.ensure_future(served.server.stop(FOREVER_S))
        first = await busy.take(h2.GOAWAY)
        assert (first.number, first.last_stream >= 1) == (h2.NO_ERROR, True)
        last = await idle.end()
        assert last is not None
        assert last.number == h2.NO_ERROR
        methods.resume.set()
        assert (await busy.answer(1)).status == 0
        last = await busy.end()
        assert last is not None
        assert (last.number, last.last_stream) == (h2.NO_ERROR, 1)
        # grpcio sends a first GOAWAY as a warning, and the real last stream id after a round trip.
        assert len([frame for frame in busy.seen if frame.type == h2.GOAWAY]) == (
            2 if server_wire.name == "grpcio" else 1
        )
        await soon(stopping)


@pytest.mark.usefixtures("virtual_clock")
async def test_request_racing_with_goaway_is_not_processed(server_wire: Wire) -> None:
    """The request is above the last stream id and gets no response, so the client can retry it."""
    methods = Methods()
    served = await serve(server_wire, methods)
    async with raw.connect(served.target) as peer:
        peer.answers_pings = False
        await peer.send(request(1, path("Wait")), data(1, message(), end=True))
        await soon(methods.begun.acquire())
        stopping = asyncio.ensure_future(served.server.stop(0.3))
        await peer.take(h2.GOAWAY)
        await peer.send(request(3, path("Echo")), data(3, message(b"late"), end=True))
        methods.resume.set()
        assert (await peer.answer(1)).status == 0
        last = await peer.end()
        assert last is not None
        answered = [
            frame for frame in peer.seen if frame.stream == 3 and frame.type in (h2.HEADERS, h2.RST_STREAM)
        ]
        assert (answered, last.last_stream) == ([], 1)
        await soon(stopping)


async def test_request_after_final_goaway_does_not_affect_other_calls(server_wire: Wire) -> None:
    """RFC 9113 §6.8: all frames of streams above the last stream id are ignored."""
    methods = Methods()
    served = await serve(server_wire, methods)
    async with raw.connect(served.target) as peer:
        await peer.send(request(1, path("Wait")), data(1, message(), end=True))
        await soon(methods.begun.acquire())
        stopping = asyncio.ensure_future(served.server.stop(FOREVER_S))
        await peer.take(lambda frame: frame.type == h2.GOAWAY and frame.last_stream == 1)
        await peer.send(
            request(3, path("Echo")),
            data(3, message(b"late")),
            window_update(3, 100),
            data(3, end=True),
            h2.rst(3),
        )
        await peer.send(request(5, path("Echo")), data(5, message(b"late"), end=True))
        await peer.settled()
        methods.resume.set()
        assert (await peer.answer(1)).status == 0
        await soon(stopping)


async def test_stop_waits_for_slow_reader_to_receive_its_response(server_wire: Wire) -> None:
    """A response that is blocked by flow control is in flight although its handler has returned."""
    methods = Methods()
    served = await serve(server_wire, methods)
    async with raw.connect(served.target, settings={INITIAL_WINDOW_SIZE: 1000}) as peer:
        peer.refills = False
        await peer.send(request(1, path("Big")), data(1, message(), end=True))
        await soon(methods.begun.acquire())
        await peer.take(h2.DATA, 1)
        stopping = asyncio.ensure_future(served.server.stop(FOREVER_S))
        await peer.take(h2.GOAWAY)
        got = 1000
        while got < SIZE + 5:
            await peer.send(window_update(0, 40_000), window_update(1, 40_000))
            more = min(got + 40_000, SIZE + 5)
            await peer.until(
                lambda more=more: sum(len(f.payload) for f in peer.seen if f.type == h2.DATA) >= more or None
            )
            got = more
        answer = await peer.answer(1)
        assert answer.status == 0
        await soon(stopping)


async def test_stop_does_not_wait_past_grace_for_stalled_reader(server_wire: Wire) -> None:
    methods = Methods()
    served = await serve(server_wire, methods)
    async with raw.connect(served.target, settings={INITIAL_WINDOW_SIZE: 0}) as peer:
        await peer.send(request(1, path("Big")), data(1, message(), end=True))
        await soon(methods.begun.acquire())
        await peer.stop_reading()
        await soon(served.server.stop(0.3))


async def test_channel_reconnects_to_server_restarted_on_same_port(rig: Rig) -> None:
    methods = Methods()
    first = await rig.serve(methods.handler())
    channel = rig.connect(
        first, options=[("grpc.initial_reconnect_backoff_ms", 100), ("grpc.min_reconnect_backoff_ms", 60_000)]
    )
    echo = channel.unary_unary(path("Echo"))
    port = first.port
    for number in range(3):
        assert await soon(echo(b"%d" % number, wait_for_ready=True)) == b"%d" % number
        await soon(first.server.stop(None))
        # A call would correctly fail if the client has not yet noticed that the connection closed.
        if channel.get_state() is grpc.ChannelConnectivity.READY:
            await soon(channel.wait_for_state_change(grpc.ChannelConnectivity.READY))
        first = await rig.serve(methods.handler(), port=port)
        assert first.port == port


async def test_concurrent_stops_use_the_shorter_grace(rig: Rig) -> None:
    methods = Methods()
    served = await rig.serve(methods.handler())
    unary = rig.connect(served).unary_unary(path("Wait"))(b"")
    waiting = asyncio.ensure_future(unary.code())
    await soon(methods.begun.acquire())
    patient = asyncio.ensure_future(served.server.stop(FOREVER_S))
    await asyncio.sleep(0)
    with takes(0.2):
        await soon(asyncio.gather(patient, served.server.stop(0.2)))
    assert await soon(waiting) is UNAVAILABLE
    await soon(served.server.stop(None))


async def test_wait_for_termination_returns_when_the_server_stops(server_wire: Wire) -> None:
    """It returns True after a timeout, and False once the server has stopped."""
    served = await serve(server_wire, Methods())
    assert await soon(served.server.wait_for_termination(0.05)) is True
    waiting = asyncio.ensure_future(served.server.wait_for_termination())
    await asyncio.sleep(0)
    assert not waiting.done()
    await soon(served.server.stop(None))
    assert await soon(waiting) is False
    assert await soon(served.server.wait_for_termination()) is False


async def test_server_handles_start_and_stop_in_any_order(server_wire: Wire) -> None:
    """A second start and a stop before start are harmless, but a stopped server cannot start again."""
    served = await serve(server_wire, Methods())
    await served.server.start()
    async with raw.connect(served.target) as peer:
        assert (await peer.call(1, path("Echo"), b"x")).messages == [b"x"]
    await soon(served.server.stop(None))
    with pytest.raises(grpc.aio.UsageError):
        await served.server.start()
    await soon(server_wire.server().stop(1))
