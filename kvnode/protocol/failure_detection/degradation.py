"""Decides whether this node is degraded, which means that it works but is much slower than its peers.

Each node measures the delays of its disk, its event loop and its links, and heartbeats carry them. A delay is
an outlier if the other voters of most of the node's shards form a majority that is much faster. Nodes that
are equally slow therefore have no outlier. The idea is that of TiKV's slow score.

A busy node must not count as degraded, because its load would follow its leaderships to the next node. Nor
must a node whose peers are busy. A delay must therefore be an outlier both as it was measured and after
subtracting what busy event loops explain.

This module does no I/O and reads no clock. Its verdict decides only which node leads and which node clients
prefer. No guarantee about data depends on it. docs/protocols/failure_detection.md describes the rules.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from math import inf
from typing import Final, NamedTuple

from kvapi.v1.failure_detection_pb2 import DelayReport
from kvnode.protocol.raft.quorum import majority
from kvnode.types import NodeName, Seconds

INTERVAL: Final[Seconds] = 0.25
"""The time between two evaluations. Samples are averaged over it."""
WINDOW: Final[Seconds] = 3.0
LATEST_FOR: Final[Seconds] = 0.6
"""The time for which an interval's average stands in for later intervals without a sample."""
WEIGHT_MIN: Final[Seconds] = 0.001
REPORT_AGE_MAX: Final[Seconds] = 2.0
OUTLIER_FACTOR: Final = 2.0
SUSTAINED_AFTER: Final[Seconds] = 6.0
"""The time for which the average must be an outlier. One stall shorter than `WINDOW` is not enough."""
SEVERE_FACTOR: Final = 10.0
SEVERE_AFTER: Final[Seconds] = 1.5
SEVERE_INTERVALS_MIN: Final = 3
"""A delay of `SEVERE_FACTOR` times the threshold makes calls time out, so it need only last this long."""
LAG_FACTOR: Final = 3.0
"""A disk write or a round trip waits for up to this many times the lateness of an event loop's timers."""
BUSY_SHARE: Final = 1 / 3
"""An event loop that has had this share of a processor is late because of its own work."""
HOLD_MIN: Final[Seconds] = 20.0
HOLD_MAX: Final[Seconds] = 640.0
"""The time for which a node stays without leaderships after it is well. It doubles with each relapse."""


class Cause(StrEnum):
    """A part of a node that can be slow. The value is a label in the metrics."""

    EVENT_LOOP = "event_loop"
    DISK = "disk"
    NETWORK = "network"


_DESCRIPTIONS: Final = {
    Cause.EVENT_LOOP: "its process is paused or lacks CPU time, so timers are late by",
    Cause.DISK: "its disk is slow: a write takes",
    Cause.NETWORK: "its network is slow or loses packets: a round trip takes",
}


class Delay(NamedTuple):
    """The average of a delay over `WINDOW`, and over the latest interval."""

    mean: Seconds = 0.0
    latest: Seconds = 0.0

    def without(self, lag: Delay) -> Delay:
        """Return the part of this delay that the lateness of an event loop does not explain."""
        return Delay(
            max(0.0, self.mean - LAG_FACTOR * lag.mean),
            max(0.0, self.latest - LAG_FACTOR * lag.latest),
        )


class _Samples:
    """The recent samples of one delay. Each interval has the same weight, however many samples it has."""

    def __init__(self) -> None:
        self._total: Seconds = 0.0
        self._count = 0.0
        self._intervals: deque[tuple[Seconds, Seconds]] = deque()

    def add(self, total: Seconds, count: float = 1) -> None:
        self._total += total
        self._count += count

    def add_by_duration(self, delay: Seconds) -> None:
        """Weight the sample by its duration, because more requests arrive during a long delay."""
        weight = delay + WEIGHT_MIN
        self.add(delay * weight, weight)

    def end_interval(self, now: Seconds, pending: Seconds = 0.0) -> Delay | None:
        """Return the delay, or None without recent samples. `pending` is the age of an unfinished sample."""
        intervals = self._intervals
        if self._count or pending >= INTERVAL:
            intervals.append((now, self._total / self._count if self._count else pending))
        self._total = 0.0
        self._count = 0.0
        while intervals and intervals[0][0] <= now - WINDOW:
            intervals.popleft()
        if not intervals:
            return None
        at, latest = intervals[-1]
        mean = sum(delay for _, delay in intervals) / len(intervals)
        return Delay(mean, latest if now - at <= LATEST_FOR else 0.0)


