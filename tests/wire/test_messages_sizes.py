"""Tests that messages of all sizes arrive intact, and that an oversized message fails only its call.

Each side has the limits `grpc.max_receive_message_length` (4 MiB by default) and
`grpc.max_send_message_length` (unlimited by default).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.pairs import (
    GRPCIO,
    Context,
    Rig,
    Wire,
    collect,
    path,
    rpc_error,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)

StatusCode = grpc.StatusCode
KIB = 1024
MIB = 1024 * 1024
SIZES = [
    0,
    1,
    2,
    16 * KIB - 6,
    16 * KIB - 5,
    16 * KIB - 1,
    16 * KIB,
    64 * KIB - 1,
    64 * KIB,
    64 * KIB + 1,
    MIB,
    4 * MIB,
]
"""Sizes around HTTP/2's default frame size and initial window. The last is the default receive limit."""
RECEIVE = "grpc.max_receive_message_length"
SEND = "grpc.max_send_message_length"


def noise(size: int) -> bytes:
    """Return deterministic random bytes, so that any reordering is detected."""
    return random.Random(size).randbytes(size)


async def echo(request: bytes, context: Context) -> bytes:
    return request


async def twice(request: bytes, context: Context) -> AsyncIterator[bytes]:
    yield request
    yield request


async def join(requests: AsyncIterator[bytes], context: Context) -> bytes:
    return b"".join(await collect(requests))


