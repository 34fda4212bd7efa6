"""Tests of the errors raised when a stream is misused or ends early."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.pairs import (
    GRPCIO,
    WIRES,
    Context,
    Pair,
    Rig,
    collect,
    opened,
    path,
    rpc_error,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
)

StatusCode = grpc.StatusCode
EOF = grpc.aio.EOF


async def count(requests: AsyncIterator[bytes], context: Context) -> bytes:
    return str(len(await collect(requests))).encode()


async def three(request: bytes, context: Context) -> AsyncIterator[bytes]:
    for number in b"123":
        yield bytes([number])


async def first_only(requests: AsyncIterator[bytes], context: Context) -> bytes:
    async for request in requests:
        return request
    return b"none"


async def endless(closed: asyncio.Event | None = None) -> AsyncIterator[bytes]:
    try:
        while True:
            yield b"x" * 1000
            await asyncio.sleep(0)
    finally:
        if closed is not None:
            closed.set()


async def test_write_after_done_writing_is_an_invalid_state(rig: Rig) -> None:
    """The messages sent before are still served."""
    call = (await rig.stream_unary(count))()
    await call.write(b"1")
    await call.done_writing()
    with pytest.raises(asyncio.InvalidStateError):
        await call.write(b"2")
    assert await soon(call) == b"1"


async def test_write_after_the_call_ended_is_an_invalid_state(rig: Rig) -> None:
    """A later `done_writing()` has no effect."""
    call = (await rig.stream_unary(count))()
    await call.done_writing()
    assert await soon(call) == b"0"
    with pytest.raises(asyncio.InvalidStateError):
        await call.write(b"2")
    await call.done_writing()
    assert await call.code() is StatusCode.OK


async def test_write_on_a_call_with_iterator_is_a_usage_error(rig: Rig) -> None:
    """The call itself is not affected."""
    call = (await rig.stream_unary(count))([b"1", b"2"])
    with pytest.raises(grpc.aio.UsageError):
        await call.write(b"3")
    with pytest.raises(grpc.aio.UsageError):
        await call.done_writing()
    assert await soon(call) == b"2"


async def test_mixing_read_and_iteration_is_a_usage_error(rig: Rig) -> None:
    method = await rig.unary_stream(three)
    call = method(b"")
    assert await soon(call.read()) == b"1"
    with pytest.raises(grpc.aio.UsageError):
        await collect(call)
    assert await soon(call.read()) == b"2"
    call = method(b"")
    async for _ in call:
        break
    with pytest.raises(grpc.aio.UsageError):
        await call.read()
    assert await soon(collect(call)) == [b"2", b"3"]


async def test_interrupted_iteration_resumes_at_the_next_message(rig: Rig) -> None:
    call = (await rig.unary_stream(three))(b"")
    async for message in call:
        assert message == b"1"
        break
    assert await soon(collect(call)) == [b"2", b"3"]
    assert await soon(collect(call)) == []
    assert await call.code() is StatusCode.OK


async def test_read_after_an_error_raises_it_again(rig: Rig) -> None:
    """Messages sent before the error are delivered first."""

    async def handler(request: bytes, context: Context) -> AsyncIterator[bytes]:
        yield b"1"
        await context.abort(StatusCode.ABORTED, "enough", (("late", "1"),))

    method = await rig.unary_stream(handler)
    call = method(b"")
    assert await soon(call.read()) == b"1"
    for _ in range(3):
        error = await rpc_error(call.read())
        assert (error.code(), error.details(), error.trailing_metadata()) == (
            StatusCode.ABORTED,
            "enough",
            (("late", "1"),),
        )
    call = method(b"")
    error = await rpc_error(collect(call))
    assert (error.code(), error.details()) == (StatusCode.ABORTED, "enough")


async def test_early_response_stops_the_request_iterator(rig: Rig) -> None:
    """The client still receives the response. A grpcio client may report the failed write as INTERNAL."""

    async def refuse(requests: AsyncIterator[bytes], context: Context) -> bytes:
        await context.abort(StatusCode.ABORTED, "enough")

    channel = await rig.open(First=stream_unary(first_only), Refuse=stream_unary(refuse))
    for method, wanted in (("First", StatusCode.OK), ("Refuse", StatusCode.ABORTED)):
        closed = asyncio.Event()
        call = channel.stream_unary(path(method))(endless(closed))
        code = await soon(call.code())
        assert code is wanted or (rig.pair.client.name == GRPCIO and code is StatusCode.INTERNAL)
        if code is StatusCode.OK:
            assert await soon(call) == b"x" * 1000
        elif code is StatusCode.ABORTED:
            assert (await rpc_error(call)).details() == "enough"
        await soon(closed.wait())


async def test_early_response_fails_later_writes(rig: Rig) -> None:
    """The client still receives the response. A grpcio client may report the failed write as INTERNAL."""
    call = (await rig.stream_unary(first_only))()

    async def write() -> None:
        for _ in range(100_000):
            await call.write(b"x" * 1000)

    with pytest.raises((grpc.aio.AioRpcError, asyncio.InvalidStateError)):
        await soon(write())
    code = await soon(call.code())
    if rig.pair.client.name == GRPCIO:
        assert code in (StatusCode.OK, StatusCode.INTERNAL)
    else:
        assert code is StatusCode.OK
        assert await soon(call) == b"x" * 1000
    await call.done_writing()


@pytest.mark.parametrize("end", [StatusCode.OK, StatusCode.ABORTED])
async def test_early_end_of_bidirectional_stream_delivers_messages_and_code(
    rig: Rig, end: StatusCode
) -> None:
    """A grpcio client may report INTERNAL instead."""

    async def handler(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        yield b"1"
        yield b"2"
        if end is not StatusCode.OK:
            await context.abort(end, "enough")

    method = await rig.stream_stream(handler)
    closed = asyncio.Event()
    call = method(endless(closed))
    got: list[bytes] = []

    async def read() -> None:
        async for message in call:
            got.append(message)

    await soon(asyncio.wait([asyncio.ensure_future(read())]))
    code = await call.code()
    if rig.pair.client.name == GRPCIO:
        assert code in (end, StatusCode.INTERNAL)
    else:
        assert (code, got) == (end, [b"1", b"2"])
    await soon(closed.wait())


async def test_stream_without_messages_ends_with_ok(rig: Rig) -> None:

    async def nothing(request: Any, context: Context) -> AsyncIterator[bytes]:
        return
        yield b""

    channel = await rig.open(G=unary_stream(nothing), B=stream_stream(nothing))
    for call in (channel.unary_stream(path("G"))(b""), channel.stream_stream(path("B"))([])):
        assert await soon(collect(call)) == []
        assert await call.code() is StatusCode.OK
    call = channel.unary_stream(path("G"))(b"")
    assert [await soon(call.read()), await soon(call.read())] == [EOF, EOF]


async def test_wait_for_connection_returns_when_server_is_up(rig: Rig) -> None:

    channel = await rig.open(C=stream_unary(count), G=unary_stream(three), B=stream_stream(three))
    call = channel.stream_unary(path("C"))()
    await soon(call.wait_for_connection())
    await call.done_writing()
    assert await soon(call) == b"0"
    call = channel.unary_stream(path("G"))(b"")
    await soon(call.wait_for_connection())
    assert await soon(collect(call)) == [b"1", b"2", b"3"]
    call = channel.stream_stream(path("B"))()
    await soon(call.wait_for_connection())
    assert await soon(collect(call)) == [b"1", b"2", b"3"]


async def test_wait_for_connection_without_server_is_unavailable(rig: Rig) -> None:
    """Reading and awaiting the call also fail with UNAVAILABLE, and writing raises InvalidStateError."""
    served = await rig.serve()
    await served.server.stop(None)
    channel = rig.connect(served)
    for call in (
        channel.unary_unary(path("M"))(b""),
        channel.unary_stream(path("M"))(b""),
        channel.stream_unary(path("M"))(),
        channel.stream_stream(path("M"))(),
    ):
        assert (await rpc_error(call.wait_for_connection())).code() is StatusCode.UNAVAILABLE
        if hasattr(call, "write"):
            with pytest.raises(asyncio.InvalidStateError):
                await soon(call.write(b""))
        reading = call.read() if hasattr(call, "read") else call
        assert (await rpc_error(reading)).code() is StatusCode.UNAVAILABLE


async def test_handler_reading_after_the_end_gets_eof_again(rig: Rig) -> None:

    async def handler(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        while await context.read() is not EOF:
            pass
        assert await context.read() is EOF
        assert await context.read() is EOF
        yield b"end"

    assert await soon(collect((await rig.stream_stream(handler))([b"1", b"2"]))) == [b"end"]


async def test_handler_can_keep_writing_after_it_stops_reading(rig: Rig) -> None:

    async def handler(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request
            break
        for number in b"123":
            yield bytes([number])

    call = (await rig.stream_stream(handler))()
    await call.write(b"0")
    assert [await soon(call.read()) for _ in range(5)] == [b"0", b"1", b"2", b"3", EOF]
    assert await call.code() is StatusCode.OK


def test_unread_call_is_collected_silently_after_its_loop_closes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only kvwire is tested, because grpcio needs its event loop to finalize a call."""
    raised: list[Any] = []
    monkeypatch.setattr(sys, "unraisablehook", raised.append)

    async def copy(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    async def unread() -> list[Any]:
        async with opened(Pair(WIRES[1], WIRES[1])) as rig:
            channel = await rig.open(B=stream_stream(copy), C=stream_unary(count))
            call = channel.stream_stream(path("B"))([b"1", b"2"])
            assert await soon(call.read()) == b"1"
            # This response arrives after the end of the first stream.
            assert await soon(channel.stream_unary(path("C"))([])) == b"0"
            return [call]

    left = asyncio.run(unread())
    assert not left[0].done()
    left.clear()
    gc.collect()
    assert raised == []