class _Evidence:
    """The evidence that one delay is an outlier."""

    def __init__(self) -> None:
        self.score: Seconds = 0.0
        self.is_proven = False
        self.description = ""
        self._severe_since: Seconds = inf
        self._severe_intervals = 0

    def update(self, is_outlier: bool, is_severe: bool, now: Seconds, elapsed: Seconds) -> None:
        self.score = min(SUSTAINED_AFTER, max(0.0, self.score + (elapsed if is_outlier else -elapsed)))
        self._severe_since = min(self._severe_since, now) if is_severe else inf
        self._severe_intervals = self._severe_intervals + 1 if is_severe else 0
        if now - self._severe_since >= SEVERE_AFTER and self._severe_intervals >= SEVERE_INTERVALS_MIN:
            self.score = SUSTAINED_AFTER
        self.is_proven = self.score >= SUSTAINED_AFTER or (self.is_proven and self.score > 0)


class Degradation:
    """This node's delays, its verdict on them, and its peers' reports. Times are monotonic seconds."""

    def __init__(self, me: NodeName, peers: Iterable[NodeName], thresholds: Mapping[Cause, Seconds]) -> None:
        """Create the state. A delay must exceed the peers' by its threshold, and 0 disables its check."""
        self._me = me
        self._thresholds = thresholds
        self._disk = _Samples()
        self._lag = _Samples()
        self._lag_by_duration = _Samples()
        self._pauses = _Samples()
        self._links = {name: _Samples() for name in peers}
        self._reports: dict[NodeName, tuple[DelayReport, Seconds]] = {}
        self._evidence = {cause: _Evidence() for cause in Cause}
        self._evaluated_at: Seconds | None = None
        self._degraded_at: Seconds = -inf
        """The time of the last evaluation at which this node was degraded."""
        self._hold = HOLD_MIN
        self.cause: Cause | None = None
        """The reason why this node is degraded, or None."""
        self.report = DelayReport()
        """The report that heartbeats carry to the peers."""
        self.round_trips: dict[NodeName, Seconds] = {}
        """The recent average round trip to each peer that responds."""
        self.network_delays: dict[NodeName, Seconds] = {}
        """The part of each round trip that the event loops at its two ends do not explain."""
        self._majority_delay: Seconds = 0.0
        self.lost_heartbeats: dict[NodeName, int] = {}
        """The heartbeats to each peer that have timed out. The history reads and clears them."""

    def set_peers(self, peers: Iterable[NodeName]) -> None:
        """Add the links of new members, and forget removed members."""
        self._links = {name: self._links.get(name) or _Samples() for name in peers}
        self._reports = {name: report for name, report in self._reports.items() if name in self._links}
        self.lost_heartbeats = {name: n for name, n in self.lost_heartbeats.items() if name in self._links}

    # ---- samples -------------------------------------------------------------------------------------------

    def on_disk_writes(self, count: int, total: Seconds) -> None:
        """Record that `count` writes have completed, which took `total` together."""
        self._disk.add(total, count)

    def on_timer(self, late: Seconds, processor_share: float) -> None:
        """Record how late a timer was, and which share of a processor the event loop had meanwhile."""
        self._lag.add(late)
        self._lag_by_duration.add_by_duration(late)
        self._pauses.add(late * max(0.0, 1 - processor_share / BUSY_SHARE))

    def on_round_trip(self, peer: NodeName, took: Seconds) -> None:
        """Record the round trip of a heartbeat. A lost packet delays few of a busy link's many heartbeats."""
        self._links[peer].add_by_duration(took)

    def on_heartbeat_lost(self, peer: NodeName) -> None:
        """Record that a heartbeat has got no response. A peer that has never responded may be starting."""
        if peer in self._reports:
            self.lost_heartbeats[peer] = self.lost_heartbeats.get(peer, 0) + 1

    def on_report(self, peer: NodeName, report: DelayReport, now: Seconds) -> None:
        """Record a peer's report."""
        self._reports[peer] = (report, now)

    # ---- queries -------------------------------------------------------------------------------------------

    def report_of(self, node: NodeName) -> DelayReport:
        """Return the latest report of this node or of a peer. It is empty if the peer has sent none."""
        if node == self._me:
            return self.report
        return self._reports[node][0] if node in self._reports else DelayReport()

    def delays_of(self, node: NodeName) -> tuple[Seconds, Seconds]:
        """Return the recent lag of a node's event loop, and the network's part of a round trip to it.

        For this node, the round trip is that to a majority.
        """
        network = self._majority_delay if node == self._me else self.network_delays.get(node, 0.0)
        return delay_in(self.report_of(node), Cause.EVENT_LOOP), network

    @property
    def wants_round_trips(self) -> bool:
        """True if the links look slow. Regular heartbeats are too rare to prove that they lose packets."""
        evidence = self._evidence[Cause.NETWORK]
        return evidence.score > 0 and not evidence.is_proven

    def is_due(self, now: Seconds) -> bool:
        """Return True if `evaluate` should be called."""
        return self._evaluated_at is None or now >= self._evaluated_at + INTERVAL

    # ---- the verdict ---------------------------------------------------------------------------------------

    def evaluate(self, now: Seconds, voters: Sequence[Sequence[NodeName]], disk_wait: Seconds) -> None:
        """End an interval, and update the verdict and the report.

        Args:
            now: The current time.
            voters: The voters of each shard in which this node votes.
            disk_wait: The age of the disk write in progress, or 0.
        """
        # One pause of this process is only one observation, however long it was.
        elapsed = 0.0 if self._evaluated_at is None else min(now - self._evaluated_at, 4 * INTERVAL)
        self._evaluated_at = now
        others = [[name for name in names if name != self._me] for names in voters]
        lag = self._lag_by_duration.end_interval(now) or Delay()
        disk = self._disk.end_interval(now, disk_wait) or Delay()
        links = {name: delay for name, samples in self._links.items() if (delay := samples.end_interval(now))}
        own_links = {name: delay.without(self._lag_of(name)) for name, delay in links.items()}
        self.round_trips = {name: delay.mean for name, delay in links.items()}
        self.network_delays = {name: delay.without(lag).mean for name, delay in own_links.items()}
        measured = {Cause.EVENT_LOOP: lag, Cause.DISK: disk, Cause.NETWORK: _to_majority(links, others)}
        unexplained = {
            Cause.EVENT_LOOP: self._pauses.end_interval(now) or Delay(),
            Cause.DISK: disk.without(self._lag.end_interval(now) or Delay()),
            Cause.NETWORK: _to_majority(own_links, others).without(lag),
        }
        self._majority_delay = unexplained[Cause.NETWORK].mean
        reports = {name: report for name, (report, at) in self._reports.items() if now - at <= REPORT_AGE_MAX}
        for cause, delay in measured.items():
            threshold = self._thresholds[cause] or inf
            peers, shards = _writing(reports, others) if cause is Cause.DISK else (reports, others)
            usual = _usual({name: delay_in(report, cause) for name, report in peers.items()}, shards)
            usual_rest = _usual(
                {name: _unexplained_in(report, cause) for name, report in peers.items()}, shards
            )
            rest = unexplained[cause]
            excess = min(delay.mean - OUTLIER_FACTOR * usual, rest.mean - OUTLIER_FACTOR * usual_rest)
            latest_excess = min(
                delay.latest - OUTLIER_FACTOR * usual, rest.latest - OUTLIER_FACTOR * usual_rest
            )
            is_outlier = excess > threshold
            is_severe = latest_excess > SEVERE_FACTOR * threshold
            evidence = self._evidence[cause]
            evidence.update(is_outlier, is_severe, now, elapsed)
            if is_outlier or is_severe:
                evidence.description = (
                    f"{_DESCRIPTIONS[cause]} {max(delay) * 1000:,.0f} ms, "
                    f"compared with {usual * 1000:,.0f} ms on its peers"
                )
        self._decide(now)
        self.report = DelayReport(
            disk_us=int(max(disk) * 1e6),
            event_loop_us=int(max(lag) * 1e6),
            network_us=int(max(measured[Cause.NETWORK]) * 1e6),
            degraded="" if self.cause is None else self._evidence[self.cause].description,
            recently_degraded=self.cause is None and now < self._degraded_at + self._hold,
        )

    def _lag_of(self, peer: NodeName) -> Delay:
        lag = delay_in(self.report_of(peer), Cause.EVENT_LOOP)
        return Delay(lag, lag)

    def _decide(self, now: Seconds) -> None:
        was_degraded = self.cause is not None
        self.cause = next((cause for cause, evidence in self._evidence.items() if evidence.is_proven), None)
        if self.cause is None:
            return
        if not was_degraded:
            is_relapse = now < self._degraded_at + self._hold + HOLD_MAX
            self._hold = min(HOLD_MAX, 2 * self._hold) if is_relapse else HOLD_MIN
        self._degraded_at = now


