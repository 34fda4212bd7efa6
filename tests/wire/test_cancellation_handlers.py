"""Tests of how handlers, their contexts and their done callbacks observe cancellation."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.blocking_handlers import StatusCode, assert_cancelled, assert_unwound
from tests.wire.pairs import Context, Rig, path, soon, unary_stream, unary_unary


@pytest.mark.parametrize("style", ["generator", "write"])
async def test_cancel_during_response_stream_stops_the_handler(rig: Rig, style: str) -> None:
    """The handler is cancelled at its current await, and its `finally` block runs."""
    ended: asyncio.Queue[str] = asyncio.Queue()

    async def generator(request: bytes, context: Context) -> AsyncIterator[bytes]:
        try:
            while True:
                yield b"tick"
                await asyncio.sleep(0.005)
        finally:
            ended.put_nowait("ended")

    async def writer(request: bytes, context: Context) -> None:
        try:
            while True:
                await context.write(b"tick")
                await asyncio.sleep(0.005)
        finally:
            ended.put_nowait("ended")

    method = await rig.unary_stream(generator if style == "generator" else writer)
    call = method(b"")
    assert [await soon(call.read()) for _ in range(3)] == [b"tick"] * 3
    call.cancel()
    await assert_cancelled(call)
    await assert_cancelled(call)
    assert await soon(ended.get()) == "ended"

    call = method(b"")
    got = []
    with pytest.raises(asyncio.CancelledError):
        await soon(_cancel_at_third(call, got))
    assert got == [b"tick"] * 3
    assert await soon(ended.get()) == "ended"


async def _cancel_at_third(call: Any, got: list[bytes]) -> None:
    async for message in call:
        got.append(message)
        if len(got) == 3:
            call.cancel()


@pytest.mark.parametrize("style", ["generator", "write"])
async def test_cancel_while_response_is_blocked_stops_the_handler(rig: Rig, style: str) -> None:
    """The handler is blocked by flow control because the client does not read."""
    ended: asyncio.Queue[int] = asyncio.Queue()
    blocked = asyncio.Event()
    written = 0

    async def watch() -> None:
        """Set `blocked` once the handler has stopped making progress."""
        last = -1
        while last != written or not written:
            last = written
            await asyncio.sleep(0.05)
        blocked.set()

    async def generator(request: bytes, context: Context) -> AsyncIterator[bytes]:
        nonlocal written
        try:
            for written in range(1, 1000):  # noqa: B007
                yield b"x" * 100_000
        finally:
            ended.put_nowait(written)

    async def writer(request: bytes, context: Context) -> None:
        nonlocal written
        try:
            for written in range(1, 1000):  # noqa: B007
                await context.write(b"x" * 100_000)
        finally:
            ended.put_nowait(written)

    call = (await rig.unary_stream(generator if style == "generator" else writer))(b"")
    watching = asyncio.create_task(watch())
    await soon(blocked.wait())
    await watching
    assert ended.empty()
    call.cancel()
    assert await soon(ended.get()) < 999


async def test_cancel_during_request_stream_stops_both_sides(rig: Rig) -> None:
    """Later writes fail, and the handler does not mistake the cancelled stream for a complete one.

    On grpcio, the request iterator may end normally before the handler is cancelled.
    """
    reading = asyncio.Event()
    ended = asyncio.Queue[str]()

    async def handler(requests: AsyncIterator[bytes], context: Context) -> bytes:
        try:
            async for _ in requests:
                reading.set()
            ended.put_nowait("complete")
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            ended.put_nowait("cancelled")
            raise
        return b""

    call = (await rig.stream_unary(handler))()
    await call.write(b"1")
    await soon(reading.wait())
    assert call.cancel()
    with pytest.raises(asyncio.InvalidStateError):
        await call.write(b"2")
    await call.done_writing()
    await assert_cancelled(call)
    await assert_unwound(rig, ended)


async def test_cancel_interrupts_context_read(rig: Rig) -> None:
    """On grpcio, `context.read()` may return EOF before the handler is cancelled."""
    reading = asyncio.Event()
    ended = asyncio.Queue[str]()

    async def handler(requests: AsyncIterator[bytes], context: Context) -> None:
        try:
            while await context.read() is not grpc.aio.EOF:
                reading.set()
            ended.put_nowait("complete")
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            ended.put_nowait("cancelled")
            raise

    call = (await rig.stream_stream(handler))()
    await call.write(b"1")
    await soon(reading.wait())
    call.cancel()
    await assert_unwound(rig, ended)


async def test_abort_after_cancellation_is_ignored(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    started = asyncio.Event()
    ended = asyncio.Event()

    async def handler(request: bytes, context: Context) -> bytes:
        started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            try:
                await context.abort(StatusCode.ABORTED, "too late")
            finally:
                ended.set()
        return b""

    async def echo(request: bytes, context: Context) -> bytes:
        return request

    channel = await rig.open(H=unary_unary(handler), E=unary_unary(echo))
    call = channel.unary_unary(path("H"))(b"")
    await soon(started.wait())
    call.cancel()
    await assert_cancelled(call)
    await soon(ended.wait())
    assert await soon(channel.unary_unary(path("E"))(b"on")) == b"on"


async def test_race_of_abort_and_cancel_has_one_winner(rig: Rig) -> None:
    """The client sees either CANCELLED or the handler's code, and never hangs."""
    go = asyncio.Event()
    started: asyncio.Queue[None] = asyncio.Queue()

    async def handler(request: bytes, context: Context) -> bytes:
        started.put_nowait(None)
        await go.wait()
        await context.abort(StatusCode.ABORTED, "mine")

    method = await rig.unary_unary(handler)
    calls = [method(b"") for _ in range(40)]
    for _ in calls:
        await soon(started.get())
    go.set()
    for index, call in enumerate(calls):
        if index % 4 == 0:
            await asyncio.sleep(0)
        performed = call.cancel()
        code = await soon(call.code())
        assert code is (StatusCode.CANCELLED if performed else StatusCode.ABORTED)
        assert call.cancelled() == performed


