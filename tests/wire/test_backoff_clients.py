"""Tests of reconnect backoff and `wait_for_ready` while the server is down or unusable."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

import kvwire
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.clock import takes
from tests.wire.frames import data, message, response, trailers
from tests.wire.pairs import FOREVER_S, HOST, Context, Rig, Wire, path, reserved, service, soon, unary_unary

OK = grpc.StatusCode.OK
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
IDLE = grpc.ChannelConnectivity.IDLE
CONNECTING = grpc.ChannelConnectivity.CONNECTING
READY = grpc.ChannelConnectivity.READY
TRANSIENT_FAILURE = grpc.ChannelConnectivity.TRANSIENT_FAILURE
SHUTDOWN = grpc.ChannelConnectivity.SHUTDOWN


def backoff(initial_ms: int, max_ms: int = 120_000, connect_ms: int = 60_000) -> list[tuple[str, Any]]:
    """Return channel options for the initial backoff, the maximum backoff and the connect timeout."""
    return [
        ("grpc.initial_reconnect_backoff_ms", initial_ms),
        ("grpc.max_reconnect_backoff_ms", max_ms),
        ("grpc.min_reconnect_backoff_ms", connect_ms),
        ("grpc.use_local_subchannel_pool", 1),
    ]


@contextlib.asynccontextmanager
async def calling(wire: Wire, port: int, options: list[tuple[str, Any]]) -> AsyncIterator[grpc.aio.Channel]:
    """Open a channel to a local port for the duration of a block."""
    channel = wire.insecure_channel(f"{HOST}:{port}", options=options)
    try:
        yield channel
    finally:
        await channel.close()


def begin(channel: grpc.aio.Channel, **options: Any) -> asyncio.Future[grpc.StatusCode]:
    """Start a unary call and return a future of its status code."""
    return asyncio.ensure_future(
        channel.unary_unary(path("Method"))(b"q", **{"timeout": FOREVER_S, **options}).code()
    )


async def reach(channel: grpc.aio.Channel, state: grpc.ChannelConnectivity) -> None:
    """Wait until the channel is in `state`."""
    while (now := channel.get_state(try_to_connect=True)) is not state:
        await soon(channel.wait_for_state_change(now))


async def leave(channel: grpc.aio.Channel, state: grpc.ChannelConnectivity) -> None:
    """Wait until the channel has left `state`. Before that, grpcio may still use a closed connection."""
    while channel.get_state() is state:
        await soon(channel.wait_for_state_change(state))


async def reply(peer: raw.Peer) -> None:
    """Wait for the next complete request and send a successful response."""
    last = await peer.take(lambda frame: frame.ends_stream)
    await peer.send(response(last.stream), data(last.stream, message(b"answer")), trailers(last.stream))


class AbortingListener:
    """A listener that records the time of each connection attempt and aborts the connection."""

    def __init__(self) -> None:
        self.attempts: list[float] = []
        self._attempted = asyncio.Event()

    async def open(self, port: int) -> asyncio.Server:
        return await asyncio.start_server(self._on_connection, HOST, port, reuse_port=True)

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.attempts.append(asyncio.get_running_loop().time())
        writer.transport.abort()
        self._attempted.set()

    async def wait(self, count: int) -> list[float]:
        """Wait for `count` connection attempts and return the intervals between them."""
        while len(self.attempts) < count:
            self._attempted.clear()
            await soon(self._attempted.wait())
        return [after - before for before, after in itertools.pairwise(self.attempts[:count])]


async def test_call_to_refused_port_fails_immediately(client_wire: Wire) -> None:
    """Each call fails with UNAVAILABLE and names the address, without waiting for the backoff."""
    with reserved() as port:
        async with calling(client_wire, port, backoff(60_000)) as channel:
            for _ in range(3):
                call = channel.unary_unary(path("Method"))(b"q", timeout=FOREVER_S)
                with takes(0):
                    assert await soon(call.code()) is UNAVAILABLE
                assert f"{HOST}:{port}" in (await call.details() or "")
            assert channel.get_state() is TRANSIENT_FAILURE


@pytest.mark.parametrize("kind", ["unary_unary", "unary_stream", "stream_unary", "stream_stream"])
async def test_wait_for_ready_call_succeeds_once_server_starts(client_wire: Wire, kind: str) -> None:
    """Failed connection attempts fail only the calls without `wait_for_ready`."""
    with reserved() as port:
        async with calling(client_wire, port, backoff(100, 200)) as channel:
            requests = iter([b"q"]) if kind.startswith("stream") else b"q"
            call = getattr(channel, kind)(path("Method"))(requests, timeout=FOREVER_S, wait_for_ready=True)
            waiting = asyncio.ensure_future(call.code())
            await reach(channel, TRANSIENT_FAILURE)
            assert await soon(begin(channel)) is UNAVAILABLE
            assert not waiting.done()
            async with raw.listen(port=port) as listener:
                peer = await listener.accept()
                await reply(peer)
                assert (await soon(call.read()) if kind.endswith("stream") else await soon(call)) == b"answer"
                assert await soon(waiting) is OK
                assert channel.get_state() is READY


@pytest.mark.usefixtures("virtual_clock")
async def test_tight_retry_loop_does_not_prevent_connecting(client_wire: Wire) -> None:
    with reserved() as port:
        async with calling(client_wire, port, backoff(10, 10)) as channel:
            assert await soon(begin(channel)) is UNAVAILABLE
            async with raw.listen(port=port) as listener:

                async def serve() -> None:
                    await reply(await listener.accept())

                serving = asyncio.ensure_future(serve())
                method = channel.unary_unary(path("Method"))
                while await method(b"q", timeout=FOREVER_S).code() is UNAVAILABLE:
                    pass
                await soon(serving)


async def test_wait_for_ready_call_honours_deadline_and_cancellation(client_wire: Wire) -> None:
    with reserved() as port:
        async with calling(client_wire, port, backoff(100, 200)) as channel:
            late = begin(channel, wait_for_ready=True, timeout=0.4)
            call = channel.unary_unary(path("Method"))(b"q", timeout=FOREVER_S, wait_for_ready=True)
            await reach(channel, TRANSIENT_FAILURE)
            call.cancel()
            assert await soon(call.code()) is grpc.StatusCode.CANCELLED
            assert await soon(late) is grpc.StatusCode.DEADLINE_EXCEEDED


async def test_channel_reconnects_without_a_call(client_wire: Wire) -> None:
    """After a failure, the channel keeps retrying and reports its state changes."""
    with reserved() as port:
        async with calling(client_wire, port, backoff(100, 200)) as channel:
            assert channel.get_state() is IDLE
            await reach(channel, TRANSIENT_FAILURE)
            async with raw.listen(port=port) as listener:
                await listener.accept()
                await soon(channel.channel_ready())
                assert channel.get_state() is READY


async def test_channel_that_reconnects_on_demand_waits_for_the_next_call() -> None:
    options = [*backoff(100, 200), ("kvwire.reconnect_on_demand", 1)]
    with reserved() as port:
        async with kvwire.insecure_channel(f"{HOST}:{port}", options) as channel:
            assert await soon(begin(channel)) is UNAVAILABLE
            while (state := channel.get_state()) is not IDLE:
                await soon(channel.wait_for_state_change(state))
            async with raw.listen(port=port) as listener:
                waiting = begin(channel)
                await reply(await listener.accept())
                assert await soon(waiting) is OK


async def test_channel_that_reconnects_on_demand_keeps_trying_for_a_waiting_call() -> None:
    options = [*backoff(100, 200), ("kvwire.reconnect_on_demand", 1)]
    with reserved() as port:
        async with kvwire.insecure_channel(f"{HOST}:{port}", options) as channel:
            waiting = begin(channel, wait_for_ready=True)
            await reach(channel, TRANSIENT_FAILURE)
            async with raw.listen(port=port) as listener:
                await reply(await listener.accept())
                assert await soon(waiting) is OK


@pytest.mark.usefixtures("virtual_clock")
async def test_reconnect_backoff_grows_exponentially(client_wire: Wire) -> None:
    """Each interval is 1.6 times the previous one, up to the maximum, with 20% jitter."""
    with reserved() as port:
        aborting = AbortingListener()
        async with await aborting.open(port), calling(client_wire, port, backoff(1_000, 4_000)) as channel:
            waiting = begin(channel, wait_for_ready=True)
            gaps = await aborting.wait(6)
            assert gaps == pytest.approx([1, 1.6, 2.56, 4, 4], rel=0.21)
            waiting.cancel()


@pytest.mark.usefixtures("virtual_clock")
async def test_successful_connection_resets_backoff(client_wire: Wire) -> None:
    with reserved() as port:
        aborting = AbortingListener()
        async with calling(client_wire, port, backoff(500)) as channel:
            async with await aborting.open(port):
                waiting = begin(channel, wait_for_ready=True)
                await aborting.wait(5)
            async with raw.listen(port=port) as listener:
                peer = await listener.accept()
                await reply(peer)
                assert await soon(waiting) is OK
            await leave(channel, READY)
            again = AbortingListener()
            async with await again.open(port):
                waiting = begin(channel, wait_for_ready=True)
                assert await again.wait(3) == pytest.approx([0.5, 0.8], rel=0.21)
                waiting.cancel()


@pytest.mark.usefixtures("virtual_clock")
@pytest.mark.parametrize("greets", [False, True])
async def test_connection_attempt_times_out_without_server_settings(client_wire: Wire, greets: bool) -> None:
    """A connection is established when the server's SETTINGS arrive, not when TCP connects."""
    async with (
        raw.listen(greets=greets) as listener,
        calling(client_wire, listener.port, backoff(100, 100, 300)) as channel,
    ):
        code = begin(channel, timeout=0.5)
        if greets:
            await listener.accept()
            assert await soon(code) is grpc.StatusCode.DEADLINE_EXCEEDED
            assert len(listener.peers) == 1
        else:
            with takes(0.3):
                assert await soon(code) is UNAVAILABLE


