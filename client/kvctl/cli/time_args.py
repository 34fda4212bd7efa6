"""Moments as people give them on the command line: so long ago, or a time.

Owns that a time without a zone is UTC, as all times that kvctl shows.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime

from kvctl.cli.errors import usage

_AGO = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|min|h|d)")
_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}


def moment_ms(option: str, text: str, now_s: float) -> int:
    """ "15m", "2h", "7d" before now, or a time in ISO 8601 (UTC, if it names no zone): Unix milliseconds."""
    if match := _AGO.fullmatch(text.strip()):
        return int((now_s - float(match[1]) * _SECONDS[match[2]]) * 1000)
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:
        hint = f"for example {option} 15m, {option} 2h, {option} 2026-03-01T12:00:00Z"
        raise usage(f"{option} {text}: neither a span of time nor a time", hint) from None
    return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1000)
