"""Tests the tiers of the history: what they keep, and what a query returns."""

from __future__ import annotations

import pytest

from kvnode.history.database import TIME_MS_MAX, Database
from kvnode.observability.trace_selection import TRACES_PER_INTERVAL
from tests.support.histories import START_MS, interval_at, trace_at

DAY_S = 86_400


def requests_in(database: Database, from_s: int, to_s: int, intervals_max: int = 400) -> tuple[int, int]:
    """Return the step in seconds, and the number of requests."""
    period = (START_MS + from_s * 1000, START_MS + to_s * 1000)
    step_ms, intervals, _ = database.intervals(*period, intervals_max, with_series=True)
    count = sum(counted.count for interval in intervals for counted in interval.outcomes)
    assert count == sum(series.histogram.count for interval in intervals for series in interval.series)
    return step_ms // 1000, count


def test_every_tier_counts_each_request_once() -> None:
    database = Database(":memory:")
    for at_s in range(0, 4_285, 5):
        database.add(interval_at(at_s), [])
    found = [requests_in(database, 0, DAY_S, intervals_max) for intervals_max in (1000, 100, 10, 1)]
    assert found == [(step_s, 42_850) for step_s in (5, 60, 600, 3600)]
    assert requests_in(database, 100, 130) == (5, 300)


def test_young_history_is_found_in_the_coarsest_tier_and_an_empty_one_has_nothing() -> None:
    database = Database(":memory:")
    assert requests_in(database, 0, DAY_S)[1] == 0
    for at_s in range(0, 20, 5):
        database.add(interval_at(at_s), [])
    assert requests_in(database, 0, DAY_S, 1)[1] == 200


@pytest.mark.slow
def test_long_incident_displaces_neither_an_earlier_one_nor_the_week() -> None:
    """The database is far too small for the finer tiers."""
    size_bytes_max = 6 << 20
    database = Database(":memory:")
    database.add(interval_at(0), [trace_at(0, "slowest", 300), trace_at(1, "failed", 1, "failed NO_LEADER")])
    for at_s in range(600, 7 * DAY_S, 600):
        slower = [trace_at(at_s, f"{at_s}/{number}", 900, size_bytes=100) for number in range(12)]
        database.add(interval_at(at_s), slower)
        if not at_s % DAY_S:
            database.trim(size_bytes_max)
    database.trim(size_bytes_max)
    assert database.size_bytes <= size_bytes_max
    assert requests_in(database, 0, 7 * DAY_S) == (3600, 50 * 7 * DAY_S // 600)
    assert {"slowest", "failed"} & set(database.traces("", START_MS, START_MS + 5_000, 10, ())) == {"failed"}


def test_trim_drops_the_oldest_detail_and_a_query_falls_back_to_a_coarser_tier() -> None:
    database = Database(":memory:")
    for at_s in range(0, 1_200, 5):
        database.add(interval_at(at_s), [trace_at(at_s, str(at_s), 900 if at_s > 60 else 9, size_bytes=600)])
    database.trim(300_000)
    assert database.size_bytes <= 300_000
    assert requests_in(database, 0, 60) == (60, 600)
    assert requests_in(database, 1_140, 1_200) == (5, 600)


def test_each_minute_keeps_its_slowest_its_failed_and_its_typical_traces() -> None:
    database = Database(":memory:")
    for at_s in range(0, 125, 5):
        ms = 9 if at_s < 60 else 900
        traces = [trace_at(at_s, f"{at_s}/{number}", ms + at_s + number) for number in range(10)]
        rare = {30: "failed NO_LEADER", 35: "typical"}.get(at_s)
        database.add(interval_at(at_s), [*traces, *([trace_at(at_s, rare, 1, rare)] if rare else [])])
    kept = set(database.traces("", 0, TIME_MS_MAX, 3 * TRACES_PER_INTERVAL, ()))
    assert {"55/9", "failed NO_LEADER", "typical", "115/9", "120/9"} <= kept
    assert len(kept) == 2 * TRACES_PER_INTERVAL + 10
    assert set(database.traces("", 0, TIME_MS_MAX, 3 * TRACES_PER_INTERVAL, kept - {"typical"})) == {
        "typical"
    }
    assert list(database.traces(trace_at(0, "5/0").trace_id[:9], 0, TIME_MS_MAX, 5, ())) == ["5/0"]


@pytest.mark.parametrize("step_s", [-3600, 400 * DAY_S])
def test_step_of_the_clock_loses_nothing(step_s: int) -> None:
    database = Database(":memory:")
    for at_s in (0, 5, step_s, 10, 15, 60):
        database.add(interval_at(at_s), [])
        database.trim(1 << 20)
    assert [requests_in(database, -DAY_S, 500 * DAY_S, most)[1] for most in (1, 400)] == [300, 300]


def test_interval_of_a_wrong_clock_does_not_make_a_tier_look_complete() -> None:
    database = Database(":memory:")
    for at_s in (*range(0, 1_200, 5), -DAY_S, 1_200):
        database.add(interval_at(at_s), [])
    database.trim(100_000)
    assert requests_in(database, 600, 660) == (60, 600)
