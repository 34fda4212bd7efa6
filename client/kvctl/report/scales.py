"""Chooses round lengths and ticks for the axes of charts."""

from __future__ import annotations

import math
from collections.abc import Sequence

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


def round_up(value: float, steps: Sequence[float] = (1, 2, 5)) -> float:
    """Round `value` up to one of `steps` times a power of ten. Return 1 if `value` is not positive."""
    if value <= 0:
        return 1.0
    unit = 10.0 ** math.floor(math.log10(value))
    return next((step * unit for step in steps if step * unit >= value * (1 - 1e-9)), 10 * unit)


def time_step_ms(span_ms: float, intervals_max: int) -> int:
    """Return the shortest round step that divides `span_ms` into at most `intervals_max` intervals."""
    return next((step for step in TIME_STEPS_MS if span_ms / step <= intervals_max), TIME_STEPS_MS[-1])


def time_ticks(from_ms: int, to_ms: int, about: int = 6) -> list[int]:
    """Return round times within a window, including both ends."""
    step = time_step_ms(max(to_ms - from_ms, 1), about)
    return list(range(-(-from_ms // step) * step, to_ms + 1, step))
