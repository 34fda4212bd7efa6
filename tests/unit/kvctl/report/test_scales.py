"""Tests the choice of round lengths and ticks for axes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvctl.report.scales import (
    TIME_STEPS_MS,
    round_up,
    time_step_ms,
    time_ticks,
)


@pytest.mark.parametrize(
    ("value", "rounded"), [(1, 1), (1.1, 2), (2.1, 5), (7, 10), (0.03, 0.05), (900, 1000), (0, 1), (-3, 1)]
)
def test_round_up_takes_the_next_round_number(value: float, rounded: float) -> None:
    """Round numbers are 1, 2 and 5 times a power of ten."""
    assert round_up(value) == pytest.approx(rounded)


@given(st.integers(0, 2_000_000_000_000), st.integers(0, 10_000_000_000))
def test_time_ticks_are_round_and_inside_the_window(from_ms: int, span_ms: int) -> None:
    found = time_ticks(from_ms, from_ms + span_ms)
    step = time_step_ms(max(span_ms, 1), 6)
    assert step in TIME_STEPS_MS
    assert all(from_ms <= at <= from_ms + span_ms and at % step == 0 for at in found)
    assert len(found) <= 7


def test_time_step_grows_with_the_span() -> None:
    """For very long spans, the step is capped at the largest one."""
    assert time_step_ms(60_000, 60) == 1000
    assert time_step_ms(86_400_000, 60) == 1_800_000
    assert time_step_ms(1e15, 10) == TIME_STEPS_MS[-1]
