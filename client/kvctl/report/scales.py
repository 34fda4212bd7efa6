"""Chart scales, which map values to positions from 0 to 1, and the choice of axis ticks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

SECOND_MS = 1000
MINUTE_MS = 60_000
HOUR_MS = 3_600_000
DAY_MS = 86_400_000
TIME_STEPS_MS: Sequence[int] = (
    *(1, 2, 5, 10, 20, 50, 100, 200, 500),
    *(seconds * SECOND_MS for seconds in (1, 2, 5, 10, 15, 30)),
    *(minutes * MINUTE_MS for minutes in (1, 2, 5, 10, 15, 30)),
    *(hours * HOUR_MS for hours in (1, 2, 3, 6, 12)),
    *(days * DAY_MS for days in (1, 2, 7, 14, 28)),
)
"""Round interval lengths for a time axis."""


@dataclass(frozen=True, slots=True)
class Linear:
    """A linear scale."""

    low: float
    high: float

    def share(self, value: float) -> float:
        """Return the position of `value`, clamped to the axis. An axis of zero length returns 0."""
        return _clamp((value - self.low) / (self.high - self.low)) if self.high > self.low else 0.0


@dataclass(frozen=True, slots=True)
class Log:
    """A logarithmic scale for positive values."""

    low: float
    high: float

    def share(self, value: float) -> float:
        """Return the position of `value`, clamped to the axis."""
        if value <= self.low or self.high <= self.low:
            return 0.0
        return _clamp(math.log(value / self.low) / math.log(self.high / self.low))

    def ticks(self) -> list[float]:
        """Return the powers of ten on the axis, plus their multiples by 2 and 5 if the axis is short."""
        first = math.floor(math.log10(self.low))
        last = math.ceil(math.log10(self.high))
        steps = (1,) if self.high / self.low > 1000 else (1, 2, 5)
        marks = [step * 10.0**power for power in range(first, last + 1) for step in steps]
        return [mark for mark in marks if self.low * (1 - 1e-9) <= mark <= self.high * (1 + 1e-9)]


@dataclass(frozen=True, slots=True)
class Nines:
    """A percentile scale on which each additional nine (90, 99, 99.9) takes the same distance."""

    nines: float
    """The number of nines at the end of the axis."""

    def share(self, percent: float) -> float:
        """Return the position of a percentile."""
        left = 1 - percent / 100
        return 1.0 if left <= 10**-self.nines else _clamp(-math.log10(left) / self.nines)


def _clamp(share: float) -> float:
    return min(max(share, 0.0), 1.0)


def round_up(value: float, steps: Sequence[float] = (1, 2, 5)) -> float:
    """Round `value` up to one of `steps` times a power of ten. Return 1 if `value` is not positive."""
    if value <= 0:
        return 1.0
    unit = 10.0 ** math.floor(math.log10(value))
    return next((step * unit for step in steps if step * unit >= value * (1 - 1e-9)), 10 * unit)


def ticks(high: float, about: int = 4) -> list[float]:
    """Return evenly spaced round values from 0 to at least `high`."""
    step = round_up(high / about)
    return [step * position for position in range(max(1, math.ceil(high / step - 1e-9)) + 1)]


def log_around(low: float, high: float) -> Log:
    """Return a logarithmic scale with round ends that covers two positive values and at least one decade."""
    first = 1 / round_up(1 / low)
    return Log(first, max(round_up(high), 10 * first))


def time_step_ms(span_ms: float, intervals_max: int) -> int:
    """Return the shortest round step that divides `span_ms` into at most `intervals_max` intervals."""
    return next((step for step in TIME_STEPS_MS if span_ms / step <= intervals_max), TIME_STEPS_MS[-1])


def time_ticks(from_ms: int, to_ms: int, about: int = 6) -> list[int]:
    """Return round times within a window, including both ends."""
    step = time_step_ms(max(to_ms - from_ms, 1), about)
    return list(range(-(-from_ms // step) * step, to_ms + 1, step))
