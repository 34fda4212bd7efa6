"""Tests that deadlines reach the handler, expire on time on both sides, and affect only their own call."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

import kvwire
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.clock import VirtualClock, guard_s, takes
from tests.wire.pairs import (
    FOREVER_S,
    GRPCIO,
    WIRES,
    Context,
    Rig,
    path,
    rpc_error,
    service,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)
from tests.wire.serving import served

StatusCode = grpc.StatusCode
SHORT = 0.15


async def ready(rig: Rig) -> None:
    """Connect in advance, so that connecting cannot use up the deadline before the handler starts."""
    await soon(rig.channels[-1].channel_ready())


async def waiting(request: bytes, context: Context) -> bytes:
    await asyncio.Event().wait()
    return b""


async def expired(call: Any) -> None:
    """Assert that the call ends with DEADLINE_EXCEEDED."""
    assert (await rpc_error(call)).code() is StatusCode.DEADLINE_EXCEEDED


async def remaining(request: bytes, context: Context) -> bytes:
    return repr(context.time_remaining()).encode()


async def test_time_remaining_without_deadline_is_none(rig: Rig) -> None:
    method = await rig.unary_unary(remaining)
    call = method(b"")
    assert await soon(call) == b"None"
    assert call.time_remaining() is None


@pytest.mark.parametrize("timeout", [299.9, 3600, 1e5, 1e6, 1e7, 9e7])
async def test_time_remaining_of_any_length_reaches_the_handler(rig: Rig, timeout: float) -> None:
    """The client may round the timeout up by at most 2%."""
    method = await rig.unary_unary(remaining)
    call = method(b"", timeout=timeout)
    assert timeout - guard_s() < float(await soon(call)) <= timeout * 1.02
    assert call.time_remaining() <= timeout


@pytest.mark.usefixtures("virtual_clock")
@pytest.mark.parametrize("timeout", [0.05, 0.5, 5, 29.9])
async def test_time_remaining_of_a_short_deadline_is_exact(rig: Rig, timeout: float) -> None:
    method = await rig.unary_unary(remaining)
    assert float(await soon(method(b"", timeout=timeout))) == pytest.approx(timeout, rel=0.02)


async def test_timeout_too_long_for_grpc_timeout_header_still_works(rig: Rig) -> None:
    """`grpc-timeout` has at most eight digits, so the client may have to shorten the timeout."""
    method = await rig.unary_unary(remaining)
    for timeout in (1e8, 1e9):
        assert float(await soon(method(b"", timeout=timeout))) > 1e7


@pytest.mark.usefixtures("virtual_clock")
async def test_deadline_cancels_waiting_handler(rig: Rig) -> None:
    """The client gets DEADLINE_EXCEEDED, and the handler gets CancelledError."""
    ended: asyncio.Queue[Any] = asyncio.Queue()

    async def handler(request: bytes, context: Context) -> bytes:
        context.add_done_callback(lambda context: ended.put_nowait("callback"))
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            ended.put_nowait("in time" if context.time_remaining() < 0.05 else "early")
            raise

    method = await rig.unary_unary(handler)
    await ready(rig)
    call = method(b"", timeout=SHORT)
    assert call.time_remaining() == pytest.approx(SHORT)
    with takes(SHORT):
        await expired(call)
    assert call.time_remaining() == 0
    assert call.done()
    assert not call.cancelled()
    assert await call.code() is StatusCode.DEADLINE_EXCEEDED
    assert {await soon(ended.get()), await soon(ended.get())} == {"callback", "in time"}


@pytest.mark.usefixtures("virtual_clock")
async def test_deadline_expires_although_handler_ignores_cancellation(rig: Rig) -> None:
    """The client enforces the deadline itself, and the late response is dropped."""
    go = asyncio.Event()
    ended = asyncio.Event()

    async def stubborn(request: bytes, context: Context) -> bytes:
        while not go.is_set():
            try:
                await go.wait()
            except asyncio.CancelledError:
                continue
        ended.set()
        return b"too late"

    channel = await rig.open(S=unary_unary(stubborn), R=unary_unary(remaining))
    await ready(rig)
    with takes(SHORT):
        await expired(channel.unary_unary(path("S"))(b"", timeout=SHORT))
    assert await soon(channel.unary_unary(path("R"))(b"")) == b"None"
    go.set()
    await soon(ended.wait())
    assert await soon(channel.unary_unary(path("R"))(b"")) == b"None"


@pytest.mark.parametrize("timeout", [0, -1, -1e9, 1e-9])
async def test_expired_deadline_fails_immediately(rig: Rig, timeout: float) -> None:

    async def stream(request: Any, context: Context) -> AsyncIterator[bytes]:
        await asyncio.Event().wait()
        yield b""

    channel = await rig.open(
        U=unary_unary(waiting), G=unary_stream(stream), C=stream_unary(waiting), B=stream_stream(stream)
    )
    with takes(0):
        await expired(channel.unary_unary(path("U"))(b"", timeout=timeout))
        await expired(channel.unary_stream(path("G"))(b"", timeout=timeout).read())
        await expired(channel.stream_unary(path("C"))(timeout=timeout))
        await expired(channel.stream_stream(path("B"))(timeout=timeout).read())


@pytest.mark.usefixtures("virtual_clock")
async def test_deadline_within_a_response_stream_ends_it(rig: Rig) -> None:
    """Earlier messages are delivered, then the client gets DEADLINE_EXCEEDED and the handler is cancelled."""
    ended: asyncio.Queue[str] = asyncio.Queue()

    async def handler(request: bytes, context: Context) -> AsyncIterator[bytes]:
        try:
            yield b"1"
            yield b"2"
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            ended.put_nowait("cancelled")
            raise

    method = await rig.unary_stream(handler)
    await ready(rig)
    got = []

    async def read() -> None:
        async for message in method(b"", timeout=SHORT):
            got.append(message)

    await expired(read())
    assert got == [b"1", b"2"]
    assert await soon(ended.get()) == "cancelled"

    call = method(b"", timeout=SHORT)
    assert [await call.read(), await call.read()] == [b"1", b"2"]
    await expired(call.read())
    await expired(call.read())


@pytest.mark.usefixtures("virtual_clock")
async def test_deadline_within_a_request_stream_ends_it(rig: Rig) -> None:
    """Later writes fail, and the call ends with DEADLINE_EXCEEDED.

    The handler is cancelled immediately, so it cannot mistake the truncated stream for a complete one.
    """
    ended: asyncio.Queue[str] = asyncio.Queue()

    async def handler(requests: AsyncIterator[bytes], context: Context) -> bytes:
        try:
            async for _ in requests:
                pass
            ended.put_nowait("complete")
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            ended.put_nowait("cancelled")
            raise
        return b""

    method = await rig.stream_unary(handler)
    await ready(rig)
    call = method(timeout=SHORT)
    await call.write(b"1")
    await expired(call)
    with pytest.raises(asyncio.InvalidStateError):
        await call.write(b"2")
    await call.done_writing()
    assert await soon(ended.get()) == "cancelled"


@pytest.mark.usefixtures("virtual_clock")
@pytest.mark.parametrize("style", ["generator", "write"])
async def test_deadline_while_response_is_blocked_ends_the_handler(rig: Rig, style: str) -> None:
    """The handler is blocked by flow control because the client does not read."""
    ended: asyncio.Queue[int] = asyncio.Queue()

    async def generator(request: bytes, context: Context) -> AsyncIterator[bytes]:
        written = 0
        try:
            for written in range(1000):  # noqa: B007
                yield b"x" * 100_000
        finally:
            ended.put_nowait(written)

    async def writer(request: bytes, context: Context) -> None:
        written = 0
        try:
            for written in range(1000):  # noqa: B007
                await context.write(b"x" * 100_000)
        finally:
            ended.put_nowait(written)

    method = await rig.unary_stream(generator if style == "generator" else writer)
    await ready(rig)
    call = method(b"", timeout=SHORT)
    assert await soon(ended.get()) < 900
    assert await soon(call.code()) is StatusCode.DEADLINE_EXCEEDED


async def test_deadline_while_request_is_blocked_ends_the_write(rig: Rig) -> None:
    """The write is blocked because the handler never reads. A grpcio client may report INTERNAL."""

    async def never_read(requests: AsyncIterator[bytes], context: Context) -> bytes:
        await asyncio.Event().wait()
        return b""

    method = await rig.stream_unary(never_read)
    await ready(rig)
    call = method(timeout=SHORT)
    written = 0

    async def write() -> None:
        nonlocal written
        for written in range(1000):  # noqa: B007
            await call.write(b"x" * 100_000)

    with pytest.raises((grpc.aio.AioRpcError, asyncio.InvalidStateError)):
        await soon(write())
    assert written < 900
    error = await rpc_error(call)
    assert error.code() is StatusCode.DEADLINE_EXCEEDED or (
        rig.pair.client.name == GRPCIO and error.code() is StatusCode.INTERNAL
    )


async def test_deadline_of_one_call_does_not_affect_others(rig: Rig) -> None:
    go = asyncio.Event()

    async def patient(request: bytes, context: Context) -> bytes:
        await go.wait()
        return repr(context.time_remaining()).encode()

    channel = await rig.open(W=unary_unary(waiting), P=unary_unary(patient), R=unary_unary(remaining))
    await ready(rig)
    beside = channel.unary_unary(path("P"))(b"")
    short = [channel.unary_unary(path("W"))(b"", timeout=SHORT) for _ in range(50)]
    for call in short:
        assert (await rpc_error(call)).code() is StatusCode.DEADLINE_EXCEEDED
    assert await soon(channel.unary_unary(path("R"))(b"")) == b"None"
    assert float(await soon(channel.unary_unary(path("R"))(b"", timeout=FOREVER_S))) > FOREVER_S - guard_s()
    go.set()
    assert await soon(beside) == b"None"


async def test_reset_after_deadline_is_reported_as_deadline_exceeded(virtual_clock: VirtualClock) -> None:
    """Some servers only reset the stream at the deadline.

    A busy client may receive that reset before its own timer fires. With grpcio's threads, the resulting code
    depends on a race.
    """
    async with raw.listen() as listener:
        channel = kvwire.insecure_channel(listener.address)
        try:
            for kind in (channel.unary_unary, channel.unary_stream):
                waiting = asyncio.ensure_future(kind(path("Method"))(b"", timeout=SHORT).code())
                peer = listener.peers[0] if listener.peers else await listener.accept()
                stream = (await listener.request(peer)).stream
                virtual_clock.stall(SHORT)
                await peer.send(h2.rst(stream, h2.CANCEL))
                assert await soon(waiting) is StatusCode.DEADLINE_EXCEEDED
        finally:
            await channel.close()


async def test_server_enforces_deadline_when_client_does_not() -> None:
    """kvwire sets most timers lazily in a later sweep.

    The calls here expire before that sweep, expire after it, or start after it has run.
    """
    async with served(WIRES[1], service(Wait=unary_unary(waiting))) as address, raw.connect(address) as peer:

        async def call(stream: int, ms: int) -> None:
            with takes(ms / 1000):
                assert (await peer.call(stream, path("Wait"), b"", [("grpc-timeout", f"{ms}m")])).status == 4

        await asyncio.gather(call(1, 900), call(3, 100), call(5, 600))
        await call(7, 300)


@pytest.mark.usefixtures("virtual_clock")
async def test_completed_call_stays_ok_after_its_deadline(rig: Rig) -> None:
    method = await rig.unary_unary(remaining)
    await ready(rig)
    call = method(b"", timeout=SHORT)
    await soon(call)
    await asyncio.sleep(SHORT * 1.5)
    assert await call.code() is StatusCode.OK
    assert await soon(method(b"")) == b"None"


async def test_error_code_and_done_callback_agree_at_deadline(rig: Rig) -> None:
    observed: list[Any] = []
    method = await rig.unary_unary(waiting)
    await ready(rig)
    call = method(b"", timeout=SHORT)
    call.add_done_callback(lambda call: observed.append((call.done(), call.cancelled())))
    await expired(call)
    assert (await call.code(), await call.initial_metadata()) == (
        StatusCode.DEADLINE_EXCEEDED,
        grpc.aio.Metadata(),
    )
    await asyncio.sleep(0)
    assert observed == [(True, False)]
