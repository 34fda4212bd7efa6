"""Names the causes of slowness in the measurements of one interval. This module does no I/O.

Unlike `protocol.failure_detection.degradation`, it compares delays with fixed thresholds, so it also finds
nodes that are equally slow. It changes no decision of the node.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from kvapi.v1 import observability_pb2 as pb
from kvcommon.histogram import Histogram, lower_bound
from kvcommon.history import SEVERE
from kvnode.config.settings import Health
from kvnode.errors import Overloaded
from kvnode.protocol.failure_detection.degradation import LAG_FACTOR
from kvnode.types import NodeName, Seconds

STALLED_SHARE: Final = 0.2
"""Slow WAL writes that take this share of an interval are an episode, however fast the others were."""
THROTTLED_SHARE: Final = 0.1
"""The share of the time from which a CPU quota counts as exhausted."""
BUSY_SHARE: Final = 0.7
"""An event loop is late because of its own work if the process has had this share of a CPU."""
LOADED_SHARE: Final = 0.4
LOADED_WORK_PER_S: Final = 15_000
"""A load is heavy from this share of a CPU and this work, which is that of about 200 small requests."""
CONTENTION_PER_S: Final = 2.0
FAILURES_PER_S: Final = 1.0
LEADERLESS_SECONDS: Final = 2
OWN_CAUSES: Final = (
    pb.EPISODE_CAUSE_DISK,
    pb.EPISODE_CAUSE_EVENT_LOOP,
    pb.EPISODE_CAUSE_CPU_QUOTA,
    pb.EPISODE_CAUSE_NETWORK,
    pb.EPISODE_CAUSE_UNAPPLIED,
)
"""The causes that concern a node's health."""
CLIENT_CAUSES: Final = (pb.EPISODE_CAUSE_LOAD, pb.EPISODE_CAUSE_CONTENTION)
"""The causes whose subjects are clients and keys (invariant 27)."""


@dataclass(kw_only=True)
class Measurements:
    """The measurements of a node in one interval. Histograms are in microseconds."""

    seconds: Seconds
    wal_writes: Histogram = field(default_factory=Histogram)
    disk_wait: Seconds = 0.0
    """The age of the WAL write that is still in progress."""
    loop_lag: Histogram = field(default_factory=Histogram)
    reported_lag: Histogram = field(default_factory=Histogram)
    """The lag in each second's `DelayReport`, in which long delays weigh more."""
    cpu_share: float = 0.0
    throttled_share: float = 0.0
    network_delays: Mapping[NodeName, Histogram] = field(default_factory=dict)
    unapplied: int = 0
    """The entries that were committed at the start of the interval, and are still not applied."""
    degraded: str = ""
    operations: int = 0
    """The operations that have ended, including the rejected ones."""
    failures: Mapping[str, int] = field(default_factory=dict)
    """The number of failed operations by reason."""
    lost_heartbeats: Mapping[NodeName, int] = field(default_factory=dict)
    leaderless_seconds: int = 0
    """The number of seconds at whose end a replica knew no leader."""
    was_full: bool = False
    queued: Seconds = 0.0
    """The sum of the times for which requests have waited for their turns."""
    busiest_flow: tuple[str, int, int] = ("", 0, 0)
    hottest_key: tuple[str, int, int] = ("", 0, 0)
    """These two are results of `Tally.take`."""

    @property
    def lag(self) -> Seconds:
        """The lag of the event loop. A periodic timer alone can fall into step with a CPU quota's period."""
        return max(self.loop_lag.average_us, self.reported_lag.percentile(50)) / 1e6


def episodes_of(measured: Measurements, settings: Health) -> Iterator[pb.Episode]:
    """Yield an episode without times for each cause."""
    if measured.degraded:
        yield pb.Episode(cause=pb.EPISODE_CAUSE_DEGRADED, description=measured.degraded, severity=1)
    if settings.slow_disk_ms:
        yield from _disk(measured, settings.slow_disk_ms / 1000)
    if settings.slow_event_loop_ms:
        yield from _cpu(measured, settings.slow_event_loop_ms / 1000)
    for peer, delays in measured.network_delays.items():
        delay = delays.percentile(50) / 1e6
        if 0 < settings.slow_network_ms <= delay * 1000:
            yield pb.Episode(
                cause=pb.EPISODE_CAUSE_NETWORK,
                description=f"a slow network link to {peer} ({_ms(delay)} per round trip)",
                subject=peer,
                severity=delay * 1000 / settings.slow_network_ms,
            )
    if measured.unapplied:
        description = f"unapplied entries ({measured.unapplied:,} committed for {measured.seconds:.0f} s)"
        yield pb.Episode(cause=pb.EPISODE_CAUSE_UNAPPLIED, description=description, severity=SEVERE)
    yield from _outages(measured)
    yield from _load(measured)
    key, count, _ = measured.hottest_key
    if (per_s := count / measured.seconds) >= CONTENTION_PER_S:
        yield pb.Episode(
            cause=pb.EPISODE_CAUSE_CONTENTION,
            description=f"a contended key ({per_s:,.0f} waits or failed attempts a second)",
            subject=key,
            severity=per_s / CONTENTION_PER_S,
        )


