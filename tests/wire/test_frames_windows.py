"""Frame-level tests of flow-control windows that are exhausted, become negative or are exceeded."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.frames import INITIAL_WINDOW_SIZE, WINDOW, data, message, request, settings, window_update
from tests.wire.pairs import (
    FOREVER_S,
    Context,
    Wire,
    path,
    service,
    soon,
    stream_stream,
    unary_stream,
    unary_unary,
)
from tests.wire.serving import served
from tests.wire.windows import room

SIZE = 200_000
WHOLE = message(bytes(range(256)) * (SIZE // 256))


class Methods:
    """Handlers that send responses of any size or never read their requests."""

    def __init__(self) -> None:
        self.never = asyncio.Event()

    def handler(self) -> grpc.GenericRpcHandler:
        return service(
            Big=unary_unary(self.big), Many=unary_stream(self.many), Deaf=stream_stream(self.never_read)
        )

    async def big(self, request: bytes, context: Context) -> bytes:
        """Return one message of the requested size."""
        return (bytes(range(256)) * (int(request) // 256 + 1))[: int(request)]

    async def many(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        """Send the requested number of 1,000-byte messages."""
        for number in range(int(request)):
            yield bytes([number % 256]) * 1000

    async def never_read(self, requests: object, context: Context) -> AsyncIterator[bytes]:
        """Send one response and never read a request."""
        yield b"here"
        await self.never.wait()


def received(peer: raw.Peer, stream: int) -> int:
    """Return the number of DATA bytes received on a stream."""
    return sum(len(frame.payload) for frame in peer.seen if frame.type == h2.DATA and frame.stream == stream)


async def receive(peer: raw.Peer, size: int, *streams: int) -> None:
    """Wait until `size` DATA bytes have arrived on `streams`, and assert that no more follow."""
    await peer.until(lambda: sum(received(peer, stream) for stream in streams) >= size or None)
    await peer.settled()
    await asyncio.sleep(0.02)
    await peer.settled()
    assert sum(received(peer, stream) for stream in streams) == size


async def request_bytes(peer: raw.Peer, stream: int, size: int = len(WHOLE) - 5) -> None:
    """Request a message of `size` bytes. Its prefix adds five bytes on the wire."""
    await peer.send(request(stream, path("Big")), data(stream, message(b"%d" % size), end=True))


async def test_exhausted_stream_window_blocks_only_that_stream(server_wire: Wire) -> None:
    """The server sends exactly what the window allows, and continues when the window opens."""
    async with served(server_wire, Methods().handler()) as address, raw.connect(address) as peer:
        peer.refills = False
        await peer.send(window_update(0, 10_000_000))
        await request_bytes(peer, 1)
        await receive(peer, WINDOW, 1)
        await request_bytes(peer, 3, 1000)
        assert (await peer.answer(3)).status == 0
        await peer.send(window_update(1, 1))
        await receive(peer, WINDOW + 1, 1)
        await peer.send(window_update(1, SIZE))
        answer = await peer.answer(1)
        assert (answer.status, answer.data) == (0, WHOLE)


async def test_exhausted_connection_window_blocks_all_streams(server_wire: Wire) -> None:
    """Header blocks are not subject to flow control."""
    async with served(server_wire, Methods().handler()) as address, raw.connect(address) as peer:
        peer.refills = False
        await peer.send(settings({INITIAL_WINDOW_SIZE: 1_000_000}))
        await request_bytes(peer, 1, 60_000)
        await request_bytes(peer, 3, 60_000)
        await receive(peer, WINDOW, 1, 3)
        await peer.send(request(5, path("Nothing"), end=True))
        assert (await peer.answer(5)).status == 12
        await peer.send(window_update(0, 100_000))
        for stream in (1, 3):
            assert len((await peer.answer(stream)).data) == 60_005


async def test_smaller_initial_window_applies_to_open_streams(server_wire: Wire) -> None:
    """RFC 9113 §6.9.2: the change adjusts every stream's window, which may become negative."""
    async with served(server_wire, Methods().handler()) as address, raw.connect(address) as peer:
        peer.refills = False
        await peer.send(window_update(0, 10_000_000))
        await request_bytes(peer, 1)
        await receive(peer, WINDOW, 1)
        await peer.send(settings({INITIAL_WINDOW_SIZE: 0}), window_update(1, WINDOW - 10))
        await receive(peer, WINDOW, 1)
        await peer.send(window_update(1, 15))
        await receive(peer, WINDOW + 5, 1)
        await peer.send(settings({INITIAL_WINDOW_SIZE: SIZE * 2}))
        assert (await peer.answer(1)).data == WHOLE


async def test_zero_initial_window_blocks_messages_but_not_errors(server_wire: Wire) -> None:
    async with (
        served(server_wire, Methods().handler()) as address,
        raw.connect(address, settings={INITIAL_WINDOW_SIZE: 0}) as peer,
    ):
        await request_bytes(peer, 1, 1000)
        await peer.send(request(3, path("Nothing"), end=True))
        assert (await peer.answer(3)).status == 12
        await receive(peer, 0, 1)
        await peer.send(settings({INITIAL_WINDOW_SIZE: 400}))
        await peer.take(h2.DATA, 1)
        await peer.send(window_update(1, 1000))
        await peer.take(lambda frame: frame.stream == 1 and frame.ends_stream)
        assert received(peer, 1) == 1005


