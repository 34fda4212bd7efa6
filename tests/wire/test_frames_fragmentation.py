"""Tests that servers and clients parse frames correctly however TCP fragments the byte stream."""

from __future__ import annotations

import asyncio
import random

import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.pairs import Context, Wire, path, service, soon, stream_stream, unary_unary
from tests.wire.serving import served

CHUNK_SIZES = [1, 2, 3, 5, 9, 13]


def conversation() -> bytes:
    """Return the bytes of two interleaved calls that use many frame types."""
    fields = h2.request_fields(path("Echo"), [("x-first", "a" * 40), ("x-second-bin", "AAEC")])
    return b"".join(
        [
            h2.PREFACE,
            h2.settings({h2.INITIAL_WINDOW_SIZE: 70_000, 0xF0F0: 1}),
            h2.window_update(0, 100_000),
            *h2.cut(h2.block(fields, huffman=True), 1, 11),
            h2.request(3, path("Chat")),
            h2.data(3, h2.message(b"one") + h2.message(b"two")[:3]),
            h2.ping(b"cutcutcu"),
            h2.data(1, h2.message(b"first")[:4]),
            h2.frame(0x77, 0xFF, 1, b"unknown"),
            h2.data(1, h2.message(b"first")[4:]),
            h2.data(1, end=True),
            h2.data(3, h2.message(b"two")[3:], end=True),
        ]
    )


async def assert_responses(peer: raw.Peer) -> None:
    """Assert that the server responds correctly to `conversation()`."""
    first = await peer.answer(1)
    second = await peer.answer(3)
    assert (first.status, first.messages) == (0, [b"first"])
    assert (second.status, second.messages) == (0, [b"one", b"two"])
    await peer.take(lambda frame: frame.type == h2.PING and frame.payload == b"cutcutcu")


async def chat(requests: object, context: Context) -> object:
    async for message in requests:  # type: ignore[attr-defined]
        yield message


async def echo(request: bytes, context: Context) -> bytes:
    return request


METHODS = service(Echo=unary_unary(echo), Chat=stream_stream(chat))


@pytest.mark.parametrize("size", CHUNK_SIZES)
async def test_server_parses_input_in_fixed_size_chunks(server_wire: Wire, size: int) -> None:
    """Across the chunk sizes, every frame is split at every offset, including in its header."""
    async with served(server_wire, METHODS) as address, raw.connect(address, preface=b"") as peer:
        await peer.send_in_chunks(conversation(), size)
        await assert_responses(peer)


async def test_server_parses_input_in_random_chunks(server_wire: Wire) -> None:
    whole = conversation()
    async with served(server_wire, METHODS) as address:
        rng = random.Random(20)
        for _ in range(20):
            async with raw.connect(address, preface=b"") as peer:
                await peer.send_in_chunks(whole, lambda: rng.choice([1, 2, 3, 30, 300]))
                await assert_responses(peer)


async def test_server_survives_clients_that_disconnect_mid_frame(server_wire: Wire) -> None:
    whole = conversation()
    async with served(server_wire, METHODS) as address:
        for at in range(0, len(whole), 17):
            async with raw.connect(address, preface=whole[:at]):
                pass
        async with raw.connect(address) as peer:
            assert (await peer.call(1, path("Echo"), b"still here")).messages == [b"still here"]


def reply(stream: int) -> bytes:
    """Return the bytes of one response, interleaved with other frames that a server may send."""
    return b"".join(
        [
            h2.settings({h2.MAX_CONCURRENT_STREAMS: 100, 0xF0F0: 1}),
            h2.window_update(0, 100_000),
            h2.ping(b"fromserv"),
            *h2.cut(
                h2.block([(":status", "200"), ("content-type", "application/grpc"), ("x-first", "b" * 30)]),
                stream,
                9,
            ),
            h2.data(stream, h2.message(b"answer")[:7]),
            h2.frame(0x77, 0xFF, stream, b"unknown"),
            h2.data(stream, h2.message(b"answer")[7:]),
            *h2.cut(
                h2.block([("grpc-status", "0"), ("grpc-message", ""), ("x-last", "c" * 20)], huffman=True),
                stream,
                5,
                end=True,
            ),
        ]
    )


@pytest.mark.parametrize("size", [1, 2, 7, None])
async def test_client_parses_input_in_chunks_of_any_size(client_wire: Wire, size: int | None) -> None:
    """A size of None means random chunk sizes."""
    rng = random.Random(size)
    async with raw.listen(greets=False) as listener:
        channel = client_wire.insecure_channel(listener.address)
        try:
            call = channel.unary_unary(path("Echo"))(b"question")
            answer = asyncio.ensure_future(call)
            peer = await listener.accept()
            await peer.send(h2.settings())
            stream = (await listener.request(peer)).stream
            await peer.send_in_chunks(reply(stream), size or (lambda: rng.randint(1, 25)))
            assert await soon(answer) == b"answer"
            assert ("x-first", "b" * 30) in list(await call.initial_metadata())
            assert ("x-last", "c" * 20) in list(await call.trailing_metadata())
            await peer.take(lambda frame: frame.type == h2.PING and frame.payload == b"fromserv")
        finally:
            await channel.close()
