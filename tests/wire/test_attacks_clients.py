"""Tests of the kvwire client against a hostile server: memory stays bounded and every call ends.

The client controls the number of streams. It buffers at most STREAM_WINDOW_BYTES of unread data per stream,
and LARGE_MESSAGES_SIZE_BYTES_MAX of large messages per connection. Compressed messages stay compressed until
they are read.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import zlib
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any

import grpc
import pytest

import kvwire
from kvwire.client.channel import Channel
from kvwire.core import limits
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.abuse import allocates_at_most
from tests.wire.clock import guard_s, takes
from tests.wire.pairs import FOREVER_S, path, soon

MIB = 1024 * 1024
GROWTH_MIB_MAX = 12
"""The allowed allocation: one read, one 4 MiB message with its copies, and what the test itself sends."""
RESPONSE = h2.response(1)


def gzip_zeros(size: int) -> bytes:
    """Return `size` zero bytes, compressed with gzip."""
    compressor = zlib.compressobj(9, wbits=31)
    return compressor.compress(bytes(size)) + compressor.flush()


BOMB = gzip_zeros(4 * MIB - 1)
LARGE_BOMB = gzip_zeros(15 * MIB)
GZIP = h2.response(1, (("grpc-encoding", "gzip"),))


def repeated(part: bytes, *first: bytes) -> Callable[[], Iterator[bytes]]:
    """Return a generator function that yields `first` and then repeats `part` forever."""
    return lambda: itertools.chain(first, itertools.repeat(part * max(1, 16_384 // len(part))))


Parts = Callable[[], Iterator[bytes]]
CALM = "RESOURCE_EXHAUSTED UNAVAILABLE INTERNAL UNKNOWN UNIMPLEMENTED CANCELLED PERMISSION_DENIED"
FATAL: dict[str, Parts] = {
    "PING": repeated(h2.ping()),
    "SETTINGS": repeated(h2.settings()),
    "windows that open and close": repeated(h2.settings({4: 1}) + h2.settings({4: 0})),
    "PRIORITY": repeated(h2.frame(h2.PRIORITY, 0, 1, b"\x00\x00\x00\x00\x10")),
    "unknown frames": repeated(h2.frame(0x20)),
    "empty DATA": repeated(h2.data(1), RESPONSE),
    "informational headers": repeated(h2.response(1, status="103")),
    "GOAWAY that leaves the call": repeated(h2.goaway(1)),
    "WINDOW_UPDATE": repeated(h2.window_update(0, 1)),
    "CONTINUATION": repeated(h2.frame(h2.CONTINUATION, 0, 1), h2.headers(1, b"", flags=0)),
    "large CONTINUATION": repeated(
        h2.frame(h2.CONTINUATION, 0, 1, bytes(16_000)), h2.headers(1, b"", flags=0)
    ),
    "headers of 60 KB": lambda: iter(h2.cut(h2.block([(":status", "200"), ("x", "y" * 60_000)]), 1, 16_000)),
    "header bomb": lambda: iter(
        [
            h2.response(1, status="103"),
            h2.headers(1, h2.literal("x", "y" * 4_000, remember=True) + h2.indexed(62) * 12_000),
        ]
    ),
    "headers within the response": repeated(RESPONSE, RESPONSE),
    "push": lambda: iter([h2.frame(h2.PUSH_PROMISE, h2.END_HEADERS, 1, b"\x00\x00\x00\x02")]),
    "message without headers": lambda: iter([h2.data(1, h2.message(b"x"))]),
    "message of a gigabyte": lambda: iter([RESPONSE + h2.data(1, h2.message(b"x", length=2**30))]),
    "gzip bomb": lambda: iter([GZIP + h2.data(1, h2.message(LARGE_BOMB, flag=1)) + h2.trailers(1)]),
    "message that is not gzip": lambda: iter(
        [GZIP + h2.data(1, h2.message(b"nonsense", flag=1)) + h2.trailers(1)]
    ),
    "message longer than announced": lambda: iter(
        [RESPONSE + h2.data(1, h2.message(b"xyz" * 9, length=3)) + h2.trailers(1)]
    ),
    "message that is cut short": lambda: iter(
        [RESPONSE + h2.data(1, h2.message(b"x", length=3)) + h2.trailers(1)]
    ),
    "several messages": repeated(h2.data(1, h2.message(b"x")), RESPONSE),
    "more data than the window": repeated(
        h2.data(1, bytes(16_000)), RESPONSE, h2.data(1, h2.message(b"", length=4 * MIB - 9))
    ),
    "reset": lambda: iter([h2.rst(1, h2.CANCEL)]),
    "data after the end": lambda: iter([h2.trailers_only(1, 5) + h2.data(1, b"x") * 10]),
    "non-numeric status": lambda: iter([h2.trailers_only(1, "many")]),
    "unknown status": lambda: iter([h2.trailers_only(1, 4_000)]),
    "not gRPC": lambda: iter(
        [h2.response(1, status="200", content_type="text/html") + h2.data(1, b"<html>", end=True)]
    ),
    "frame that is too large": lambda: iter([h2.data(1, bytes(20_000))]),
    "not HTTP/2": lambda: iter([b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n" * 10]),
}
"""Server behaviours that must end a unary call regardless of its deadline."""

STALLING: dict[str, Parts] = {
    "nothing": lambda: iter([]),
    "headers that never end": lambda: iter([h2.headers(1, b"", flags=0)]),
    "half a message": lambda: iter([RESPONSE + h2.data(1, h2.message(b"x", length=4 * MIB - 9))]),
    "closed window": lambda: iter([h2.settings({h2.INITIAL_WINDOW_SIZE: 0})]),
    "zero concurrent streams": lambda: iter([h2.settings({h2.MAX_CONCURRENT_STREAMS: 0})]),
    "occasional SETTINGS": lambda: iter(
        [h2.settings({h2.INITIAL_WINDOW_SIZE: size}) for size in range(0, 900, 18)]
    ),
}
"""Server behaviours that the client must tolerate until the deadline ends the call."""


@contextlib.asynccontextmanager
async def hostile(make: Parts) -> AsyncIterator[tuple[Channel, list[raw.Peer]]]:
    """Yield a channel to a server that answers the first request of each connection with `make()`.

    The block must not allocate more than `GROWTH_MIB_MAX`.
    """
    peers: list[raw.Peer] = []

    async def attack(peer: raw.Peer) -> None:
        peer.acks_settings = peer.refills = False
        await listener.request(peer)
        for part in make():
            peer.writer.write(part)
            await peer.writer.drain()
            await asyncio.sleep(0)

    async def serve() -> None:
        while True:
            peer = await listener.accept()
            peers.append(peer)
            attacks.append(asyncio.ensure_future(attack(peer)))

    attacks: list[asyncio.Future[None]] = []
    async with raw.listen() as listener:
        serving = asyncio.ensure_future(serve())
        try:
            async with kvwire.insecure_channel(listener.address) as channel:
                with allocates_at_most(GROWTH_MIB_MAX):
                    yield channel, peers
        finally:
            for task in (serving, *attacks):
                task.cancel()
            await asyncio.gather(serving, *attacks, return_exceptions=True)


async def outcome(call: Coroutine[Any, Any, Any] | Any) -> grpc.StatusCode:
    """Wait for a call to end and return its status code."""
    try:
        await soon(call)
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


def buffered_bytes(channel: Any) -> int:
    """Return the bytes buffered by all connections of the channel."""
    return sum(link.connection.buffered_bytes for link in channel._subchannel._protocols)


@pytest.mark.parametrize("name", FATAL)
async def test_protocol_violation_by_server_fails_the_call(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The call fails before its deadline, memory stays bounded, and the buffers are released."""
    monkeypatch.setattr(limits, "WINDOW_UPDATES_PER_SECOND_MAX", 2_000)
    async with hostile(FATAL[name]) as (channel, _):
        code = await outcome(channel.unary_unary(path("Method"))(b"request", timeout=FOREVER_S))
        assert code not in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.OK)
        assert buffered_bytes(channel) == 0


