"""Turns a node's cumulative counters into the intervals of its history. Everything here runs on the loop."""

from __future__ import annotations

import re
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvapi.v1.observability_pb2 import HistoryInterval
from kvcommon import portable
from kvcommon.histogram import Histogram, SeriesKey
from kvnode.config.settings import Health
from kvnode.history.episodes import Measurements, episodes_of
from kvnode.observability.slow_log import ADMIN_PREFIX
from kvnode.observability.stages import QUEUE, WRITE_QUEUE
from kvnode.observability.tally import Tally
from kvnode.observability.telemetry import Telemetry
from kvnode.observability.trace_selection import EXPECTED, LONG_POLL
from kvnode.protocol.failure_detection.degradation import Degradation
from kvnode.protocol.raft import leader_history
from kvnode.runtime.driver import Driver
from kvnode.types import Index, NodeName, Seconds, Shard

JUDGED_AFTER: Final[Seconds] = 2.0
"""A shorter interval, as after a start, has too few samples for episodes."""
_UNTIMED: Final = ("batch", LONG_POLL)
"""The operations of a batch count separately, and a long poll has no latency."""
_THROTTLED = re.compile(r"^throttled_(usec|time) (\d+)$", re.MULTILINE)


def throttled_seconds(file: Path) -> Seconds:
    """Return the time for which a control group of version 1 or 2 has been throttled, or 0 if unknown."""
    try:
        found = _THROTTLED.search(file.read_text())
    except OSError:
        return 0.0
    return 0.0 if found is None else int(found[2]) / (1e6 if found[1] == "usec" else 1e9)


@dataclass(frozen=True)
class _Counters:
    """The cumulative counters at the start of an interval."""

    at: Seconds
    cpu: Seconds
    throttled: dict[Path, Seconds]
    outcomes: dict[tuple[str, int, str], int]
    series: dict[SeriesKey, Histogram]
    wal_writes: Histogram
    fsyncs: Histogram
    loop_lag: Histogram
    commits: dict[Shard, Index]


