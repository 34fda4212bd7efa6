"""Parses time arguments, which are an age ("15m"), a time of day or an ISO 8601 timestamp."""

from __future__ import annotations

import time
from typing import NamedTuple

from kvcommon.times import DAY_MS, TIME_FORMS, TIME_OF_DAY, duration_s_of, time_ms_of
from kvctl.cli.errors import usage

DEFAULT_PERIOD_MS = 3_600_000
"""The length of a period that has only an end, and of the period whose traces kvctl reads by default."""


class Bounds(NamedTuple):
    """A period in Unix milliseconds. An end of 0 means that it is open."""

    from_ms: int = 0
    to_ms: int = 0

    @property
    def end_ms(self) -> int:
        """The end, or the current time if the period is open."""
        return self.to_ms or int(time.time() * 1000)

    def overlaps(self, from_ms: int, to_ms: int) -> bool:
        """Return True if a part of another period lies in this one."""
        return to_ms >= self.from_ms and (not self.to_ms or from_ms < self.to_ms)


class Period(NamedTuple):
    """A period as the user has written it. Either end may be empty."""

    since: str = ""
    until: str = ""

    def bounds(self, options: tuple[str, str] = ("--since", "--until")) -> Bounds:
        """Return the period as of now. Raise `CliError`, which names the `options`, if it is invalid."""
        now_s = time.time()
        to_ms = max(1, parse_time_ms(options[1], self.until, now_s)) if self.until else 0
        if not self.since:
            return Bounds(max(0, to_ms - DEFAULT_PERIOD_MS), to_ms)
        starts_by_clock, ends_by_clock = (TIME_OF_DAY.fullmatch(text.strip()) for text in self)
        latest_s = to_ms / 1000 if to_ms and starts_by_clock and not ends_by_clock else now_s
        from_ms = max(0, parse_time_ms(options[0], self.since, latest_s))
        if ends_by_clock and not (starts_by_clock or from_ms < to_ms):
            to_ms += DAY_MS
        elif ends_by_clock and starts_by_clock:
            # The period may still be running, as 14:00 to 14:30 is at 14:20. Nearly a day is a mix-up.
            length_ms = (to_ms - from_ms) % DAY_MS or 60_000
            to_ms = from_ms + length_ms * (length_ms <= DAY_MS - DEFAULT_PERIOD_MS)
        if from_ms >= (to_ms or now_s * 1000):
            end = f"{options[1]} {self.until}" if to_ms else "the present"
            hint = f"for example {options[0]} 2h {options[1]} 1h; times without a zone are UTC"
            raise usage(f"{options[0]} {self.since} is not before {end}", hint)
        return Bounds(from_ms, to_ms)


def parse_duration_ms(option: str, text: str) -> int:
    """Return the milliseconds of a positive duration with a unit, such as "15m"."""
    duration_ms = (duration_s_of(text) or 0) * 1000
    if not 1 <= duration_ms < 1 << 63:
        raise usage(f"{option} {text}: expected a positive duration", f"for example {option} 15m, 2h or 7d")
    return round(duration_ms)


def parse_time_ms(option: str, text: str, now_s: float) -> int:
    """Return Unix milliseconds like `time_ms_of`, or raise a usage error that names the option."""
    if (time_ms := time_ms_of(text, now_s)) is None:
        hint = f"for example {option} 15m, {option} 02:10, {option} 2026-03-01T12:00:00Z"
        raise usage(f"{option} {text}: expected {TIME_FORMS}", hint)
    return time_ms
