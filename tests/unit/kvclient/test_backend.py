"""Tests the SDK's concurrency primitives, and checks that run before a transaction is sent."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import pytest

from kvclient._backend import async_ as backend
from kvclient._backend import sync
from kvclient._requests import txn_call
from kvclient._txn_encoding import encode_operation
from kvclient.errors import InvalidArgument
from kvclient.expressions import Put
from tests.support.virtual_time import in_virtual_time


@pytest.mark.parametrize("is_short", [True, False])
@in_virtual_time
async def test_wait_for_an_unset_future_ends_at_its_deadline(
    is_short: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both a dedicated timer and the shared timer wheel fire close to the deadline."""
    monkeypatch.setattr(backend, "SHORT_S", 1.0 if is_short else 0.0)
    wheel = backend.TimerWheel()
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(backend, "time", SimpleNamespace(monotonic=loop.time))
    deadline = loop.time() + 0.03
    await asyncio.gather(*(backend.Future(wheel).wait(deadline) for _ in range(3)))
    assert deadline - 0.002 < loop.time() < deadline + 0.011
    assert wheel._slots == {}


async def test_set_or_cancelled_future_is_removed_from_the_timer_wheel() -> None:
    """Completed operations must not accumulate in memory until their deadlines."""
    wheel = backend.TimerWheel()
    deadline = time.monotonic() + 60
    completed = backend.Future(wheel)
    cancelled = backend.Future(wheel)
    waiting = [asyncio.ensure_future(future.wait(deadline)) for future in (completed, cancelled)]
    await asyncio.sleep(0)
    assert [len(slot) for slot in wheel._slots.values()] == [2]
    completed.set()
    waiting[1].cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    cancelled.set()
    assert [len(slot) for slot in wheel._slots.values()] == [0]


async def test_semaphore_acquire_times_out_and_a_cancelled_waiter_loses_no_permit() -> None:
    semaphore = backend.Semaphore(1)
    assert await semaphore.acquire(time.monotonic() + 60)
    assert await semaphore.acquire(time.monotonic() + 0.005) is False
    victim = asyncio.ensure_future(semaphore.acquire(time.monotonic() + 60))
    waiting = asyncio.ensure_future(semaphore.acquire(time.monotonic() + 60))
    await asyncio.sleep(0)
    victim.cancel()
    semaphore.release()
    assert await waiting is True


async def test_async_run_body_rejects_anything_but_an_async_function() -> None:
    for body in (lambda t: None, 5):
        with pytest.raises(InvalidArgument, match="expected an async function"):
            await backend.run_body(body, None)  # type: ignore[arg-type]


def test_sync_run_body_rejects_an_async_function() -> None:
    """The coroutine would never run, so the transaction would silently commit nothing."""

    async def body(t: object) -> None: ...

    with pytest.raises(InvalidArgument, match="expected a regular function"):
        sync.run_body(body, None)


def test_txn_call_rejects_a_request_over_the_size_limit() -> None:
    operations = [encode_operation(Put(f"k{number}", bytes(1024 * 1024))) for number in range(5)]
    with pytest.raises(InvalidArgument, match="at most 4194304"):
        txn_call([], operations, [])
