"""Tests the parsing of time arguments such as `--since`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from kvctl.cli.errors import CliError
from kvctl.cli.time_args import Period, parse_time_ms

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC).timestamp()


@pytest.fixture
def non_utc_zone(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the local time zone to UTC+9."""
    monkeypatch.setenv("TZ", "Asia/Tokyo-9")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("text", "seconds_ago"),
    [("90s", 90), ("15m", 900), ("15min", 900), ("1.5h", 5400), ("2d", 172_800), ("500ms", 0.5)],
)
def test_duration_is_relative_to_now(text: str, seconds_ago: float) -> None:
    assert parse_time_ms("--since", text, NOW) == int((NOW - seconds_ago) * 1000)


def test_time_without_zone_is_utc(non_utc_zone: None) -> None:
    """Users copy times from kvctl's output, which is in UTC."""
    assert parse_time_ms("--since", "2026-03-01T10:00:00+01:00", NOW) == (NOW - 3 * 3600) * 1000
    assert parse_time_ms("--since", "2026-03-01T10:00", NOW) == (NOW - 2 * 3600) * 1000
    assert parse_time_ms("--since", "10:00", NOW) == (NOW - 2 * 3600) * 1000


@pytest.mark.parametrize(
    ("since", "until", "minutes_ago"),
    [
        ("15m", "", (15, None)),
        ("", "11:00", (120, 60)),
        ("1w", "1h30m", (7 * 24 * 60, 90)),
        ("5m", "12:30", (5, -30)),
        ("23:50", "0:10", (730, 710)),
        ("11:50", "12:30:00", (10, -30)),
        ("23:00", "2026-02-27 01:00", (61 * 60, 59 * 60)),
    ],
)
def test_period_is_the_latest_one_that_fits(
    monkeypatch: pytest.MonkeyPatch, since: str, until: str, minutes_ago: tuple[int, int | None]
) -> None:
    monkeypatch.setattr(time, "time", lambda: NOW)
    expected = tuple(0 if minutes is None else (NOW - 60 * minutes) * 1000 for minutes in minutes_ago)
    assert Period(since, until).bounds() == expected


@pytest.mark.parametrize(("since", "until"), [("1h", "2h"), ("10:59", "10:57")])
def test_period_that_ends_before_it_starts_is_rejected(since: str, until: str) -> None:
    with pytest.raises(CliError, match=f"--since {since} is not before --until {until}"):
        Period(since, until).bounds()


def test_invalid_time_is_rejected_with_examples() -> None:
    with pytest.raises(CliError, match="yesterday") as raised:
        parse_time_ms("--to", "yesterday", NOW)
    assert "--to 15m" in raised.value.hint
