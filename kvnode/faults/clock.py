"""A wall clock with injected offsets and drift. The errors of concurrent faults add up."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.types import Seconds


class ClockError(NamedTuple):
    """One clock fault: an offset, a drift (the rate minus 1), and its start on the event loop's clock."""

    offset_ms: int
    drift: float
    since: Seconds


class FaultyClock:
    """A callable that returns Unix milliseconds with the injected errors added."""

    def __init__(self, wall_ms: Callable[[], int], now: Callable[[], Seconds]) -> None:
        self._wall_ms = wall_ms
        self._now = now
        self._errors: Sequence[ClockError] = ()

    def set(self, errors: Sequence[ClockError]) -> None:
        """Replace the injected errors. With none, the clock jumps back to the true time."""
        self._errors = errors

    def __call__(self) -> int:
        now = self._now()
        error_ms = sum(error.offset_ms + error.drift * (now - error.since) * 1000 for error in self._errors)
        return self._wall_ms() + int(error_ms)
