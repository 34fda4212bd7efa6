"""Moments on the command line."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from kvctl.cli.errors import CliError
from kvctl.cli.time_args import moment_ms
from kvctl.trace_sources import filter_of

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC).timestamp()


@pytest.fixture
def far_east(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A machine whose clock shows another time than UTC."""
    monkeypatch.setenv("TZ", "Asia/Tokyo-9")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("text", "seconds_ago"),
    [("90s", 90), ("15m", 900), ("15min", 900), ("1.5h", 5400), ("2d", 172_800), ("500ms", 0.5)],
)
def test_moment_takes_spans_of_time(text: str, seconds_ago: float) -> None:
    """Before now."""
    assert moment_ms("--since", text, NOW) == int((NOW - seconds_ago) * 1000)


def test_moment_without_a_zone_is_utc_for_all_commands(far_east: None) -> None:
    """As the times that kvctl shows, which people copy."""
    assert moment_ms("--since", "2026-03-01T10:00:00+01:00", NOW) == (NOW - 3 * 3600) * 1000
    assert moment_ms("--since", "2026-03-01T10:00", NOW) == (NOW - 2 * 3600) * 1000
    assert filter_of(since="2026-03-01T12:00:00").parameters == [int(NOW) * 10**9]


def test_moment_that_is_none_is_refused_with_examples() -> None:
    """They name the option."""
    with pytest.raises(CliError, match="yesterday") as raised:
        moment_ms("--to", "yesterday", NOW)
    assert "--to 15m" in raised.value.hint