@dataclass(eq=False, kw_only=True)
class Sampler:
    """Measures the current interval."""

    wall_ms: Callable[[], int]
    settings: Callable[[], Health]
    telemetry: Telemetry
    loop_lag: Histogram
    degradation: Degradation
    driver: Driver
    work_by_flow: Tally
    contended_keys: Tally
    free_bytes: Callable[[], int]
    is_full: Callable[[], bool]

    def __post_init__(self) -> None:
        self._begin()

    def _begin(self) -> None:
        times = self.telemetry.times
        recorder = self.telemetry.recorder
        self._start = _Counters(
            self.telemetry.clock(),
            time.process_time(),
            # The process may have been moved to another control group.
            {file: throttled_seconds(file) for file in portable.cpu_statistics_files()},
            recorder.outcomes,
            {key: histogram.copy() for key, histogram in recorder.latency.items()},
            times.write_durations.copy(),
            times.fsync_durations.copy(),
            self.loop_lag.copy(),
            {shard: replica.raft.commit for shard, replica in self.driver.replicas.items()},
        )
        self._round_trips: dict[NodeName, Histogram] = defaultdict(Histogram)
        self._network_delays: dict[NodeName, Histogram] = defaultdict(Histogram)
        self._reported_lag = Histogram()
        self._degraded = ""
        self._leaderless_seconds = 0
        self._was_full = False
        self.degradation.lost_heartbeats.clear()
        recorder.begin_interval()

    def every_second(self) -> None:
        """Sample the delays that have no counters."""
        degradation = self.degradation
        for peer, round_trip in degradation.round_trips.items():
            self._round_trips[peer].record(int(round_trip * 1e6))
            self._network_delays[peer].record(int(degradation.network_delays[peer] * 1e6))
        self._reported_lag.record(degradation.report.event_loop_us)
        self._degraded = self._degraded or degradation.report.degraded
        self._was_full = self._was_full or self.driver.out_of_space or self.is_full()
        # At a start, a replica has not lost a leader.
        leaderless = (
            leader_history.without_leader(replica.raft) for replica in self.driver.replicas.values()
        )
        self._leaderless_seconds += any(found and found[0] for found in leaderless)

    def current(self) -> HistoryInterval:
        """Return the interval so far, without episodes."""
        start = self._start
        observed_us = max(1000, int((self.telemetry.clock() - start.at) * 1e6))
        throttled_s = max(
            (throttled_seconds(file) - then for file, then in start.throttled.items()), default=0
        )
        to_ms = self.wall_ms()
        interval = HistoryInterval(
            from_ms=max(0, to_ms - observed_us // 1000),
            to_ms=to_ms,
            observed_ms=observed_us // 1000,
            fsyncs=self.telemetry.times.fsync_durations.since(start.fsyncs).to_pb(),
            loop_lag=self.loop_lag.since(start.loop_lag).to_pb(),
            round_trips={peer: histogram.to_pb() for peer, histogram in self._round_trips.items()},
            cpu_us=int((time.process_time() - start.cpu) * 1e6),
            # The kernel adds up the times of all CPUs on which the group has waited.
            throttled_us=min(observed_us, max(0, int(throttled_s * 1e6))),
            free_bytes=max(0, self.free_bytes()),
            memory_bytes=portable.resident_memory_bytes(),
        )
        self._add_requests(interval)
        return interval

    def _add_requests(self, interval: HistoryInterval) -> None:
        recorder = self.telemetry.recorder
        for key, total in recorder.outcomes.items():
            operation, consistency, outcome = key
            count = total - self._start.outcomes.get(key, 0)
            if count and not operation.startswith(ADMIN_PREFIX):
                interval.outcomes.add(
                    operation=operation, consistency=consistency, outcome=outcome, count=count
                )
        requests = Histogram()
        for key, histogram in recorder.latency.items():
            operation, consistency, stage = key
            earlier = self._start.series.get(key) or Histogram()
            if histogram.count > earlier.count and not operation.startswith(ADMIN_PREFIX):
                added = histogram.since(earlier)
                interval.series.add(
                    operation=operation, consistency=consistency, stage=stage, histogram=added.to_pb()
                )
                if not stage and operation.isidentifier() and operation not in _UNTIMED:
                    requests.add(added)
        interval.requests.CopyFrom(requests.to_pb())

    def end_interval(self) -> HistoryInterval:
        """Return the interval with its episodes, and begin the next one."""
        interval = self.current()
        measured = self._measurements(interval)
        if measured.seconds >= JUDGED_AFTER:
            for episode in episodes_of(measured, self.settings()):
                episode.from_ms = interval.from_ms
                episode.to_ms = interval.to_ms
                interval.episodes.append(episode)
        self._begin()
        return interval

    def _measurements(self, interval: HistoryInterval) -> Measurements:
        driver = self.driver
        start = self._start
        seconds = interval.observed_ms / 1000
        queues = [series for series in interval.series if series.stage in (QUEUE, WRITE_QUEUE)]
        failures: Counter[str] = Counter()
        for counted in interval.outcomes:
            if counted.outcome not in EXPECTED and counted.operation.isidentifier():
                failures[counted.outcome] += counted.count
        return Measurements(
            seconds=seconds,
            wal_writes=self.telemetry.times.write_durations.since(start.wal_writes),
            disk_wait=0.0 if driver.out_of_space else driver.disk_wait,
            loop_lag=Histogram.from_pb(interval.loop_lag),
            reported_lag=self._reported_lag,
            cpu_share=interval.cpu_us / 1e6 / seconds,
            throttled_share=interval.throttled_us / 1e6 / seconds,
            network_delays=self._network_delays,
            unapplied=sum(
                max(0, start.commits.get(shard, 0) - replica.applied)
                for shard, replica in driver.replicas.items()
            ),
            degraded=self._degraded,
            operations=sum(counted.count for counted in interval.outcomes if counted.operation != "batch"),
            failures=failures,
            lost_heartbeats=self.degradation.lost_heartbeats.copy(),
            leaderless_seconds=self._leaderless_seconds,
            was_full=self._was_full,
            queued=sum(series.histogram.sum_us for series in queues) / 1e6,
            busiest_flow=self.work_by_flow.take(),
            hottest_key=self.contended_keys.take(),
        )