async def copy(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request


async def make(request: bytes, context: Context) -> bytes:
    """Return the requested number of bytes."""
    return b"x" * int(request)


async def make_stream(request: bytes, context: Context) -> AsyncIterator[bytes]:
    """Send a small message and then one of the requested size."""
    yield b"small"
    yield b"x" * int(request)


async def open_all(rig: Rig, server: Any = (), channel: Any = ()) -> Any:
    """Serve all the handlers above and return a channel. `server` and `channel` are option lists."""
    return await rig.open(
        Echo=unary_unary(echo),
        Twice=unary_stream(twice),
        Join=stream_unary(join),
        Copy=stream_stream(copy),
        Make=unary_unary(make),
        MakeStream=unary_stream(make_stream),
        server={"options": list(server)},
        channel={"options": list(channel)},
    )


async def test_messages_of_every_size_pass_unchanged(rig: Rig) -> None:
    channel = await open_all(rig)
    for size in SIZES:
        message = noise(size)
        assert await soon(channel.unary_unary(path("Echo"))(message)) == message, size
        assert await soon(collect(channel.unary_stream(path("Twice"))(message))) == [message, message], size
        assert await soon(collect(channel.stream_stream(path("Copy"))([message, b"", message]))) == [
            message,
            b"",
            message,
        ], size
    parts = [noise(size) for size in SIZES[:-1]]
    assert await soon(channel.stream_unary(path("Join"))(parts)) == b"".join(parts)


async def test_concurrent_messages_of_mixed_sizes_arrive_intact(rig: Rig) -> None:
    channel = await open_all(rig)
    messages = [noise(size) for size in (MIB, 1, 300 * KIB, 0, 100 * KIB, 17, 2 * MIB, 5 * KIB)] * 3
    method = channel.unary_unary(path("Echo"))
    assert await soon(asyncio.gather(*map(method, messages))) == messages


async def assert_exhausted(call: Any, text: str, wire: Wire | None = None) -> None:
    """Assert that a call fails with RESOURCE_EXHAUSTED and that its details contain `text`.

    Pass the client's `wire` if it streams requests, because grpcio may then report the failed write as
    INTERNAL.
    """
    error = await rpc_error(call)
    if wire is not None and wire.name == GRPCIO and error.code() is StatusCode.INTERNAL:
        return
    assert error.code() is StatusCode.RESOURCE_EXHAUSTED
    assert text in error.details()


async def test_message_above_default_limit_is_rejected(rig: Rig) -> None:
    """The receiver rejects a message that is one byte larger than 4 MiB."""
    channel = await open_all(rig)
    echo_ = channel.unary_unary(path("Echo"))
    make_ = channel.unary_unary(path("Make"))
    await assert_exhausted(echo_(b"x" * (4 * MIB + 1)), "(4194305 vs. 4194304)")
    await assert_exhausted(make_(b"%d" % (4 * MIB + 1)), "(4194305 vs. 4194304)")
    assert await soon(echo_(b"on")) == b"on"


@pytest.mark.parametrize("size", [101, 3 * MIB])
async def test_message_above_server_receive_limit_is_rejected(rig: Rig, size: int) -> None:
    """The connection remains usable.

    A grpcio server takes 0.1 s or more per rejection, so it runs fewer cases.
    """
    channel = await open_all(rig, server=[(RECEIVE, 100)])
    client = rig.pair.client
    fits = noise(100)
    large = noise(size)
    details = f"SERVER: Received message larger than max ({size} vs. 100)"
    assert await soon(channel.unary_unary(path("Echo"))(fits)) == fits
    assert await soon(collect(channel.stream_stream(path("Copy"))([fits, fits]))) == [fits, fits]
    await assert_exhausted(channel.unary_unary(path("Echo"))(large), details)
    await assert_exhausted(channel.stream_unary(path("Join"))([fits, large]), details, client)
    if size < MIB or rig.pair.server.name != GRPCIO:
        await assert_exhausted(collect(channel.unary_stream(path("Twice"))(large)), details)
        await assert_exhausted(collect(channel.stream_stream(path("Copy"))([fits, large])), details, client)
    assert await soon(channel.unary_unary(path("Echo"))(fits)) == fits


async def test_message_above_server_send_limit_is_rejected(rig: Rig) -> None:
    """Earlier messages are delivered, and the details name the server as the cause."""
    channel = await open_all(rig, server=[(SEND, 100)])
    details = "SERVER: Sent message larger than max (101 vs. 100)"
    assert await soon(channel.unary_unary(path("Make"))(b"100")) == b"x" * 100
    await assert_exhausted(channel.unary_unary(path("Make"))(b"101"), details)
    call = channel.unary_stream(path("MakeStream"))(b"101")
    assert await soon(call.read()) == b"small"
    await assert_exhausted(call.read(), details)
    await assert_exhausted(channel.stream_unary(path("Join"))([noise(50), noise(51)]), details)
    assert await soon(channel.unary_unary(path("Make"))(b"100")) == b"x" * 100


@pytest.mark.parametrize("size", [101, 3 * MIB])
async def test_message_above_client_receive_limit_is_rejected(rig: Rig, size: int) -> None:
    """Earlier messages are delivered, and the connection remains usable."""
    channel = await open_all(rig, channel=[(RECEIVE, 100)])
    details = f"CLIENT: Received message larger than max ({size} vs. 100)"
    requested = b"%d" % size
    assert await soon(channel.unary_unary(path("Make"))(b"100")) == b"x" * 100
    await assert_exhausted(channel.unary_unary(path("Make"))(requested), details)
    call = channel.unary_stream(path("MakeStream"))(requested)
    assert await soon(call.read()) == b"small"
    await assert_exhausted(call.read(), details)
    await assert_exhausted(channel.stream_unary(path("Join"))([noise(size)]), details)
    await assert_exhausted(collect(channel.stream_stream(path("Copy"))([noise(size)])), details)
    assert await soon(channel.unary_unary(path("Make"))(b"100")) == b"x" * 100


async def test_message_above_client_send_limit_is_rejected(rig: Rig) -> None:
    """The message never reaches the server, and the next call succeeds."""
    called: list[int] = []

    async def handler(request: bytes, context: Context) -> bytes:
        called.append(len(request))
        return b""

    channel = await rig.open(
        H=unary_unary(handler),
        Join=stream_unary(join),
        Copy=stream_stream(copy),
        channel={"options": [(SEND, 100)]},
    )
    details = "CLIENT: Sent message larger than max (101 vs. 100)"
    fits = noise(100)
    large = noise(101)
    await soon(channel.unary_unary(path("H"))(fits))
    await assert_exhausted(channel.unary_unary(path("H"))(large), details)
    await assert_exhausted(channel.stream_unary(path("Join"))([fits, large]), details, rig.pair.client)
    await assert_exhausted(
        collect(channel.stream_stream(path("Copy"))([fits, large])), details, rig.pair.client
    )
    await soon(channel.unary_unary(path("H"))(fits))
    assert called == [100, 100]


async def test_write_of_a_message_above_the_limit_ends_the_call(rig: Rig) -> None:
    """Both `write()` and awaiting the call raise the error."""
    channel = await open_all(rig, channel=[(SEND, 100)])
    call = channel.stream_unary(path("Join"))()
    await soon(call.write(noise(100)))
    await assert_exhausted(
        call.write(noise(101)), "CLIENT: Sent message larger than max (101 vs. 100)", rig.pair.client
    )
    await assert_exhausted(call, "CLIENT: Sent message larger than max (101 vs. 100)", rig.pair.client)
    with pytest.raises(asyncio.InvalidStateError):
        await call.write(b"more")


@pytest.mark.parametrize("side", ["server", "channel"])
async def test_limit_of_minus_one_is_unlimited_and_zero_allows_only_empty_messages(
    rig: Rig, side: str
) -> None:
    unlimited = await open_all(rig, server=[(RECEIVE, -1), (SEND, -1)], channel=[(RECEIVE, -1), (SEND, -1)])
    large = noise(5 * MIB)
    assert await soon(unlimited.unary_unary(path("Echo"))(large)) == large
    for option in (RECEIVE, SEND):
        limited = await open_all(rig, **{side: [(option, 0)]})
        assert await soon(limited.unary_unary(path("Echo"))(b"")) == b""
        await assert_exhausted(limited.unary_unary(path("Echo"))(b"x"), "(1 vs. 0)")
