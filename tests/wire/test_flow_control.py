"""Tests that flow control blocks a writer whose peer does not read, without blocking other calls."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import pytest

from tests.wire.clock import guard_s
from tests.wire.pairs import (
    Context,
    Rig,
    collect,
    path,
    rpc_error,
    service,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)
from tests.wire.tcp_proxy import proxied

StatusCode = grpc.StatusCode
MIB = 1024 * 1024
CHUNK_SIZE = 100_000
CHUNKS = 300
BLOCKED_BELOW = 250
"""A blocked writer must stop before this many chunks, because 25 MB exceeds any fixed window."""
FIXED_WINDOWS = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", MIB)]
"""Otherwise grpcio enlarges its windows with the measured delay, on a busy machine beyond all chunks."""


def chunk(number: int) -> bytes:
    """Return a large message that encodes its sequence number."""
    return number.to_bytes(4, "big") * (CHUNK_SIZE // 4)


async def stalled(count: Callable[[], int]) -> int:
    """Wait until a counter has started and then stopped increasing. Return its value."""
    last = -1
    since = 0
    async with asyncio.timeout(guard_s()):
        while since < 3 or not last:
            await asyncio.sleep(0.03)
            since = since + 1 if count() == last else 0
            last = count()
    return last


class FlowHandlers:
    """Handlers whose reads the test can pause and whose progress it can observe."""

    def __init__(self) -> None:
        self.written = self.read = 0
        self.ended = asyncio.Event()
        self.may_read = asyncio.Event()

    async def generate(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        for number in range(CHUNKS):
            yield chunk(number)
            self.written = number + 1
        self.ended.set()

    async def write(self, request: bytes, context: Context) -> None:
        for number in range(CHUNKS):
            await context.write(chunk(number))
            self.written = number + 1
        self.ended.set()

    async def take(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        await self.may_read.wait()
        async for message in requests:
            assert message == chunk(self.read)
            self.read += 1
        return b"%d" % self.read

    async def take_by_method(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        await self.may_read.wait()
        while (message := await context.read()) is not grpc.aio.EOF:
            assert message == chunk(self.read)
            self.read += 1
        return b"%d" % self.read

    async def echo(self, request: bytes, context: Context) -> bytes:
        return request

    async def copy(self, requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    def service(self) -> Any:
        return service(
            Generate=unary_stream(self.generate),
            Write=unary_stream(self.write),
            Take=stream_unary(self.take),
            TakeByMethod=stream_unary(self.take_by_method),
            Echo=unary_unary(self.echo),
            Copy=stream_stream(self.copy),
        )

    async def open(self, rig: Rig) -> Any:
        return rig.connect(await rig.serve(self.service(), options=FIXED_WINDOWS), options=FIXED_WINDOWS)


async def assert_responsive(channel: Any) -> None:
    """Assert that small and large calls on the channel complete."""
    echo = channel.unary_unary(path("Echo"))
    large = random.Random(1).randbytes(MIB)
    assert await soon(echo(b"small")) == b"small"
    assert await soon(asyncio.gather(echo(large), echo(b"1"), echo(large), echo(b"2"))) == [
        large,
        b"1",
        large,
        b"2",
    ]
    assert await soon(collect(channel.stream_stream(path("Copy"))([large, b"1"]))) == [large, b"1"]


async def test_large_messages_flow_in_both_directions_without_deadlock(rig: Rig) -> None:
    """Four streams each send 8 MiB while they receive the echo."""
    channel = await FlowHandlers().open(rig)
    large = [random.Random(number).randbytes(MIB) for number in range(8)]

    async def by_hand() -> list[Any]:
        call = channel.stream_stream(path("Copy"))()

        async def write() -> None:
            for message in large:
                await call.write(message)
            await call.done_writing()

        _, got = await asyncio.gather(write(), collect(call))
        return got

    async def by_iterator() -> list[Any]:
        return await collect(channel.stream_stream(path("Copy"))(large))

    assert await soon(asyncio.gather(by_hand(), by_iterator(), by_hand(), by_iterator())) == [large] * 4


@pytest.mark.parametrize("style", ["Generate", "Write"])
async def test_handler_blocks_while_client_does_not_read(rig: Rig, style: str) -> None:
    """All messages arrive in order once the client reads again."""
    handlers = FlowHandlers()
    channel = await handlers.open(rig)
    call = channel.unary_stream(path(style))(b"")
    assert await stalled(lambda: handlers.written) < BLOCKED_BELOW
    assert not handlers.ended.is_set()
    for number in range(CHUNKS):
        assert await soon(call.read()) == chunk(number)
    assert await soon(call.read()) is grpc.aio.EOF
    await soon(handlers.ended.wait())
    assert await call.code() is StatusCode.OK


@pytest.mark.slow
@pytest.mark.parametrize("style", ["Take", "TakeByMethod"])
async def test_client_write_blocks_while_handler_does_not_read(rig: Rig, style: str) -> None:
    """All messages arrive in order once the handler reads again."""
    handlers = FlowHandlers()
    channel = await handlers.open(rig)
    call = channel.stream_unary(path(style))()
    written = 0

    async def write() -> None:
        nonlocal written
        for number in range(CHUNKS):
            await call.write(chunk(number))
            written = number + 1
        await call.done_writing()

    writing = asyncio.create_task(write())
    assert await stalled(lambda: written) < BLOCKED_BELOW
    assert handlers.read == 0
    assert not call.done()
    handlers.may_read.set()
    assert await soon(call) == b"%d" % CHUNKS
    await soon(writing)


async def test_request_iterator_pauses_while_handler_does_not_read(rig: Rig) -> None:
    handlers = FlowHandlers()
    channel = await handlers.open(rig)
    asked = 0

    async def chunks() -> AsyncIterator[bytes]:
        nonlocal asked
        for number in range(CHUNKS):
            asked = number + 1
            yield chunk(number)

    call = channel.stream_unary(path("Take"))(chunks())
    assert await stalled(lambda: asked) < BLOCKED_BELOW
    assert not call.done()
    handlers.may_read.set()
    assert await soon(call) == b"%d" % CHUNKS


@pytest.mark.slow
async def test_unread_streams_do_not_block_other_calls(rig: Rig) -> None:
    """Streams on the same connection are stalled in both directions."""
    handlers = FlowHandlers()
    channel = await handlers.open(rig)
    calls = [channel.unary_stream(path("Generate"))(b"") for _ in range(5)]
    calls += [channel.unary_stream(path("Write"))(b"") for _ in range(5)]
    senders = [
        channel.stream_unary(path("Take"))(chunk(number) for number in range(CHUNKS)) for _ in range(5)
    ]
    await stalled(lambda: handlers.written)
    await assert_responsive(channel)
    assert not any(call.done() for call in calls + senders)
    for call in calls:
        assert await soon(call.read()) == chunk(0)
    await assert_responsive(channel)
    for call in calls + senders:
        call.cancel()
    await assert_responsive(channel)


@pytest.mark.slow
async def test_unread_large_messages_do_not_block_other_calls(rig: Rig) -> None:
    """Each of 80 streams has an unread 1 MiB message, and all of them can still be read later."""

    async def generate(request: bytes, context: Context) -> AsyncIterator[bytes]:
        yield request * MIB
        yield request

    handlers = FlowHandlers()
    channel = rig.connect(await rig.serve(service(Large=unary_stream(generate)), handlers.service()))
    calls = [channel.unary_stream(path("Large"))(bytes([number])) for number in range(80)]
    await soon(asyncio.gather(*(call.initial_metadata() for call in calls)))
    await assert_responsive(channel)
    for number in reversed(range(80)):
        assert await soon(collect(calls[number])) == [bytes([number]) * MIB, bytes([number])]


@pytest.mark.slow
async def test_client_with_full_socket_does_not_block_other_clients(rig: Rig) -> None:
    """The stalled client catches up once its socket drains."""
    handlers = FlowHandlers()
    served = await rig.serve(handlers.service())
    async with proxied(served) as proxy:
        slow = rig.connect(proxy.target)
        quick = rig.connect(served)
        await assert_responsive(slow)
        proxy.hold()
        stream = slow.unary_stream(path("Generate"))(b"")
        large = random.Random(2).randbytes(MIB)
        answers = [asyncio.ensure_future(slow.unary_unary(path("Echo"))(large)) for _ in range(3)]
        late = slow.unary_unary(path("Echo"))(large, timeout=0.2)
        assert await stalled(lambda: handlers.written) < BLOCKED_BELOW
        await assert_responsive(quick)
        assert (await rpc_error(late)).code() is StatusCode.DEADLINE_EXCEEDED
        proxy.release()
        assert await soon(asyncio.gather(*answers)) == [large] * 3
        for number in range(CHUNKS):
            assert await soon(stream.read()) == chunk(number)
        assert await soon(stream.read()) is grpc.aio.EOF
        await assert_responsive(slow)
        await slow.close()