def _writing(
    reports: Mapping[NodeName, DelayReport], others: Sequence[Sequence[NodeName]]
) -> tuple[Mapping[NodeName, DelayReport], Sequence[Sequence[NodeName]]]:
    """Return the peers that have written lately, and the shards in which they are a majority.

    An idle disk reports no delay, however slow it is. If no shard remains, nothing is left out, so that a
    write that hangs still counts after the peers have become idle.
    """
    writing = {name: report for name, report in reports.items() if report.disk_us}
    shards = [names for names in others if sum(name in writing for name in names) >= majority(len(names) + 1)]
    return (writing, shards) if shards else (reports, others)


def _usual(reported: Mapping[NodeName, Seconds], others: Sequence[Sequence[NodeName]]) -> Seconds:
    """Return the delay that most shards would have without this node, or infinity if they need it."""
    by_shard = []
    for names in others:
        delays = sorted(reported[name] for name in names if name in reported)
        needed = majority(len(names) + 1)
        by_shard.append(delays[needed - 1] if needed <= len(delays) else inf)
    return sorted(by_shard)[len(by_shard) // 2] if by_shard else inf


def _unexplained_in(report: DelayReport, cause: Cause) -> Seconds:
    return max(0.0, delay_in(report, cause) - LAG_FACTOR * delay_in(report, Cause.EVENT_LOOP))


def _to_majority(links: Mapping[NodeName, Delay], others: Sequence[Sequence[NodeName]]) -> Delay:
    """Return the round trip to a majority in the shard in which it is shortest."""
    by_shard = []
    for names in others:
        measured = [links[name] for name in names if name in links]
        needed = majority(len(names) + 1) - 1
        if 0 < needed <= len(measured):
            means = sorted(delay.mean for delay in measured)
            latest = sorted(delay.latest for delay in measured)
            by_shard.append(Delay(means[needed - 1], latest[needed - 1]))
    return min(by_shard, default=Delay())


def delay_in(report: DelayReport, cause: Cause) -> Seconds:
    """Return one delay of a report."""
    microseconds: int = getattr(report, f"{cause}_us")
    return microseconds / 1e6
