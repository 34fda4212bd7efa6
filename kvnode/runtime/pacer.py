"""Paces background work, such as backups, snapshots and flushes, so that client requests take priority.

The work runs in slices of about half a millisecond. While the node serves requests, each kind of work is
limited to its share of the time. An idle node does not limit it. The pacer counts time instead of bytes,
because the cost of a row depends on the machine and its load. Time in which a slice waits for the disk is
charged to the I/O budget instead.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator

from kvnode.observability.stages import Clock
from kvnode.storage.io_budget import IoBudget
from kvnode.storage.store import YIELD_S
from kvnode.types import Seconds

BACKUP_SHARE = 0.08
FLUSH_SHARE = 0.1
SNAPSHOT_SHARE = 0.12
"""Snapshots get a larger share, because the shard lacks a replica until they finish."""
SPLIT_SHARE = 0.06
"""A split gets a small share, because all nodes copy at once, and each flush also writes to the copy."""
IDLE_AFTER: Seconds = 0.05
SLICE: Seconds = 0.0005
COUNTED_MAX: Seconds = 0.005
"""The most that one slice is charged. A longer one was waiting for the disk, or the process was paused."""


class Pacer:
    """Limits one kind of background work to a share of the time.

    Two threads may use it without a lock. At worst, a slice is not charged.
    """

    def __init__(
        self, clock: Clock, served: Callable[[], int], share: float, budget: IoBudget | None = None
    ) -> None:
        """Create a pacer. `served` returns any counter that grows while the node serves requests."""
        self._clock = clock
        self._served = served
        self._share = share
        self._budget = budget or IoBudget()
        self._seen = served()
        self._idle_at = 0.0
        self._free_at = 0.0

    def pause(self, began: Seconds) -> Seconds:
        """Return the seconds to sleep after the slice that started at `began` and ends now."""
        now = self._clock()
        served = self._served()
        if served != self._seen:
            self._seen = served
            self._idle_at = now + IDLE_AFTER
        if now >= self._idle_at:
            return 0.0
        self._free_at = max(self._free_at, began) + min(now - began, COUNTED_MAX) / self._share
        waited = now - began - COUNTED_MAX
        return max(self._budget.rest_after(waited) if waited > 0 else 0.0, self._free_at - now)

    async def on_loop[T](self, slices: Iterable[T], *, is_urgent: bool = False) -> AsyncIterator[T]:
        """Yield the items of `slices` on the event loop, and pause after producing each one."""
        began = self._clock()
        for item in slices:
            await asyncio.sleep(0 if is_urgent else self.pause(began))
            yield item
            began = self._clock()

    def on_thread[T](self, items: Iterable[T], is_urgent: Callable[[], bool]) -> Iterator[T]:
        """Yield `items` on a worker thread, with blocking pauses. The consumer's time is charged too."""
        began = self._clock()
        for count, item in enumerate(items):
            yield item
            if count % 16 == 0 and self._clock() - began >= SLICE:
                self._sleep(began, is_urgent)
                began = self._clock()
        if self._clock() > began:  # Pause after a short final slice too, because many may follow each other.
            self._sleep(began, is_urgent)

    def _sleep(self, began: Seconds, is_urgent: Callable[[], bool]) -> None:
        time.sleep(YIELD_S if is_urgent() else max(YIELD_S, self.pause(began)))
