"""The audit log: refusals, operators' changes, a credential's first use, and writes if they are wanted. Keys, never values.

Its lines are those of the process's log, with `component` "audit", whatever `log.level` says. They are written at a bounded
rate from a bounded queue for each event, so that they delay no request, and a flood of refusals pushes no change out. What is
lost is counted.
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
"""Together, but for writes, less than journald takes of a service by default: 10,000 lines in 30 s."""
WAITING_MAX = 1_000


class Audit:
    """Of one node."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wall_clock: Callable[[], float] = time.time) -> None:
        self._wall_clock = wall_clock
        self.counts = Counter(dict.fromkeys(EVENTS, 0))
        self.lost = Counter(dict.fromkeys(EVENTS, 0))
        self._loop = loop
        self._context = contextvars.copy_context()
        self._is_due = False
        self._waiting: dict[str, deque[dict[str, Any]]] = {event: deque() for event in EVENTS}
        self._logger = structlog.wrap_logger(None, wrapper_class=structlog.BoundLogger, component="audit")

    def note(self, event: str, **facts: Any) -> None:
        """Something has happened. Lines have a `number` for each event: a gap is what was lost."""
        self.counts[event] += 1
        if len(self._waiting[event]) >= WAITING_MAX:
            self.lost[event] += 1
            return
        self._waiting[event].append(
            {**facts, "number": self.counts[event], "at_ms": int(self._wall_clock() * 1000)}
        )
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._step, context=self._context)

    def flush(self) -> None:
        """Writes all that waits."""
        while self._write_some():
            pass

    def _step(self) -> None:
        self._is_due = self._write_some()
        if self._is_due:
            self._loop.call_later(INTERVAL, self._step)

    def _write_some(self) -> bool:
        had_any = any(self._waiting.values())
        for event, waiting in self._waiting.items():
            for _ in range(min(len(waiting), LINES_PER_INTERVAL[event])):
                self._logger.info(event, **waiting.popleft())
        return had_any
