"""Tests of how a client handles GOAWAY, closed connections and the server's stream limit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.frames import data, goaway, message, response, settings, trailers
from tests.wire.pairs import FOREVER_S, Wire, path, soon

OK = grpc.StatusCode.OK
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE


class Calls:
    """A raw server and a channel to it."""

    def __init__(self, listener: raw.Listener, channel: grpc.aio.Channel) -> None:
        self.listener = listener
        self.channel = channel

    def begin(self, body: bytes = b"q", **options: Any) -> asyncio.Future[grpc.StatusCode]:
        """Start a unary call and return a future of its status code."""
        return asyncio.ensure_future(
            self.channel.unary_unary(path("Method"))(body, timeout=FOREVER_S, **options).code()
        )

    async def arrived(self, peer: raw.Peer) -> int:
        """Wait for the next complete request and return its stream id."""
        stream = (await self.listener.request(peer)).stream
        await peer.take(lambda frame: frame.stream == stream and frame.ends_stream)
        return stream


async def reply(peer: raw.Peer, stream: int) -> None:
    """Send a successful response."""
    await peer.send(response(stream), data(stream, message(b"answer")), trailers(stream))


@contextlib.asynccontextmanager
async def calling(wire: Wire, announced: dict[int, int] | None = None) -> AsyncIterator[Calls]:
    """Run a raw server that announces the given settings, and open a channel to it."""
    async with raw.listen(announced) as listener:
        channel = wire.insecure_channel(listener.address)
        try:
            yield Calls(listener, channel)
        finally:
            await channel.close()


async def requests() -> AsyncIterator[bytes]:
    yield b"one"
    yield b"two"


@pytest.mark.parametrize("kind", ["unary_unary", "unary_stream", "stream_unary", "stream_stream"])
async def test_call_above_goaway_last_stream_is_retried_transparently(client_wire: Wire, kind: str) -> None:
    """The server has not processed the call, so the client resends all of it on a new connection."""
    async with calling(client_wire) as calls:
        call = getattr(calls.channel, kind)(path("Method"))(
            requests() if kind.startswith("stream") else b"one", timeout=FOREVER_S
        )
        code = asyncio.ensure_future(call.code())
        first = await calls.listener.accept()
        await calls.arrived(first)
        await first.send(goaway(0))
        second = await calls.listener.accept()
        stream = await calls.arrived(second)
        body = b"".join(
            frame.payload for frame in second.seen if frame.type == h2.DATA and frame.stream == stream
        )
        assert body == message(b"one") + (message(b"two") if kind.startswith("stream") else b"")
        await reply(second, stream)
        if kind.endswith("stream"):
            assert [item async for item in call] == [b"answer"]
        else:
            assert await soon(call) == b"answer"
        assert await soon(code) is OK


@pytest.mark.parametrize("kind", ["unary_unary", "unary_stream", "stream_unary", "stream_stream"])
async def test_transparent_retry_happens_only_once(client_wire: Wire, kind: str) -> None:
    async with calling(client_wire) as calls:
        call = getattr(calls.channel, kind)(path("Method"))(
            requests() if kind.startswith("stream") else b"one", timeout=FOREVER_S
        )
        code = asyncio.ensure_future(call.code())
        for _ in range(2):
            assert not code.done()
            peer = await calls.listener.accept()
            await calls.arrived(peer)
            await peer.send(goaway(0))
        assert await soon(code) is UNAVAILABLE
        assert len(calls.listener.peers) == 2


@pytest.mark.parametrize("error", [h2.NO_ERROR, h2.INTERNAL_ERROR, h2.ENHANCE_YOUR_CALM])
async def test_call_covered_by_goaway_completes_on_old_connection(client_wire: Wire, error: int) -> None:
    """New calls use a new connection."""
    async with calling(client_wire) as calls:
        old_call = calls.begin()
        old = await calls.listener.accept()
        stream = await calls.arrived(old)
        await old.send(goaway(stream, error, b"because"))
        await old.settled()
        new_call = calls.begin()
        new = await calls.listener.accept()
        await reply(new, await calls.arrived(new))
        assert await soon(new_call) is OK
        assert not old_call.done()
        await reply(old, stream)
        assert await soon(old_call) is OK
        await old.end()


async def test_goaway_between_two_calls_retries_only_the_later_one(client_wire: Wire) -> None:
    async with calling(client_wire) as calls:
        codes = [calls.begin(), calls.begin()]
        old = await calls.listener.accept()
        first = await calls.arrived(old)
        second = await calls.arrived(old)
        assert first < second
        await old.send(goaway(first))
        new = await calls.listener.accept()
        await reply(new, await calls.arrived(new))
        await reply(old, first)
        assert [await soon(code) for code in codes] == [OK, OK]


async def test_two_phase_goaway_loses_no_call(client_wire: Wire) -> None:
    """In a graceful shutdown, the first GOAWAY has the maximum stream id and the second has the real one."""
    async with calling(client_wire) as calls:
        code = calls.begin()
        old = await calls.listener.accept()
        stream = await calls.arrived(old)
        await old.send(goaway(0x7FFFFFFF))
        await old.settled()
        await old.send(goaway(stream))
        await old.settled()
        assert not code.done()
        await reply(old, stream)
        assert await soon(code) is OK


async def test_next_call_reconnects_after_goaway_on_idle_connection(client_wire: Wire) -> None:
    async with calling(client_wire) as calls:
        code = calls.begin()
        old = await calls.listener.accept()
        stream = await calls.arrived(old)
        await reply(old, stream)
        assert await soon(code) is OK
        await old.send(goaway(stream))
        await old.end()
        code = calls.begin()
        new = await calls.listener.accept()
        await reply(new, await calls.arrived(new))
        assert await soon(code) is OK


async def test_close_after_goaway_fails_covered_calls_without_retry(client_wire: Wire) -> None:
    """The server may have processed these calls, so a retry would be unsafe."""
    async with calling(client_wire) as calls:
        code = calls.begin()
        peer = await calls.listener.accept()
        stream = await calls.arrived(peer)
        await peer.send(goaway(stream))
        await peer.settled()
        peer.writer.close()
        assert await soon(code) is UNAVAILABLE
        assert len(calls.listener.peers) == 1


@pytest.mark.parametrize("begun", ["nothing", "headers", "a message"])
async def test_closed_connection_fails_all_calls_in_flight(client_wire: Wire, begun: str) -> None:
    """The calls fail with UNAVAILABLE even after a partial response, and the next call reconnects."""
    async with calling(client_wire) as calls:
        codes = [calls.begin() for _ in range(5)]
        peer = await calls.listener.accept()
        streams = [await calls.arrived(peer) for _ in codes]
        for stream in streams:
            if begun != "nothing":
                await peer.send(response(stream))
            if begun == "a message":
                await peer.send(data(stream, message(b"answer")))
        await peer.settled()
        peer.writer.write_eof()
        assert {await soon(code) for code in codes} == {UNAVAILABLE}
        await peer.end()
        code = calls.begin(wait_for_ready=True)
        peer = await calls.listener.accept()
        await reply(peer, await calls.arrived(peer))
        assert await soon(code) is OK


async def test_next_call_reconnects_after_idle_connection_closes(client_wire: Wire) -> None:
    async with calling(client_wire) as calls:
        for _ in range(3):
            code = calls.begin()
            peer = await calls.listener.accept()
            await reply(peer, await calls.arrived(peer))
            assert await soon(code) is OK
            await peer.settled()
            peer.writer.write_eof()
            await peer.end()  # Only now has the client noticed the close.


async def test_client_queues_calls_above_servers_stream_limit(client_wire: Wire) -> None:
    """The client keeps to one connection, and uses a raised limit immediately."""
    async with calling(client_wire, {h2.MAX_CONCURRENT_STREAMS: 1}) as calls:
        warm_up = calls.begin()
        peer = await calls.listener.accept()
        await reply(peer, await calls.arrived(peer))
        assert await soon(warm_up) is OK
        codes = [calls.begin() for _ in range(5)]
        for _ in range(2):
            stream = await calls.arrived(peer)
            await peer.settled()
            assert not [frame for frame in peer.inbox if frame.type == h2.HEADERS]
            await reply(peer, stream)
        last = await calls.arrived(peer)
        await peer.send(settings({h2.MAX_CONCURRENT_STREAMS: 3}))
        streams = [last, await calls.arrived(peer), await calls.arrived(peer)]
        for stream in streams:
            await reply(peer, stream)
        assert [await soon(code) for code in codes] == [OK] * 5
        assert len(calls.listener.peers) == 1


async def test_queued_call_that_expires_or_is_cancelled_is_never_sent(client_wire: Wire) -> None:
    async with calling(client_wire, {h2.MAX_CONCURRENT_STREAMS: 1}) as calls:
        first = calls.begin()
        peer = await calls.listener.accept()
        stream = await calls.arrived(peer)
        method = calls.channel.unary_unary(path("Method"))
        late = method(b"q", timeout=0.3)
        cancelled = method(b"q", timeout=FOREVER_S)
        assert await soon(late.code()) is grpc.StatusCode.DEADLINE_EXCEEDED
        cancelled.cancel()
        assert await soon(cancelled.code()) is grpc.StatusCode.CANCELLED
        await reply(peer, stream)
        assert await soon(first) is OK
        await peer.settled()
        assert len([frame for frame in peer.seen if frame.type == h2.HEADERS]) == 1


@pytest.mark.usefixtures("virtual_clock")
@pytest.mark.parametrize("cause", ["cancel", "deadline"])
async def test_cancelled_or_expired_call_resets_its_stream(client_wire: Wire, cause: str) -> None:
    """The client sends RST_STREAM with CANCEL and ignores later frames on the stream."""
    async with calling(client_wire) as calls:
        call = calls.channel.unary_unary(path("Method"))(
            b"q", timeout=FOREVER_S if cause == "cancel" else 0.3
        )
        code = asyncio.ensure_future(call.code())
        peer = await calls.listener.accept()
        stream = await calls.arrived(peer)
        if cause == "cancel":
            call.cancel()
        assert await soon(code) in (grpc.StatusCode.CANCELLED, grpc.StatusCode.DEADLINE_EXCEEDED)
        assert (await peer.take(h2.RST_STREAM, stream)).number == h2.CANCEL
        await reply(peer, stream)
        await peer.send(h2.window_update(stream, 100), h2.rst(stream))
        again = calls.begin()
        await reply(peer, await calls.arrived(peer))
        assert await soon(again) is OK


async def test_client_acknowledges_ping_with_same_payload(client_wire: Wire) -> None:
    """An unsolicited acknowledgement is ignored."""
    async with calling(client_wire) as calls:
        code = calls.begin()
        peer = await calls.listener.accept()
        stream = await calls.arrived(peer)
        await peer.send(h2.ping(b"nobodyas", ack=True), h2.ping(b"abcdefgh"))
        found = await peer.take(lambda frame: frame.type == h2.PING and frame.payload == b"abcdefgh")
        assert found.flags == h2.ACK
        await reply(peer, stream)
        assert await soon(code) is OK