@pytest.mark.parametrize("name", STALLING)
async def test_call_to_stalled_server_ends_at_its_deadline(name: str) -> None:
    async with hostile(STALLING[name]) as (channel, _):
        with takes(0.3):
            code = await outcome(channel.unary_unary(path("Method"))(b"request", timeout=0.3))
        assert code is grpc.StatusCode.DEADLINE_EXCEEDED
        assert buffered_bytes(channel) == 0


@pytest.mark.parametrize(
    "part",
    [h2.data(1, h2.message()), h2.data(1, h2.message(b"x" * 1_000)), h2.data(1, h2.message(BOMB, flag=1))],
    ids=["empty messages", "messages of 1 KB", "gzip bombs"],
)
async def test_unread_stream_buffers_at_most_one_window(part: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Compressed messages stay compressed, and a server that exceeds the window is cut off."""
    monkeypatch.setattr(limits, "STREAM_WINDOW_BYTES", 64 * 1024)
    async with hostile(repeated(part, GZIP)) as (channel, peers):
        call = channel.unary_stream(path("Method"))(b"request", timeout=FOREVER_S)
        await soon(call.initial_metadata())
        async with asyncio.timeout(guard_s()):
            while not (peers[0].ended or call.done()):
                await asyncio.sleep(0)
                most = (
                    limits.STREAM_WINDOW_BYTES // 5 * limits.MESSAGE_OVERHEAD_BYTES
                    + limits.STREAM_WINDOW_BYTES
                )
                assert buffered_bytes(channel) <= most
        call.cancel()
        assert buffered_bytes(channel) == 0


async def test_reader_of_endless_stream_yields_to_the_event_loop() -> None:
    """Other tasks keep running although the reader always has tiny messages available."""
    part = h2.data(1, h2.message() * 3_000)

    async def serve() -> None:
        peer = await listener.accept()
        await listener.request(peer)
        await peer.send(RESPONSE, part * 15)
        while True:
            update = await peer.take(lambda frame: frame.type == h2.WINDOW_UPDATE and frame.stream == 1)
            await peer.send(part * (update.number // 15_000))

    async with raw.listen() as listener:
        serving = asyncio.ensure_future(serve())
        async with kvwire.insecure_channel(listener.address) as channel:
            call = channel.unary_stream(path("Method"))(b"request")
            iterations, read, loop = 0, 0, asyncio.get_running_loop()

            def tick() -> None:
                nonlocal iterations
                iterations += 1
                if not call.done():
                    loop.call_soon(tick)

            tick()
            async for message in call:
                assert message == b""
                read += 1
                if read == 60_000:
                    break
            call.cancel()
            assert iterations >= read // 200
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)


async def test_stream_resets_fail_calls_without_reconnecting() -> None:
    connections = 0

    async def serve() -> None:
        nonlocal connections
        while True:
            peer = await listener.accept()
            connections += 1
            serving.append(asyncio.ensure_future(reset(peer)))

    async def reset(peer: raw.Peer) -> None:
        while True:
            frame = await listener.request(peer)
            await peer.send(h2.rst(frame.stream, h2.INTERNAL_ERROR))

    serving: list[asyncio.Future[None]] = []
    async with raw.listen() as listener:
        serving.append(asyncio.ensure_future(serve()))
        async with kvwire.insecure_channel(listener.address) as channel:
            call = channel.unary_unary(path("Method"))
            for _ in range(5):
                codes = await soon(
                    asyncio.gather(*(outcome(call(b"x", timeout=FOREVER_S)) for _ in range(100)))
                )
                assert set(codes) == {grpc.StatusCode.INTERNAL}
        for task in serving:
            task.cancel()
        await asyncio.gather(*serving, return_exceptions=True)
    assert connections == 1
