"""Tests with peers that need an open window to end a stream, such as Node.js and @grpc/grpc-js."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import kvwire
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.frames import data, request
from tests.wire.pairs import Context, Wire, collect, path, service, soon, stream_unary, unary_unary
from tests.wire.serving import served
from tests.wire.windows import send_as_node


async def size_of(request: bytes, context: Context) -> bytes:
    """Return the size of the request."""
    return b"%d" % len(request)


async def sizes_of(requests: AsyncIterator[bytes], context: Context) -> bytes:
    """Return the total size of all requests."""
    return b"%d" % sum([len(request) async for request in requests])


METHODS = service(Size=unary_unary(size_of), Sizes=stream_unary(sizes_of))
FILLING = [262_138, 262_139, 262_140, 1_000_000]
"""Message sizes around kvwire's stream window. One of them fills the window exactly."""


@pytest.mark.parametrize("size", FILLING)
async def test_client_reopens_window_after_complete_response(size: int) -> None:
    """Some servers cannot send trailers while the response fills the window.

    grpcio is not tested, because its window depends on the measured speed of the connection.
    """
    async with raw.listen() as listener:
        channel = kvwire.insecure_channel(listener.address)
        try:
            unary = asyncio.ensure_future(channel.unary_unary(path("Method"))(b""))
            peer = await listener.accept()
            stream = (await listener.request(peer)).stream
            await peer.send(h2.response(stream))
            await send_as_node(peer, stream, bytes(size))
            await peer.send(h2.trailers(stream))
            assert len(await soon(unary)) == size
        finally:
            await channel.close()
        channel = kvwire.insecure_channel(listener.address)
        try:
            answers = asyncio.ensure_future(collect(channel.unary_stream(path("Method"))(b"")))
            peer = await listener.accept()
            stream = (await listener.request(peer)).stream
            await peer.send(h2.response(stream))
            await send_as_node(peer, stream, bytes(size), b"", bytes(size))
            await peer.send(h2.trailers(stream))
            assert [len(answer) for answer in await soon(answers)] == [size, 0, size]
        finally:
            await channel.close()


@pytest.mark.parametrize("size", FILLING)
@pytest.mark.parametrize("method", ["Size", "Sizes"])
async def test_server_reopens_window_after_complete_request(
    server_wire: Wire, method: str, size: int
) -> None:
    """Some clients cannot half-close while the request fills the window."""
    async with served(server_wire, METHODS) as address, raw.connect(address) as peer:
        await peer.send(request(1, path(method)))
        await send_as_node(peer, 1, bytes(size))
        await peer.send(data(1, end=True))
        assert (await peer.answer(1)).messages == [b"%d" % size]
