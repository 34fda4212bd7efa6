"""Measures event loop lag, which delays every request and heartbeat of the node.

A timer fires ten times a second and records how late it is. This costs a few microseconds per second.
"""

from __future__ import annotations

import asyncio
import math
import time

from kvcommon.histogram import Histogram
from kvnode.types import Seconds

INTERVAL: Seconds = 0.1
RECENT: Seconds = 15.0
"""The window of `recent_max`, which looks back one to two windows. It matches a typical scrape interval."""


class LoopLag:
    """Records the lag of an event loop, from `start` until the loop ends."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.lags = Histogram()
        """All measured lags in microseconds."""
        self._loop = loop
        # These times use `time.perf_counter`, because uvloop's clock has only millisecond resolution.
        self._due: Seconds = math.inf
        self._since: Seconds = 0.0
        self._window_max: Seconds = 0.0
        self._previous_window_max: Seconds = 0.0

    def start(self) -> None:
        """Start the timer."""
        self._since = time.perf_counter()
        self._arm(self._since)

    @property
    def recent_max(self) -> Seconds:
        """The largest recent lag, including that of a timer that is overdue right now."""
        overdue = time.perf_counter() - self._due
        return max(self._window_max, self._previous_window_max, overdue)

    def _arm(self, now: Seconds) -> None:
        self._due = now + INTERVAL
        self._loop.call_later(INTERVAL, self._measure)

    def _measure(self) -> None:
        now = time.perf_counter()
        self.record(now - self._due, now)
        self._arm(now)

    def record(self, lag: Seconds, now: Seconds) -> None:
        """Record one lag. A timer that fired early counts as 0."""
        lag = max(0.0, lag)
        self.lags.record(int(lag * 1_000_000))
        if now - self._since >= RECENT:
            self._previous_window_max = self._window_max
            self._window_max = 0.0
            self._since = now
        self._window_max = max(self._window_max, lag)