async def test_done_callbacks_of_handler_fire_once_however_it_ends(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    """Each callback receives the context after a success, an abort, an exception or a cancellation."""
    caplog.set_level(logging.CRITICAL)
    started: asyncio.Queue[None] = asyncio.Queue()
    observed: asyncio.Queue[tuple[str, bool]] = asyncio.Queue()

    async def handler(request: bytes, context: Context) -> bytes:
        context.add_done_callback(lambda given: observed.put_nowait(("first", given is context)))
        context.add_done_callback(lambda given: observed.put_nowait(("second", given is context)))
        if request == b"wait":
            started.put_nowait(None)
            await asyncio.Event().wait()
        if request == b"abort":
            await context.abort(StatusCode.ABORTED, "")
        if request == b"raise":
            raise ValueError("boom")
        return b""

    method = await rig.unary_unary(handler)
    for request in (b"return", b"abort", b"raise", b"wait"):
        call = method(request)
        if request == b"wait":
            await soon(started.get())
            call.cancel()
        await soon(call.code())
        assert sorted([await soon(observed.get()), await soon(observed.get())]) == [
            ("first", True),
            ("second", True),
        ], request
    await asyncio.sleep(0.02)
    assert observed.empty()


async def test_handler_that_swallows_cancellation_does_not_affect_other_calls(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    """The handler may keep running, but its responses are dropped."""
    caplog.set_level(logging.CRITICAL)
    started = asyncio.Event()
    ended = asyncio.Event()

    async def stubborn(request: bytes, context: Context) -> AsyncIterator[bytes]:
        started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            pass
        finally:
            ended.set()
        yield b"late"
        yield b"later"

    async def echo(request: bytes, context: Context) -> bytes:
        return request

    channel = await rig.open(S=unary_stream(stubborn), E=unary_unary(echo))
    call = channel.unary_stream(path("S"))(b"")
    await soon(started.wait())
    call.cancel()
    await assert_cancelled(call)
    await soon(ended.wait())
    assert await soon(channel.unary_unary(path("E"))(b"on")) == b"on"


@pytest.mark.usefixtures("virtual_clock")
@pytest.mark.parametrize("timeout", [None, 0.2], ids=["cancel", "deadline"])
async def test_context_of_cancelled_call_is_done_and_cancelled(rig: Rig, timeout: float | None) -> None:
    """This holds while the handler unwinds, in its done callbacks, and after the call."""
    started = asyncio.Event()
    ended = asyncio.Event()
    observed: list[tuple[str, bool, bool]] = []
    kept: list[Context] = []

    async def handler(request: bytes, context: Context) -> bytes:
        def record(when: str) -> None:
            observed.append((when, context.done(), context.cancelled()))

        def on_done(_: Context) -> None:
            record("callback")
            ended.set()

        kept.append(context)
        context.add_done_callback(on_done)
        record("running")
        started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            record("unwound")
            raise
        return b""

    call = (await rig.unary_unary(handler))(b"", timeout=timeout)
    await soon(started.wait())
    if timeout is None:
        call.cancel()
    await soon(ended.wait())
    assert observed == [("running", False, False), ("unwound", True, True), ("callback", True, True)]
    assert (kept[0].done(), kept[0].cancelled()) == (True, True)


async def test_context_of_completed_call_is_done_but_not_cancelled(
    rig: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    """A response, an abort and an exception do not count as cancellation."""
    caplog.set_level(logging.CRITICAL)
    observed: asyncio.Queue[tuple[bool, bool]] = asyncio.Queue()

    async def handler(request: bytes, context: Context) -> bytes:
        context.add_done_callback(lambda _: observed.put_nowait((context.done(), context.cancelled())))
        if request == b"abort":
            await context.abort(StatusCode.ABORTED, "enough")
        if request == b"raise":
            raise ValueError("boom")
        return b""

    method = await rig.unary_unary(handler)
    for request in (b"return", b"abort", b"raise"):
        await soon(method(request).code())
        assert await soon(observed.get()) == (True, False), request
