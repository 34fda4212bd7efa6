"""Tests of the flusher on a full or failed disk."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from kvnode.memory_budget import MemoryBudget
from kvnode.runtime.flusher import FULL_RETRY_INTERVAL, Flusher
from kvnode.runtime.pacer import Pacer
from kvnode.storage.disk import DiskFailed, OutOfSpace


class FullStore:
    """A store whose commits always fail with `OutOfSpace`. It counts the attempts."""

    def __init__(self) -> None:
        self.attempts = 0

    def commit(self, rows: object) -> None:
        self.attempts += 1
        raise OutOfSpace("full")


class InlineWorker:
    """A worker that runs each submitted function immediately."""

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Any:
        future = asyncio.get_running_loop().create_future()
        future.set_result(function(*arguments))
        return future


def fail_to_truncate(*_: object) -> None:
    raise DiskFailed("cannot sync the directory")


def flusher_of(store: Any, clock: Any, node_rows: Callable[[], Any] = list) -> tuple[Flusher, Any]:
    """Return a flusher with one table, and its driver."""
    loop: Any = SimpleNamespace(time=lambda: clock.now, create_task=asyncio.get_running_loop().create_task)
    driver: Any = SimpleNamespace(loop=loop, set_out_of_space=lambda full, why: None, errors=[])
    driver.fatal = driver.errors.append
    table: Any = SimpleNamespace(size_bytes=1, freeze=dict, thaw=lambda flushed: None)
    replica: Any = SimpleNamespace(
        flushed=0,
        before_freeze=lambda: 1,
        on_flushed=lambda *_: None,
        local_rows=list,
        machine=SimpleNamespace(rows=SimpleNamespace(corruption=None)),
    )
    node: Any = SimpleNamespace(rows=node_rows, on_flushed=lambda: None)
    disk: Any = SimpleNamespace(release_ballast=lambda: None, names=list)
    log = SimpleNamespace(written_bytes=0, size_bytes=0, begin_flush=int, truncate=len)
    space = SimpleNamespace(
        log=SimpleNamespace(eventual_bytes=0, applied_bytes=int), layout=SimpleNamespace(log_bytes=100)
    )
    space.on_flush_failed = lambda: setattr(space, "has_flush_failed", True)
    worker = InlineWorker()
    rest: Any = (
        log,
        store,
        disk,
        worker,
        worker,
        1 << 20,
        1.0,
        10,
        node,
        1,
        Pacer(float, int, 1),
        space,
        MemoryBudget(),
    )
    return Flusher(driver, {0: replica}, {0: table}, *rest), driver


async def test_failed_flush_does_not_keep_its_rows() -> None:
    """A reference cycle would keep a copy of the rows for each retry, until the next full collection."""
    rows = [{"a row"}]
    row = weakref.ref(rows[0])
    flusher, _ = flusher_of(FullStore(), SimpleNamespace(now=100.0), lambda: [rows.pop()])
    gc.disable()
    try:
        assert not await flusher.flush()
        assert row() is None
    finally:
        gc.enable()


async def test_flush_retries_on_a_full_disk_are_rate_limited() -> None:
    """A flush is expensive, so it runs once per retry interval. Each flush attempts two commits."""
    clock = SimpleNamespace(now=100.0)
    store = FullStore()
    flusher, _ = flusher_of(store, clock)

    async def ask_for_space(times: int) -> int:
        for _ in range(times):
            flusher.on_space_wanted()
            await flusher._space_task  # type: ignore[misc]
        return store.attempts

    assert await ask_for_space(4) == 2
    clock.now += FULL_RETRY_INTERVAL
    assert await ask_for_space(4) == 4


async def test_disk_error_while_truncating_the_wal_stops_the_node() -> None:
    """An idle node would otherwise keep running on a failed disk until its next write."""
    flusher, driver = flusher_of(SimpleNamespace(commit=lambda rows: None), SimpleNamespace(now=100.0))
    flusher._log.truncate = fail_to_truncate
    flusher.on_space_wanted()
    await asyncio.wait([flusher._space_task])  # type: ignore[type-var]
    assert [type(error) for error in driver.errors] == [DiskFailed]
