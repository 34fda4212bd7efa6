"""Formats numbers, times and percentages for web pages. Request durations use `kvctl.traces.format`."""

from __future__ import annotations

from datetime import UTC, datetime

from kvcommon.times import time_text
from kvctl.cli.format import duration_text

NONE = "–"
"""The placeholder for a missing value."""


def count(number: int) -> str:
    """Format an integer with thousands separators."""
    return f"{number:,}"


def percent_text(share: float | None) -> str:
    """Format a fraction as a percentage, such as "12 %" or "99.982 %".

    Digits are added as needed, so that only exact values show as 0 % or 100 %.
    """
    if share is None:
        return NONE
    if share in (0.0, 1.0):
        return f"{share:.0%}".replace("%", " %")
    for digits in range(5):
        shown = f"{100 * share:.{digits}f}"
        if float(shown) not in (0.0, 100.0) and (0.1 <= share < 0.9 or digits >= 1):
            return f"{shown} %"
    return "> 99.9999 %" if share > 0.5 else "< 0.0001 %"


def duration_ms_text(ms: float | None) -> str:
    """Format a duration in milliseconds, or return the placeholder for None."""
    return NONE if ms is None else duration_text(ms / 1000)


def moment_text(unix_ms: int) -> str:
    """Format a time for a sentence, such as "22:13:35 UTC on 14 Nov"."""
    moment = datetime.fromtimestamp(unix_ms // 1000, UTC)
    return f"{moment:%H:%M:%S} UTC on {moment.day} {moment:%b}"


def tick_time(unix_ms: int, step_ms: int) -> str:
    """Format a time axis label with a precision that suits `step_ms`."""
    date, _, time = time_text(unix_ms).partition("T")
    if step_ms >= 86_400_000:
        return date
    return time[:12] if step_ms < 1000 else time[:8] if step_ms < 60_000 else time[:5]


def tick_duration(ns: float) -> str:
    """Format a duration axis label, such as "0.1 ms", "10 ms" or "2 s"."""
    ms = ns / 1e6
    return f"{ms / 1000:g} s" if ms >= 1000 else f"{ms:g} ms"