@pytest.mark.usefixtures("virtual_clock")
async def test_connection_attempt_waits_for_slow_server(client_wire: Wire) -> None:
    """`grpc.min_reconnect_backoff_ms` is the connect timeout, however short the backoff is."""
    async with (
        raw.listen(greets=False) as listener,
        calling(client_wire, listener.port, backoff(100, 100, 5_000)) as channel,
    ):
        code = begin(channel)
        peer = await listener.accept()
        await asyncio.sleep(0.3)
        assert not code.done()
        await peer.send(h2.settings())
        await reply(peer)
        assert await soon(code) is OK
        assert len(listener.peers) == 1


@pytest.mark.usefixtures("virtual_clock")
async def test_client_backs_off_from_server_that_sends_immediate_goaway(client_wire: Wire) -> None:
    goaway = h2.settings() + h2.goaway(0)
    attempts = 0

    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal attempts
        attempts += 1
        writer.write(goaway)
        with contextlib.suppress(OSError):
            await reader.read()
        writer.close()

    async with (
        await asyncio.start_server(on_connection, HOST, 0) as server,
        calling(client_wire, server.sockets[0].getsockname()[1], backoff(1_000)) as channel,
    ):
        await soon(begin(channel, timeout=0.5, wait_for_ready=True))
        assert 1 <= attempts <= 6


