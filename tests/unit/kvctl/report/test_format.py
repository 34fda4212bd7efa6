"""Tests the formatting of numbers and times in the report."""

from __future__ import annotations

import pytest

from kvctl.report.format import duration_ms_text, percent_text, tick_duration, tick_time
from tests.support.reports import AT_MS


@pytest.mark.parametrize(
    ("share", "words"),
    [
        (None, "–"),
        (0, "0 %"),
        (1, "100 %"),
        (0.5, "50 %"),
        (0.012, "1.2 %"),
        (0.976, "97.6 %"),
        (0.99987, "99.99 %"),
        (0.999999, "99.9999 %"),
        (1 - 1e-9, "> 99.9999 %"),
        (1e-9, "< 0.0001 %"),
    ],
)
def test_share_is_never_rounded_to_0_or_100_percent(share: float | None, words: str) -> None:
    assert percent_text(share) == words


def test_tick_labels_are_short_and_have_units() -> None:
    """The precision of a time label follows the step between ticks."""
    assert [tick_duration(ns) for ns in (0, 1e4, 5e5, 2e6, 1e9)] == [
        "0 ms",
        "0.01 ms",
        "0.5 ms",
        "2 ms",
        "1 s",
    ]
    assert [tick_time(AT_MS, step) for step in (100, 1000, 60_000, 86_400_000)] == [
        "22:13:20.000",
        "22:13:20",
        "22:13",
        "2023-11-14",
    ]
    assert duration_ms_text(None) == "–"
