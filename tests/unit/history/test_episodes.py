"""Tests that the measurements of an interval get the right cause, and no other."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvapi.v1.observability_pb2 import Episode, EpisodeCause, HistoryInterval
from kvcommon import portable
from kvcommon.histogram import Histogram
from kvcommon.history import EPISODES_MAX, SEVERE, merge_histograms, merge_intervals
from kvnode.config.settings import Health
from kvnode.history.episodes import Measurements, episodes_of
from kvnode.history.sampler import throttled_seconds
from kvnode.observability.tally import NAMES_MAX, Tally


def of_ms(*values_ms: float) -> Histogram:
    histogram = Histogram()
    for ms in values_ms:
        histogram.record(int(ms * 1000))
    return histogram


def found(settings: Health | None = None, **measured: Any) -> dict[str, Episode]:
    episodes = episodes_of(Measurements(seconds=5, **measured), settings or Health())
    return {EpisodeCause.Name(each.cause).removeprefix("EPISODE_CAUSE_"): each for each in episodes}


CASES: dict[str, tuple[dict[str, Any], str, str]] = {
    "slow disk": ({"wal_writes": of_ms(400, 400, 400)}, "DISK", "a slow disk (400 ms per write)"),
    "one long write": ({"wal_writes": of_ms(1, 1, 2000)}, "DISK", "a stalling disk (up to 2,000 ms"),
    "slow for a while": ({"wal_writes": of_ms(*[1] * 99, *[200] * 9)}, "DISK", "up to 200 ms"),
    "timer in step with a quota": ({"loop_lag": of_ms(2), "reported_lag": of_ms(50)}, "EVENT_LOOP", "50 ms"),
    "hanging write": ({"disk_wait": 7.0}, "DISK", "a stalling disk (up to 7,000 ms"),
    "writes without a CPU": (
        {"wal_writes": of_ms(150, 150), "loop_lag": of_ms(80)},
        "EVENT_LOOP",
        "CPU time",
    ),
    "pause": ({"wal_writes": of_ms(1, 1, 3000), "loop_lag": of_ms(1, 3000)}, "EVENT_LOOP", "pauses"),
    "own work": ({"loop_lag": of_ms(30), "cpu_share": 0.95}, "EVENT_LOOP", "a busy event loop"),
    "quota": ({"loop_lag": of_ms(50), "throttled_share": 0.8}, "CPU_QUOTA", "throttled for 80 %"),
    "link": ({"network_delays": {"n2": of_ms(1), "n3": of_ms(90)}}, "NETWORK", "link to n3 (90 ms"),
    "unapplied": ({"unapplied": 3}, "UNAPPLIED", "unapplied entries (3 "),
    "failures": ({"failures": {"NO_SPACE": 50, "INTERNAL": 1}}, "FAILURES", "10 a second with NO_SPACE"),
    "full": ({"was_full": True}, "SPACE", "full"),
    "lost packets": ({"lost_heartbeats": {"n3": 1}}, "LOST_HEARTBEATS", "from n3"),
    "own pause": ({"lost_heartbeats": {"n3": 1}, "loop_lag": of_ms(3000)}, "EVENT_LOOP", "at most 3,000 ms"),
    "no leader": ({"leaderless_seconds": 3}, "NO_LEADER", "without a known leader"),
    "queue": ({"queued": 100.0}, "LOAD", "20 waiting"),
    "hot key": ({"hottest_key": ("stock", 50, 60)}, "CONTENTION", "10 waits"),
}


@pytest.mark.parametrize("case", CASES)
def test_cause_is_named_and_no_other(case: str) -> None:
    measured, cause, words = CASES[case]
    episodes = found(**measured)
    assert list(episodes) == [cause]
    assert words in episodes[cause].description


def test_healthy_interval_has_no_episode() -> None:
    assert not found(
        wal_writes=of_ms(3, 4, 200),
        loop_lag=of_ms(1, 2, 15),
        cpu_share=0.9,
        network_delays={"n2": of_ms(1, 1, 300)},
        busiest_flow=("shop", 900, 1000),
        hottest_key=("stock", 3, 3),
    )


def test_threshold_decides_the_severity_and_zero_disables_a_check() -> None:
    slow = {"wal_writes": of_ms(60), "network_delays": {"n2": of_ms(300)}}
    assert [each.severity >= SEVERE for each in found(None, **slow).values()] == [False, True]
    assert not found(Health(slow_disk_ms=0, slow_network_ms=0), **slow)
    assert not found(Health(slow_event_loop_ms=0), loop_lag=of_ms(500), throttled_share=0.9)


@pytest.mark.parametrize(("work", "subject"), [(900_000, "importer"), (400_000, "")])
def test_heavy_load_names_only_a_client_that_causes_most_of_it(work: int, subject: str) -> None:
    assert found(cpu_share=0.9, busiest_flow=("importer", work, 1_000_000))["LOAD"].subject == subject


def test_tally_is_bounded_and_starts_again() -> None:
    tally = Tally()
    for number in range(2 * NAMES_MAX):
        tally.add("hot", 2)
        tally.add(str(number), 1)
    assert len(tally._sums) == NAMES_MAX
    assert tally.take() == ("hot", 4 * NAMES_MAX, 6 * NAMES_MAX)
    assert tally.take() == ("", 0, 0)


@pytest.mark.parametrize(
    ("groups", "file", "line"),
    [
        ("0::/slice/kv", "slice", "throttled_usec 1500000"),
        ("4:cpu,cpuacct:/kv", "cpu,cpuacct/kv", "throttled_time 1500000000"),
    ],
)
def test_throttling_is_read_from_control_groups_of_both_versions(
    tmp_path: Path, groups: str, file: str, line: str
) -> None:
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text(f"5:memory:/other\n{groups}\n")
    (tmp_path / file).mkdir(parents=True)
    (tmp_path / file / "cpu.stat").write_text(f"nr_throttled 7\n{line}\n")
    assert [throttled_seconds(each) for each in portable.cpu_statistics_files(tmp_path, tmp_path)] == [1.5]


def test_merged_histogram_is_accurate_to_eight_percent() -> None:
    for us in range(100, 1_000_000, 997):
        merged = Histogram.from_pb(merge_histograms([of_ms(0.001, us / 1000, 5000).to_pb()]))
        assert abs(merged.percentile(50) / us - 1) <= 0.08


def test_merged_interval_joins_episodes_and_keeps_the_rare_cause() -> None:
    def interval(at_s: int, cause: str, subject: str, severity: float) -> HistoryInterval:
        times = {"from_ms": at_s * 1000, "to_ms": at_s * 1000 + 5000}
        episode = {"cause": f"EPISODE_CAUSE_{cause}", "subject": subject, "description": str(severity)}
        return HistoryInterval(**times, episodes=[{**times, **episode, "severity": severity}])  # type: ignore[arg-type]

    disk = [interval(at_s, "DISK", "", severity) for at_s, severity in ((0, 1), (5, 3), (15, 2), (60, 1))]
    keys = [interval(number * 5, "CONTENTION", str(number), 100) for number in range(100)]
    episodes = merge_intervals(disk + keys).episodes
    assert len(episodes) == EPISODES_MAX
    assert [(each.from_ms, each.to_ms, each.description) for each in episodes if not each.subject] == [
        (0, 20_000, "3"),
        (60_000, 65_000, "1"),
    ]
