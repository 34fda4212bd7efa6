"""Flushes and closes a node's storage and connections within a deadline, after it has stopped serving."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import structlog

from kvnode.protocol.clock import HybridLogicalClock
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.wal_replay import clock_record
from kvnode.runtime.worker import Worker
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import Seconds

logger = structlog.get_logger(__name__)

SEAL_MAX: Seconds = 0.2
"""The part of the time that is reserved for writing the clock's final bound."""


@dataclass(frozen=True, kw_only=True)
class Shutdown:
    """The last steps of a graceful stop."""

    driver: Driver
    flusher: Flusher
    clock: HybridLogicalClock
    wal: Wal
    store: Store
    log_worker: Worker
    store_worker: Worker
    stop_snapshots: Callable[[], Awaitable[None]]
    stop_relay: Callable[[], None]
    close_transport: Callable[[], Awaitable[None]]

    async def run(self, until: Seconds) -> bool:
        """Drain the WAL, flush, seal the clock and close everything. Return True if done by `until`."""
        done = await _in_time(
            self.driver.drained(), until, "WAL writes are stalled, so unacknowledged writes may be lost"
        )
        # Sealing the clock is cheap and matters more than the flush, so the flush must leave time for it.
        done = done and await _in_time(
            self._flush(), until - SEAL_MAX, "the flush did not finish, so the next start replays the WAL"
        )
        self.stop_relay()
        self.driver.stop()
        consequence = "the clock's final bound was not written, so the next start's clock is seconds ahead"
        done = await _in_time(self._seal_clock(), until, consequence) and done
        await _in_time(self.close_transport(), until, "connections to peers are not closed")
        if done:
            self.log_worker.close()
            self.store_worker.close()
            self.wal.close()
            self.store.close()
        return done

    async def _flush(self) -> None:
        await self.stop_snapshots()
        await self.flusher.flush()
        await self.flusher.close()

    async def _seal_clock(self) -> None:
        final_record = clock_record(self.clock.seal())
        with contextlib.suppress(OutOfSpace):
            await self.log_worker.submit(self.wal.write, [final_record])


async def _in_time(step: Awaitable[object], until: Seconds, consequence: str) -> bool:
    """Return True if the step finishes by `until`. Otherwise it keeps running until the process ends."""
    task = asyncio.ensure_future(step)
    finished, _ = await asyncio.wait((task,), timeout=max(0.0, until - asyncio.get_running_loop().time()))
    if not finished:
        logger.warning(f"not enough time for a clean stop: {consequence}")
        return False
    await task
    return True
