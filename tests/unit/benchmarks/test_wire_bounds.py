"""Tests for how the transport benchmark compares its measurements with its bounds."""

from __future__ import annotations

import pytest

from benchmarks.wire_bounds import BOUNDS, REFERENCE, SUBJECT, Bound, Limit, judge, median, ratio


def figures(reference: list[float], subject: list[float]) -> dict[str, dict[str, list[float]]]:
    """Return the measurements of a single metric named "speed"."""
    return {"speed": {REFERENCE: reference, SUBJECT: subject}}


def test_ratio_uses_medians_and_ignores_outliers() -> None:
    assert ratio(figures([10, 11, 500], [1, 88, 90]), "speed") == 8


@pytest.mark.parametrize(
    "measured",
    [{}, figures([], []), figures([1], []), figures([], [1]), figures([0], [1])],
    ids=lambda found: str(found),
)
def test_ratio_is_none_if_a_side_is_missing_or_the_reference_is_zero(
    measured: dict[str, dict[str, list[float]]],
) -> None:
    assert ratio(measured, "speed") is None


@pytest.mark.parametrize(
    ("bound", "measured", "holds"),
    [
        (Bound("fast", "speed", at_least=8), 8.0, True),
        (Bound("fast", "speed", at_least=8), 7.9, False),
        (Bound("short", "speed", at_most=0.5), 0.5, True),
        (Bound("short", "speed", at_most=0.5), 0.51, False),
    ],
)
def test_bounds_are_inclusive(bound: Bound, measured: float, holds: bool) -> None:
    (verdict,) = judge(figures([10], [measured * 10]), [bound])
    assert verdict.measured == pytest.approx(measured)
    assert verdict.holds is holds


def test_absolute_limit_needs_no_reference() -> None:
    """Negative growth is within the limit."""
    limit = Limit("growth", "speed", 4, "MiB")
    for grown, holds in ((-1.0, True), (4.0, True), (4.1, False)):
        (verdict,) = judge(figures([], [grown]), [limit])
        assert (verdict.measured, verdict.holds, verdict.asked) == (grown, holds, "≤ 4 MiB")


def test_bound_without_measurements_neither_holds_nor_fails() -> None:
    verdicts = judge({})
    assert len(verdicts) == len(BOUNDS)
    assert all(verdict.measured is None and verdict.holds is None for verdict in verdicts)
    assert median({}, "speed", SUBJECT) is None
