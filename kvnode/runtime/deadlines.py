"""Expires waiting requests with one timer for all of them.

Almost every request ends long before its deadline, so a timer per request would be created and cancelled in
vain.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from kvnode.types import Seconds

SWEEP_INTERVAL_MIN: Final[Seconds] = 0.001
SWEEP_INTERVAL_PER_ITEM: Final[Seconds] = 0.000_002
"""Sweeps are further apart when more items wait, so that they use only a small share of the CPU."""


class Expiring:
    """Something that waits until `deadline`, in event loop time."""

    def __init__(self, deadline: Seconds) -> None:
        self.deadline = deadline

    def expire(self) -> None:
        """Stop waiting, because the deadline has passed."""
        raise NotImplementedError


class Deadlines:
    """The items that are waiting on one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._items: dict[Expiring, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._due: Seconds = math.inf

    def __len__(self) -> int:
        return len(self._items)

    def add(self, item: Expiring) -> None:
        """Call `item.expire` at its deadline, unless it is removed first. The deadline may be extended."""
        self._items[item] = None
        if item.deadline < self._due:
            self._arm(item.deadline)

    def remove(self, item: Expiring) -> None:
        """Stop watching an item, if it is watched."""
        if item in self._items:
            del self._items[item]

    def _arm(self, due: Seconds) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._due = due
        self._timer = self._loop.call_at(due, self._sweep)

    def _sweep(self) -> None:
        self._timer = None
        self._due = math.inf
        now: Seconds = self._loop.time()
        expired: list[Expiring] = []
        earliest = math.inf
        for waiting in self._items:
            if waiting.deadline <= now:
                expired.append(waiting)
            elif waiting.deadline < earliest:
                earliest = waiting.deadline
        if earliest < math.inf:
            self._arm(max(earliest, now + SWEEP_INTERVAL_MIN + SWEEP_INTERVAL_PER_ITEM * len(self._items)))
        for item in expired:
            if item in self._items:  # An earlier item may have ended this one.
                del self._items[item]
                item.expire()