def _disk(measured: Measurements, threshold: Seconds) -> Iterator[pb.Episode]:
    # A thread that gets no CPU time also sees slow writes.
    explained = LAG_FACTOR * measured.lag
    writes = measured.wal_writes
    median = writes.percentile(50) / 1e6
    counts = {lower_bound(bucket) / 1e6: count for bucket, count in writes.counts.items()}
    stalled = sum(duration * count for duration, count in counts.items() if duration >= threshold + explained)
    stalled += measured.disk_wait - measured.loop_lag.max_us / 1e6
    if median - explained >= threshold:
        description = f"a slow disk ({_ms(median)} per write)"
        severity = (median - explained) / threshold
    elif (severity := stalled / (STALLED_SHARE * measured.seconds)) >= 1:
        description = f"a stalling disk (up to {_ms(max(writes.max_us / 1e6, measured.disk_wait))} per write)"
    else:
        return
    yield pb.Episode(cause=pb.EPISODE_CAUSE_DISK, description=description, severity=severity)


def _cpu(measured: Measurements, threshold: Seconds) -> Iterator[pb.Episode]:
    lag = measured.lag
    late = f"timers late by {_ms(lag)} and at most {_ms(max(lag, measured.loop_lag.max_us / 1e6))}"
    if measured.throttled_share >= THROTTLED_SHARE:
        throttled = f"throttled for {_percent(measured.throttled_share)} of the time"
        yield pb.Episode(
            cause=pb.EPISODE_CAUSE_CPU_QUOTA,
            description=f"an exhausted CPU quota ({throttled}, {late})",
            severity=max(measured.throttled_share / THROTTLED_SHARE, lag / threshold),
        )
    elif lag >= threshold:
        what = "a busy event loop" if measured.cpu_share >= BUSY_SHARE else "pauses or too little CPU time"
        description = f"{what} ({late}, {_percent(measured.cpu_share)} of a CPU used)"
        yield pb.Episode(cause=pb.EPISODE_CAUSE_EVENT_LOOP, description=description, severity=lag / threshold)


def _outages(measured: Measurements) -> Iterator[pb.Episode]:
    if measured.was_full:
        yield pb.Episode(cause=pb.EPISODE_CAUSE_SPACE, description="a full store or disk", severity=1)
    # A paused node sees its own heartbeats time out.
    for peer, count in measured.lost_heartbeats.items() if measured.loop_lag.max_us < 1e6 else ():
        description = f"no response to heartbeats from {peer} (a partition, lost packets or a stopped node)"
        yield pb.Episode(
            cause=pb.EPISODE_CAUSE_LOST_HEARTBEATS, description=description, subject=peer, severity=count
        )
    if measured.leaderless_seconds >= LEADERLESS_SECONDS:
        description = "a shard without a known leader"
        yield pb.Episode(cause=pb.EPISODE_CAUSE_NO_LEADER, description=description, severity=1)
    for reason, count in measured.failures.items():
        if (per_s := count / measured.seconds) >= FAILURES_PER_S:
            description = f"failed requests ({per_s:,.0f} a second with {reason})"
            yield pb.Episode(
                cause=pb.EPISODE_CAUSE_FAILURES, description=description, subject=reason, severity=per_s
            )


def _load(measured: Measurements) -> Iterator[pb.Episode]:
    flow, work, total = measured.busiest_flow
    is_busy = measured.cpu_share >= LOADED_SHARE and total >= LOADED_WORK_PER_S * measured.seconds
    rejected = measured.failures.get(Overloaded.reason, 0)
    waiting = measured.queued / measured.seconds
    if not (is_busy or waiting >= 1 or rejected >= measured.seconds):
        return
    facts = [
        f"{measured.operations / measured.seconds:,.0f} operations a second",
        f"{_percent(measured.cpu_share)} of a CPU used",
    ]
    if waiting >= 1:
        facts.append(f"{waiting:,.0f} waiting for their turn")
    if rejected:
        facts.append(f"{rejected:,} rejected")
    is_dominant = 2 * work > total
    if is_dominant:
        facts.append(f"{_percent(work / total)} of the work from one client")
    yield pb.Episode(
        cause=pb.EPISODE_CAUSE_LOAD,
        description=f"a heavy load ({', '.join(facts)})",
        subject=flow if is_dominant else "",
        severity=max(1.0, total / measured.seconds / LOADED_WORK_PER_S),
    )


def _ms(duration: Seconds) -> str:
    return f"{duration * 1000:,.0f} ms"


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"
