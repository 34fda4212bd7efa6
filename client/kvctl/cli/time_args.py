"""Parses time arguments, which are either relative ("15m") or ISO 8601 timestamps."""

from __future__ import annotations

import re
from datetime import UTC, datetime

from kvctl.cli.errors import usage

_AGO = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|min|h|d)")
_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}


def parse_duration_ms(option: str, text: str) -> int:
    """Return the milliseconds of a positive duration with a unit, such as "15m"."""
    match = _AGO.fullmatch(text.strip())
    duration_ms = float(match[1]) * _SECONDS[match[2]] * 1000 if match else 0
    if not 1 <= duration_ms < 1 << 63:
        raise usage(f"{option} {text}: expected a positive duration", f"for example {option} 15m, 2h or 7d")
    return round(duration_ms)


def parse_time_ms(option: str, text: str, now_s: float) -> int:
    """Return Unix milliseconds for a duration before `now_s`, such as "15m", or for an ISO 8601 time.

    A time without a zone is UTC, like all times that kvctl prints.
    """
    if match := _AGO.fullmatch(text.strip()):
        return int((now_s - float(match[1]) * _SECONDS[match[2]]) * 1000)
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:
        hint = f"for example {option} 15m, {option} 2h, {option} 2026-03-01T12:00:00Z"
        raise usage(f"{option} {text}: expected a duration or an ISO 8601 time", hint) from None
    return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1000)
