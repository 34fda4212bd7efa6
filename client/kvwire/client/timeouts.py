"""A timeout that does not count the time by which the event loop lags.

Connecting takes about ten iterations of the loop. In a process that is short of CPU, every attempt would
otherwise time out, and the repeated attempts would keep the process short of CPU.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

CHECKS = 20
"""The number of times that the lag is measured within a timeout. The work gets as many loop iterations."""


class _LagCheck:
    """Postpones a deadline by the lateness of its own periodic timer."""

    def __init__(self, limit: asyncio.Timeout, interval: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._limit = limit
        self._interval = interval
        self._schedule()

    def _schedule(self) -> None:
        self._due = self._loop.time() + self._interval
        self.timer = self._loop.call_at(self._due, self._check)

    def _check(self) -> None:
        if not self._limit.expired():
            self._limit.reschedule((self._limit.when() or 0.0) + max(0.0, self._loop.time() - self._due))
            self._schedule()


@asynccontextmanager
async def lag_tolerant_timeout(seconds: float) -> AsyncIterator[asyncio.Timeout]:
    """Work like `asyncio.timeout`, but postpone the deadline whenever the event loop is late."""
    async with asyncio.timeout(seconds) as limit:
        check = _LagCheck(limit, seconds / CHECKS)
        try:
            yield limit
        finally:
            check.timer.cancel()
