"""Decides when the benchmark's operations start, in an open or a closed loop.

In an open loop, every operation has a start time that is fixed in advance, and its latency is measured from
that time even if it starts late. A stall therefore shows up in every operation that it delayed, which avoids
coordinated omission (Gil Tene, "How NOT to Measure Latency"). In a closed loop, each caller starts its next
operation when the previous one completes.

All times are in seconds on the event loop's clock.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from abc import ABC, abstractmethod
from array import array
from collections import deque
from collections.abc import Iterator
from typing import ClassVar


class ArrivalSchedule(ABC):
    """Assigns start times to the callers' operations."""

    is_open: ClassVar[bool]
    """True if start times are fixed in advance, so that an operation can start late."""

    @abstractmethod
    async def take(self) -> float | None:
        """Wait until the next operation is due. Return its scheduled start, or None if there are no more."""

    @abstractmethod
    def stop(self) -> None:
        """Stop scheduling operations."""


class ClosedLoop(ArrivalSchedule):
    """Starts each operation immediately, until the deadline or the operation limit is reached."""

    is_open = False

    def __init__(self, loop: asyncio.AbstractEventLoop, until: float, operations: int | None = None) -> None:
        self._now = loop.time
        self._until = until
        self._left = math.inf if operations is None else operations

    async def take(self) -> float | None:
        now = self._now()
        if now >= self._until or self._left <= 0:
            return None
        self._left -= 1
        return now

    def stop(self) -> None:
        self._until = -math.inf


class OpenLoop(ArrivalSchedule):
    """Starts operations at the times in `arrivals`, in order.

    Invariant: an operation that is due goes to an idle caller at once, or else to the first caller that
    becomes idle. Operations remain unstarted only when the run ends, and `unstarted` reports them.
    """

    is_open = True

    def __init__(
        self, loop: asyncio.AbstractEventLoop, arrivals: Iterator[float], until: float = math.inf
    ) -> None:
        """Create the schedule. It ignores arrivals from `until` on and starts nothing after that time."""
        self._loop = loop
        self._arrivals = arrivals
        self._until = until
        self._due = next(arrivals, math.inf)
        self._idle: deque[asyncio.Future[float | None]] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self.wakeup_delays_s = array("d")
        """The delays of the timer wake-ups. They are caused by this process, not by the cluster."""

    async def take(self) -> float | None:
        now = self._loop.time()
        due = self._due
        if due >= self._until or now >= self._until:
            return None
        if due <= now:  # All callers were busy when the operation became due.
            self._due = next(self._arrivals, math.inf)
            return due
        waiter: asyncio.Future[float | None] = self._loop.create_future()
        self._idle.append(waiter)
        if self._timer is None:
            self._timer = self._loop.call_at(due, self._wake)
        return await waiter

    def _wake(self) -> None:
        """Assign the operations that are due to idle callers."""
        now = self._loop.time()
        idle = self._idle
        if self._due <= now:  # Otherwise a caller that just became free has already taken the operation.
            self.wakeup_delays_s.append(now - self._due)
        while idle and self._due <= now and self._due < self._until:
            waiter = idle.popleft()
            if not waiter.done():
                waiter.set_result(self._due)
                self._due = next(self._arrivals, math.inf)
        if self._due >= self._until:
            self._release_idle()
        self._timer = self._loop.call_at(self._due, self._wake) if idle else None

    def _release_idle(self) -> None:
        while self._idle:
            waiter = self._idle.popleft()
            if not waiter.done():
                waiter.set_result(None)

    def stop(self) -> None:
        self._until = min(self._until, self._loop.time())
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._release_idle()

    def unstarted(self) -> Iterator[float]:
        """Yield the seconds that each unstarted operation had waited when the run ended.

        This consumes the arrivals, so call it only once, after all callers have exited.
        """
        while self._due < self._until:
            yield self._until - self._due
            self._due = next(self._arrivals, math.inf)


def even(begin: float, rate: float, index: int = 0, processes: int = 1) -> Iterator[float]:
    """Yield evenly spaced arrival times. The arrivals of several workers interleave."""
    for number in itertools.count(index, processes):
        yield begin + number / rate


def poisson(begin: float, rate: float, rng: random.Random) -> Iterator[float]:
    """Yield the arrival times of a Poisson process. Several of them add up to a Poisson process again."""
    at = begin
    gap = rng.expovariate
    while True:
        at += gap(rate)
        yield at