async def test_wait_for_ready_calls_survive_repeated_server_restarts(rig: Rig) -> None:

    async def echo(request: bytes, context: Context) -> bytes:
        return request

    with reserved() as port:
        channel = rig.connect(f"{HOST}:{port}", options=backoff(50, 100))
        method = channel.unary_unary(path("Echo"))
        for _ in range(3):
            calls = [
                asyncio.ensure_future(method(b"x", timeout=FOREVER_S, wait_for_ready=True).code())
                for _ in range(10)
            ]
            await reach(channel, TRANSIENT_FAILURE)
            server = rig.pair.server.server()
            server.add_generic_rpc_handlers([service(Echo=unary_unary(echo))])
            assert server.add_insecure_port(f"{HOST}:{port}") == port
            await server.start()
            try:
                assert {await soon(call) for call in calls} == {OK}
            finally:
                await soon(server.stop(None))
            await leave(channel, READY)


async def test_close_while_connecting_cancels_waiting_calls(client_wire: Wire) -> None:
    with reserved() as port:
        for state in (CONNECTING, TRANSIENT_FAILURE):
            async with (
                raw.listen(greets=False) as silent,
                calling(
                    client_wire, silent.port if state is CONNECTING else port, backoff(60_000, 60_000, 60_000)
                ) as channel,
            ):
                waiting = begin(channel, wait_for_ready=True)
                await reach(channel, state)
                await soon(channel.close())
                assert await soon(waiting) is grpc.StatusCode.CANCELLED
                assert channel.get_state() is SHUTDOWN
