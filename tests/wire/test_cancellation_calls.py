"""Tests that a client can cancel a call in any state, and that the connection remains usable."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.blocking_handlers import KINDS, BlockingHandlers, StatusCode, assert_cancelled, result
from tests.wire.pairs import GRPCIO, Context, Rig, soon


@pytest.mark.parametrize("kind", KINDS)
async def test_cancel_before_anything_is_sent_ends_the_call(rig: Rig, kind: str) -> None:
    """The call is cancelled in the same loop iteration in which it was created."""
    calls = await BlockingHandlers().open(rig)
    call = calls[kind]()
    assert call.cancel()
    await assert_cancelled(call)
    assert await soon(calls["echo"](b"on")) == b"on"


@pytest.mark.parametrize("kind", KINDS)
async def test_cancel_while_the_handler_waits_ends_both_sides(rig: Rig, kind: str) -> None:
    """Both the client and the handler get CancelledError."""
    handlers = BlockingHandlers()
    calls = await handlers.open(rig)
    call = calls[kind]()
    assert await soon(handlers.started.get()) == kind
    assert not call.done()
    assert call.cancel()
    await assert_cancelled(call)
    assert await soon(handlers.ended.get()) == "cancelled"
    assert await soon(calls["echo"](b"on")) == b"on"


@pytest.mark.parametrize("kind", KINDS)
async def test_cancel_of_the_awaiting_task_cancels_the_call(rig: Rig, kind: str) -> None:
    """The cancellation also reaches the handler."""
    handlers = BlockingHandlers()
    calls = await handlers.open(rig)
    call = calls[kind]()
    if hasattr(call, "read"):
        assert await soon(call.read()) == b"first"
    task = asyncio.ensure_future(result(call))
    assert await soon(handlers.started.get()) == kind
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await soon(task)
    await assert_cancelled(call)
    assert await soon(handlers.ended.get()) == "cancelled"


async def test_asyncio_timeout_cancels_the_call(rig: Rig) -> None:
    """Unlike a deadline, `asyncio.wait_for` ends the call with CANCELLED."""
    handlers = BlockingHandlers()
    calls = await handlers.open(rig)
    call = calls["unary_unary"]()
    await soon(handlers.started.get())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(call, 0.01)
    await assert_cancelled(call)
    assert await soon(handlers.ended.get()) == "cancelled"


async def test_cancel_of_iterating_task_cancels_the_stream(rig: Rig) -> None:
    """The task is cancelled while `async for` waits for the next message."""
    handlers = BlockingHandlers()
    calls = await handlers.open(rig)
    call = calls["unary_stream"]()
    got: asyncio.Queue[bytes] = asyncio.Queue()

    async def consume() -> None:
        async for message in call:
            got.put_nowait(message)

    task = asyncio.create_task(consume())
    await soon(handlers.started.get())
    assert await soon(got.get()) == b"first"
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await soon(task)
    assert await soon(handlers.ended.get()) == "cancelled"
    assert call.cancelled()
    assert await call.code() is StatusCode.CANCELLED


async def test_second_cancel_has_no_effect(rig: Rig) -> None:
    """It returns False, and the done callbacks run only once."""
    handlers = BlockingHandlers()
    calls = await handlers.open(rig)
    call = calls["unary_unary"]()
    observed: list[Any] = []
    call.add_done_callback(lambda call: observed.append((call.done(), call.cancelled())))
    call.add_done_callback(lambda call: observed.append("second"))
    await soon(handlers.started.get())
    assert [call.cancel(), call.cancel(), call.cancel()] == [True, False, False]
    await assert_cancelled(call)
    await asyncio.sleep(0)
    assert observed == [(True, True), "second"]
    assert await soon(handlers.ended.get()) == "cancelled"
    assert handlers.ended.empty()


async def test_cancel_after_completion_changes_nothing(rig: Rig) -> None:
    """`cancel()` returns False, the result is kept, and a done callback added later still runs."""
    calls = await BlockingHandlers().open(rig)
    call = calls["echo"](b"x")
    observed: list[str] = []
    call.add_done_callback(lambda call: observed.append("early"))
    assert await soon(call) == b"x"
    assert not call.cancel()
    assert not call.cancelled()
    assert await call.code() is StatusCode.OK
    assert await soon(call) == b"x"
    call.add_done_callback(lambda call: observed.append("late"))
    await asyncio.sleep(0)
    assert observed == ["early", "late"]


async def test_cancel_after_an_error_changes_nothing(rig: Rig) -> None:

    async def handler(request: bytes, context: Context) -> bytes:
        await context.abort(StatusCode.ABORTED, "failed")

    call = (await rig.unary_unary(handler))(b"")
    for _ in range(2):
        with pytest.raises(grpc.aio.AioRpcError, match="failed"):
            await soon(call)
        assert not call.cancel()
        assert not call.cancelled()
    assert await call.code() is StatusCode.ABORTED


async def test_cancel_with_request_iterator_ends_the_iterator(rig: Rig) -> None:
    handlers = BlockingHandlers()
    closed = asyncio.Event()
    calls = await handlers.open(rig)

    async def requests() -> AsyncIterator[bytes]:
        try:
            yield b"1"
            await asyncio.Event().wait()
        finally:
            closed.set()

    call = calls["stream_unary"](requests())
    await soon(handlers.started.get())
    call.cancel()
    await assert_cancelled(call)
    await soon(closed.wait())
    assert await soon(handlers.ended.get()) == "cancelled"


async def test_cancel_wakes_pending_read(rig: Rig) -> None:
    handlers = BlockingHandlers()
    calls = await handlers.open(rig)
    for kind in ("unary_stream", "stream_stream"):
        call = calls[kind]()
        assert await soon(call.read()) == b"first"
        reading = asyncio.create_task(call.read())
        await soon(handlers.started.get())
        await asyncio.sleep(0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await soon(reading)
        await assert_cancelled(call)


async def test_cancel_wakes_blocked_write(rig: Rig) -> None:
    """The write is blocked because the handler never reads."""
    handlers = BlockingHandlers()
    calls = await handlers.open(rig)
    call = calls["stream_unary"]()

    async def write() -> None:
        while True:
            await call.write(b"x" * 100_000)

    writing = asyncio.create_task(write())
    await soon(handlers.started.get())
    done, _ = await asyncio.wait([writing], timeout=0.1)
    assert not done
    assert call.cancel()
    with pytest.raises((asyncio.CancelledError, asyncio.InvalidStateError, grpc.aio.AioRpcError)):
        await soon(writing)
    if rig.pair.client.name == GRPCIO:  # grpcio changes the code to INTERNAL after the failed write.
        with pytest.raises(asyncio.CancelledError):
            await soon(call)
    else:
        await assert_cancelled(call)
    assert await soon(handlers.ended.get()) == "cancelled"


async def test_connection_survives_many_cancelled_calls(rig: Rig) -> None:
    """The test cancels 200 calls in different states, and the calls in between succeed."""
    handlers = BlockingHandlers()
    calls = await handlers.open(rig)
    answered = []
    for index in range(50):
        for kind in KINDS:
            call = calls[kind]()
            for _ in range(index % 5):
                await asyncio.sleep(0)
            call.cancel()
        answered.append(calls["echo"](str(index).encode()))
    assert await soon(asyncio.gather(*answered)) == [str(index).encode() for index in range(50)]
