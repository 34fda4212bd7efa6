"""Tests that the limits against attackers do not affect legitimate peers with heavy or unusual traffic."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

import grpc
import hpack
import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.clock import eventually
from tests.wire.pairs import (
    PAIRS,
    Context,
    Rig,
    opened,
    path,
    service,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)

KVWIRE = PAIRS[-1]
MIB = 1024 * 1024


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    """Provide a rig with kvwire on both sides."""
    async with opened(KVWIRE) as made:
        yield made


async def echo(request: bytes, context: Context) -> bytes:
    return request


async def count(requests: AsyncIterator[bytes], context: Context) -> bytes:
    return b"%d" % sum([1 async for _ in requests])


async def settled(server: Any) -> None:
    """Wait until the server has no buffered bytes and no calls in flight."""
    await eventually(lambda: not (server._memory.buffered_bytes or server.in_flight))


async def test_thousands_of_rejected_calls_do_not_close_the_connection(rig: Rig) -> None:
    """Load shedding and unknown methods fail each call with its own status."""
    served = await rig.serve(service(Echo=unary_unary(echo)), maximum_concurrent_rpcs=1)
    channel = rig.connect(served)
    unknown = channel.unary_unary(path("Unknown"))
    known = channel.unary_unary(path("Echo"))
    for call in (unknown, known):
        for _ in range(3):
            outcomes = await asyncio.gather(*(call(b"request") for _ in range(1_000)), return_exceptions=True)
            codes = {error.code() for error in outcomes if isinstance(error, grpc.aio.AioRpcError)}
            assert codes <= {grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.RESOURCE_EXHAUSTED}
    assert await known(b"alone") == b"alone"
    await settled(served.server)


async def test_cancelling_busy_stream_does_not_close_the_connection(rig: Rig) -> None:
    """Thousands of messages may be in flight when the reader cancels."""

    async def many(request: bytes, context: Context) -> AsyncIterator[bytes]:
        while True:
            yield b"small"

    channel = await rig.open(Echo=unary_unary(echo), Many=unary_stream(many))
    known = channel.unary_unary(path("Echo"))
    for _ in range(20):
        stream = channel.unary_stream(path("Many"))(b"")
        await stream.read()
        stream.cancel()
        assert await soon(known(b"x")) == b"x"


async def test_write_fails_after_server_ends_stream_early(rig: Rig) -> None:
    """The responses are still readable, and the connection stays usable and buffers nothing."""

    async def early(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        yield b"one"
        yield b"two"

    channel = await rig.open(Echo=unary_unary(echo), Early=stream_stream(early))
    call = channel.stream_stream(path("Early"))()
    await call.write(b"first")
    connection = channel._subchannel.connection
    await eventually(lambda: not connection.streams)
    with pytest.raises((asyncio.InvalidStateError, grpc.aio.AioRpcError)):
        await soon(call.write(b"late"))
    assert [await call.read(), await call.read(), await call.read()] == [b"one", b"two", grpc.aio.EOF]
    assert await soon(channel.unary_unary(path("Echo"))(b"x")) == b"x"
    assert connection.buffered_bytes == 0


async def test_peer_with_zero_header_table_can_decode_first_response(rig: Rig) -> None:
    """Such a peer expects a table size update at the start of the next block (RFC 7541 §4.2)."""
    served = await rig.serve(service(Echo=unary_unary(echo)))
    async with raw.connect(served.target, settings={h2.HEADER_TABLE_SIZE: 0}) as peer:
        strict = hpack.Decoder()
        strict.max_allowed_table_size = 0
        peer._decoder = strict
        for stream in (1, 3):
            assert (await peer.call(stream, path("Echo"), b"x")).messages == [b"x"]


async def test_channel_reconnects_when_stream_ids_run_out(rig: Rig) -> None:
    """A busy client makes 2^30 calls in ten hours. An open watch continues on the old connection."""

    async def watch(request: bytes, context: Context) -> AsyncIterator[bytes]:
        yield b"begun"
        await resume.wait()
        yield b"later"

    resume = asyncio.Event()
    channel = await rig.open(Echo=unary_unary(echo), Watch=unary_stream(watch))
    known = channel.unary_unary(path("Echo"))
    assert await known(b"x") == b"x"
    channel._subchannel.connection._next_id = 2**31 - 5
    watching = channel.unary_stream(path("Watch"))(b"")
    assert await watching.read() == b"begun"
    for _ in range(5):
        assert await soon(known(b"x")) == b"x"
    resume.set()
    assert [await watching.read(), await watching.read()] == [b"later", grpc.aio.EOF]


@pytest.mark.parametrize("value", ["!!!", "=", "a", "\xff"])
async def test_invalid_binary_metadata_fails_only_its_call(rig: Rig, value: str) -> None:
    """This holds for known and unknown methods, and no exception reaches the event loop."""
    served = await rig.serve(service(Echo=unary_unary(echo)))
    async with raw.connect(served.target) as peer:
        for stream, method in ((1, "Echo"), (3, "Unknown")):
            await peer.send(h2.request(stream, path(method), (("a-bin", value),), end=True))
            answer = await peer.answer(stream)
            assert answer.reset is not None or answer.status or answer.http_status >= 400
        assert (await peer.call(5, path("Echo"), b"x")).messages == [b"x"]


async def test_closing_connection_at_memory_limit_leaks_no_handler(rig: Rig) -> None:
    """This includes a handler that was about to start when the connection was aborted."""
    begun = 0
    ended = 0

    async def wait(request: bytes, context: Context) -> bytes:
        nonlocal begun, ended
        begun += 1
        try:
            await asyncio.Event().wait()
        finally:
            ended += 1
        return b""

    served = await rig.serve(service(Wait=unary_unary(wait)))
    server: Any = served.server
    server._memory.limit = 100_000
    call = b"".join(
        h2.request(stream, path("Wait")) + h2.data(stream, h2.message(bytes(1_000)), end=True)
        for stream in range(1, 60, 2)
    )
    async with raw.connect(served.target) as peer:
        await peer.send(call)
        goaway = await peer.end()
    assert goaway is not None
    assert goaway.number == h2.ENHANCE_YOUR_CALM
    await settled(server)
    await asyncio.sleep(0.05)
    assert begun == ended


async def test_memory_limit_evicts_largest_connection_even_if_it_never_reads(rig: Rig) -> None:
    """The eviction happens while the server is processing another connection."""

    async def big(request: bytes, context: Context) -> bytes:
        return bytes(5 * MIB)

    served = await rig.serve(service(Big=unary_unary(big), Count=stream_unary(count)))
    server: Any = served.server
    server._memory.limit = 6 * MIB
    async with raw.connect(served.target) as non_reader, raw.connect(served.target) as other:
        await non_reader.settled()
        await non_reader.stop_reading()
        wide = h2.settings({h2.INITIAL_WINDOW_SIZE: 2**31 - 1}) + h2.window_update(0, 2**30)
        await non_reader.send(wide, h2.request(1, path("Big")), h2.data(1, h2.message(b"x"), end=True))
        await eventually(lambda: server._memory.buffered_bytes >= 4 * MIB)
        for stream in range(1, 20, 2):
            half = (
                h2.data(stream, h2.message(bytes(16_000), length=3 * MIB))
                + h2.data(stream, bytes(16_000)) * 15
            )
            await other.send(h2.request(stream, path("Count")), half)
        await eventually(lambda: len(server._protocols) == 1)
        assert not other.ended


async def test_compressed_stream_buffers_one_message_at_a_time(rig: Rig) -> None:
    """The server releases a decompressed message when the handler reads the next one."""
    served = await rig.serve(service(Count=stream_unary(count)))
    server: Any = served.server
    server._memory.limit = 8 * MIB

    def requests() -> Iterator[bytes]:
        for number in range(40):
            yield bytes([number]) * MIB

    call = rig.connect(served).stream_unary(path("Count"))
    assert await soon(call(requests(), compression=grpc.Compression.Gzip)) == b"40"
    await settled(server)


@pytest.mark.parametrize("kind", ["unary_stream", "stream_stream"])
async def test_stream_retried_after_goaway_delivers_to_waiting_reader(rig: Rig, kind: str) -> None:
    """The first connection goes away without processing the call, while a read is already pending."""

    async def serve() -> None:
        peer = await listener.accept()
        await listener.request(peer)
        await peer.send(h2.goaway(0))
        peer = await listener.accept()
        request = await listener.request(peer)
        await peer.send(h2.response(request.stream), h2.data(request.stream, h2.message(b"here")))
        await peer.send(h2.trailers(request.stream))

    async with raw.listen() as listener:
        serving = asyncio.ensure_future(serve())
        channel = rig.connect(listener.address)
        call = (
            channel.unary_stream(path("Many"))(b"")
            if kind == "unary_stream"
            else channel.stream_stream(path("Many"))()
        )
        assert await soon(call.read()) == b"here"
        assert await soon(call.read()) is grpc.aio.EOF
        await serving


@pytest.mark.parametrize("ending", ["trailers", "reset", "hang-up"])
async def test_blocked_write_fails_when_the_call_ends(rig: Rig, ending: str) -> None:
    """The write fails even with unread responses, so a client that writes before it reads cannot hang."""
    async with raw.listen() as listener:
        channel = rig.connect(listener.address)
        call = channel.stream_stream(path("Chat"))()
        writing = asyncio.ensure_future(call.write(bytes(200_000)))
        peer = await listener.accept()
        peer.refills = False
        stream = (await listener.request(peer)).stream
        await peer.send(h2.response(stream), h2.data(stream, h2.message(b"unread")))
        await peer.settled()
        if ending == "trailers":
            await peer.send(h2.trailers(stream, 9))
        elif ending == "reset":
            await peer.send(h2.rst(stream, h2.INTERNAL_ERROR))
        else:
            await peer.close()
        with pytest.raises((asyncio.InvalidStateError, grpc.aio.AioRpcError)):
            await soon(writing)
        assert await soon(call.read()) == b"unread"
        with pytest.raises(grpc.aio.AioRpcError):
            await soon(call.read())
