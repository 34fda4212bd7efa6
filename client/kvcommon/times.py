"""Parses durations such as "15m", and times that are an age, a time of day or an ISO 8601 timestamp."""

from __future__ import annotations

import re
from datetime import UTC, datetime

_PART = re.compile(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+) ?(ms|s|min|m|h|d|w)")
_DURATION = re.compile(f"(?:{_PART.pattern})+")
_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400, "w": 604_800}
TIME_OF_DAY = re.compile(r"([01]?[0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9]))?")
DAY_MS = 86_400_000
TIME_FORMS = "a duration, a time of day or an ISO 8601 time"


def duration_s_of(text: str) -> float | None:
    """Return the seconds of a duration with units, such as "1h30m", or None if the text is not one."""
    if not _DURATION.fullmatch(text.strip()):
        return None
    return sum(float(number) * _SECONDS[unit] for number, unit in _PART.findall(text))


def time_ms_of(text: str, now_s: float) -> int | None:
    """Return Unix milliseconds for a duration before `now_s` or for an ISO 8601 time, and otherwise None.

    A time of day, such as "02:10", is the latest one up to `now_s`. A time without a zone is UTC, like all
    times that kvnode and kvctl print.
    """
    if match := TIME_OF_DAY.fullmatch(text.strip()):
        of_day_ms = 1000 * (3600 * int(match[1]) + 60 * int(match[2]) + int(match[3] or 0))
        return int(now_s * 1000) - (int(now_s * 1000) - of_day_ms) % DAY_MS
    if (age_s := 0 if text.strip() == "now" else duration_s_of(text.strip().removesuffix("ago"))) is not None:
        return int((now_s - min(age_s, now_s)) * 1000)
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:
        return None
    return round((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1000)


def time_text(unix_ms: int) -> str:
    """Format Unix milliseconds as ISO 8601 in UTC."""
    return (
        datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    )
