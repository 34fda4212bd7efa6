"""Long work that gives way to callers: reading a backup, sending and installing snapshots, a flush that can wait.

It is done in slices of about half a millisecond. While the node serves anybody, all work of a kind gets its share of the time;
else all there is. Time is counted, not bytes: what a row costs depends on the machine, and on how busy that is.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import TypeVar

from kvnode.observability.stages import Clock
from kvnode.storage.store import YIELD_S
from kvnode.types import Seconds

T = TypeVar("T")

BACKUP_SHARE = 0.08
FLUSH_SHARE = 0.1
SNAPSHOT_SHARE = 0.12
"""More: a shard lacks a copy meanwhile."""
IDLE_AFTER: Seconds = 0.05
SLICE: Seconds = 0.0005
COUNTED_MAX: Seconds = 0.005
"""Of one slice. If it took longer, it has waited: for the disk, or because the process stood still."""


class Pacer:
    """Of one node, and one kind of work. Two threads may use it; at worst a slice is not counted then."""

    def __init__(self, clock: Clock, served: Callable[[], int], share: float) -> None:
        """`served`: any number that grows with the work for callers."""
        self._clock = clock
        self._served = served
        self._share = share
        self._seen = served()
        self._idle_at = 0.0
        self._free_at = 0.0

    def pause(self, began: Seconds) -> Seconds:
        """How long to rest after the slice that ends now."""
        now = self._clock()
        served = self._served()
        if served != self._seen:
            self._seen = served
            self._idle_at = now + IDLE_AFTER
        if now >= self._idle_at:
            return 0.0
        self._free_at = max(self._free_at, began) + min(now - began, COUNTED_MAX) / self._share
        return max(0.0, self._free_at - now)

    async def on_loop(self, slices: Iterable[T], *, is_urgent: bool = False) -> AsyncIterator[T]:
        """The same, with a pause after the making of each."""
        began = self._clock()
        for one in slices:
            await asyncio.sleep(0 if is_urgent else self.pause(began))
            yield one
            began = self._clock()

    def on_thread(self, items: Iterable[T], is_urgent: Callable[[], bool]) -> Iterator[T]:
        """The same, with pauses that block; what is done with the items counts, too."""
        began = self._clock()
        for count, one in enumerate(items):
            yield one
            if count % 16 == 0 and self._clock() - began >= SLICE:
                self._rest(began, is_urgent)
                began = self._clock()
        if self._clock() > began:  # Also behind a short slice: many may follow each other.
            self._rest(began, is_urgent)

    def _rest(self, began: Seconds, is_urgent: Callable[[], bool]) -> None:
        time.sleep(YIELD_S if is_urgent() else max(YIELD_S, self.pause(began)))
