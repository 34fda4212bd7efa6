"""The audit log of denied calls, administrative changes, first uses of credentials and, optionally, writes.

Entries go to the process log with `component` "audit", regardless of `log.level`. They contain keys but never
values. Each event type has its own bounded, rate-limited queue, so auditing never delays a request and a
flood of denied calls cannot displace a change. Dropped entries are counted.
"""

from __future__ import annotations

import asyncio
import contextvars
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Any

import structlog

from kvnode.types import Seconds

EVENTS = REFUSED, CHANGE, FIRST_USE, WRITE = "refused", "change", "first use", "write"
INTERVAL: Seconds = 0.05
LINES_PER_INTERVAL = {REFUSED: 1, CHANGE: 5, FIRST_USE: 2, WRITE: 10}
"""Without writes, the total stays below journald's default rate limit of 10,000 lines in 30 s per service."""
WAITING_MAX = 1_000


class Audit:
    """A node's audit log, which queues entries and writes them at a bounded rate."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wall_clock: Callable[[], float] = time.time) -> None:
        self._wall_clock = wall_clock
        self.counts = Counter(dict.fromkeys(EVENTS, 0))
        self.dropped = Counter(dict.fromkeys(EVENTS, 0))
        self._loop = loop
        self._context = contextvars.copy_context()
        self._is_scheduled = False
        self._queues: dict[str, deque[dict[str, Any]]] = {event: deque() for event in EVENTS}
        self._logger = structlog.wrap_logger(None, wrapper_class=structlog.BoundLogger, component="audit")

    def record(self, event: str, **fields: Any) -> None:
        """Queue an entry, or drop it if the queue is full.

        Entries are numbered per event type, so a gap in `number` shows that entries were dropped.
        """
        self.counts[event] += 1
        if len(self._queues[event]) >= WAITING_MAX:
            self.dropped[event] += 1
            return
        self._queues[event].append(
            {**fields, "number": self.counts[event], "at_ms": int(self._wall_clock() * 1000)}
        )
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._step, context=self._context)

    def flush(self) -> None:
        """Write all queued entries, ignoring the rate limit."""
        while self._write_some():
            pass

    def _step(self) -> None:
        self._is_scheduled = self._write_some()
        if self._is_scheduled:
            self._loop.call_later(INTERVAL, self._step)

    def _write_some(self) -> bool:
        had_any = any(self._queues.values())
        for event, queue in self._queues.items():
            for _ in range(min(len(queue), LINES_PER_INTERVAL[event])):
                self._logger.info(event, **queue.popleft())
        return had_any
