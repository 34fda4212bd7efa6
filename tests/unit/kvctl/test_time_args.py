"""Tests the parsing of time arguments such as `--since`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from kvctl.cli.errors import CliError
from kvctl.cli.time_args import parse_time_ms
from kvctl.trace_sources import build_filter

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
    assert build_filter(since="2026-03-01T12:00:00").parameters == [int(NOW) * 10**9]


def test_invalid_time_is_rejected_with_examples() -> None:
    with pytest.raises(CliError, match="yesterday") as raised:
        parse_time_ms("--to", "yesterday", NOW)
    assert "--to 15m" in raised.value.hint