async def test_window_opened_byte_by_byte_delivers_all_data(server_wire: Wire) -> None:
    async with (
        served(server_wire, Methods().handler()) as address,
        raw.connect(address, settings={INITIAL_WINDOW_SIZE: 1}) as peer,
    ):
        peer.refills = False
        await peer.send(request(1, path("Many")), data(1, message(b"2"), end=True))
        while not any(frame.ends_stream for frame in peer.seen):
            frame = await peer.take(lambda frame: frame.stream == 1)
            if frame.type == h2.DATA and not frame.ends_stream:
                await peer.send(window_update(1, 1 if received(peer, 1) < 50 else 500))
        whole = b"".join(frame.payload for frame in peer.seen if frame.type == h2.DATA)
        assert whole == message(b"\0" * 1000) + message(b"\1" * 1000)


async def test_server_respects_max_frame_size(server_wire: Wire) -> None:
    async with served(server_wire, Methods().handler()) as address, raw.connect(address) as peer:
        await request_bytes(peer, 1)
        assert (await peer.answer(1)).data == WHOLE
        assert max(len(frame.payload) for frame in peer.seen if frame.type == h2.DATA) <= 16_384


async def test_cancelling_blocked_stream_drops_its_pending_data(server_wire: Wire) -> None:
    """The dropped data does not consume the connection window."""
    async with (
        served(server_wire, Methods().handler()) as address,
        raw.connect(address, settings={INITIAL_WINDOW_SIZE: 10}) as peer,
    ):
        peer.refills = False
        await request_bytes(peer, 1)
        await peer.take(h2.DATA, 1)
        await peer.send(h2.rst(1), settings({INITIAL_WINDOW_SIZE: 100_000}))
        await request_bytes(peer, 3, 60_000)
        assert len((await peer.answer(3)).data) == 60_005
        assert received(peer, 1) == 10


async def flood(peer: raw.Peer, stream: int) -> int:
    """Send messages on a stream until the window is full. Return the number of bytes sent."""
    sent = 0
    while True:
        await peer.settled()
        free = room(peer, stream, sent)
        if free <= 0:
            return sent
        step = min(free, 16_384)
        if step < 5:
            return sent
        await peer.send(data(stream, message(bytes(step - 5))))
        sent += step


async def test_unread_request_stream_is_bounded_by_its_window(server_wire: Wire) -> None:
    """Sending more than the window allows is a flow-control error."""
    async with served(server_wire, Methods().handler()) as address, raw.connect(address) as peer:
        await peer.send(request(1, path("Deaf")))
        await peer.take(h2.DATA, 1)
        sent = await flood(peer, 1)
        assert sent <= 20_000_000
        await peer.send(data(1, bytes(16_384)))
        try:
            answer = await peer.answer(1)
            assert answer.reset == (
                h2.PROTOCOL_ERROR if server_wire.name == "grpcio" else h2.FLOW_CONTROL_ERROR
            )
        except raw.Ended:
            last = await peer.end()
            assert last is not None
            assert last.number == h2.FLOW_CONTROL_ERROR


@pytest.mark.parametrize("window", [0, 1, 1000])
async def test_client_sends_no_more_than_the_server_allows(client_wire: Wire, window: int) -> None:
    """The client sends the rest of the request when the window opens."""
    async with raw.listen() as listener:
        channel = client_wire.insecure_channel(listener.address)
        try:
            call = channel.unary_unary(path("Method"))
            first = asyncio.ensure_future(call(b"", timeout=FOREVER_S))
            peer = await listener.accept()
            await reply(peer, (await listener.request(peer)).stream)
            assert await soon(first) == b"done"
            peer.refills = False
            await peer.send(settings({INITIAL_WINDOW_SIZE: window}))
            await peer.settled()
            second = asyncio.ensure_future(call(b"q" * 5000, timeout=FOREVER_S))
            stream = (await listener.request(peer)).stream
            await receive(peer, window, stream)
            await peer.send(settings({INITIAL_WINDOW_SIZE: 4000}))
            await receive(peer, 4000, stream)
            await peer.send(window_update(stream, 2000))
            await peer.take(lambda frame: frame.stream == stream and frame.ends_stream)
            assert received(peer, stream) == 5005
            await reply(peer, stream)
            assert await soon(second) == b"done"
        finally:
            await channel.close()


async def reply(peer: raw.Peer, stream: int) -> None:
    """Send a successful response."""
    await peer.send(h2.response(stream), data(stream, message(b"done")), h2.trailers(stream))


@pytest.mark.usefixtures("virtual_clock")
async def test_call_blocked_by_closed_window_ends_at_its_deadline(client_wire: Wire) -> None:
    """The client also resets the stream."""
    async with raw.listen({INITIAL_WINDOW_SIZE: 0}) as listener:
        channel = client_wire.insecure_channel(listener.address)
        try:
            waiting = asyncio.ensure_future(
                channel.unary_unary(path("Method"))(b"q" * 100_000, timeout=0.5).code()
            )
            peer = await listener.accept()
            peer.refills = False
            stream = (await listener.request(peer)).stream
            assert await soon(waiting) is grpc.StatusCode.DEADLINE_EXCEEDED
            assert (await peer.take(h2.RST_STREAM, stream)).number == h2.CANCEL
        finally:
            await channel.close()


async def test_client_reopens_window_only_as_application_reads(client_wire: Wire) -> None:
    async with raw.listen() as listener:
        channel = client_wire.insecure_channel(listener.address)
        try:
            call = channel.unary_stream(path("Method"))(b"")
            peer = await listener.accept()
            stream = (await listener.request(peer)).stream
            await peer.send(h2.response(stream))
            sent = await flood(peer, stream)
            assert sent <= 20_000_000
            read = 0
            while read < sent:
                read += 5 + len(await soon(call.read()))
            await peer.send(data(stream, message(b"more")))
            assert await soon(call.read()) == b"more"
            call.cancel()
        finally:
            await channel.close()
