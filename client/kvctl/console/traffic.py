"""Turns the nodes' counters into the recent request rate, error rate and latency."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvapi.v1 import cluster_pb2
from kvcommon.histogram import merged
from kvctl.availability.fetch import AvailabilityRecords, collect
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability
from kvctl.availability.outcomes import BATCH, client_operations, node_success_rates
from kvctl.remote.admin import Admin
from kvctl.traces.latency import ETCD_OPERATIONS, OPERATIONS, Snapshot, read_latency

HISTORY_S = 600
GAP_S_MIN = 15
"""Two samples that are further apart are not joined, because the console was idle between them."""
TIMED = frozenset((*OPERATIONS, *ETCD_OPERATIONS)) - {"watch", BATCH}
"""The operations whose duration is a latency. A watch lasts until the client ends it."""


class Point(NamedTuple):
    """The cluster's traffic between two samples. A figure is None if it is unknown."""

    at_s: float
    requests_per_s: float | None = None
    unanswered_per_s: float | None = None
    p50_ms: float | None = None
    p99_ms: float | None = None


@dataclass(frozen=True, slots=True)
class Traffic:
    """One sample of the nodes' counters and records, with the points up to it."""

    at_s: float
    records: AvailabilityRecords
    latency: Snapshot
    points: Sequence[Point] = ()
    _merged: dict[int | None, Availability] = field(default_factory=dict)

    def availability(self, length_s: int | None) -> Availability:
        """Return the availability in the last `length_s` seconds, or for all time on record."""
        if length_s not in self._merged:
            records = self.records
            whole = self.availability(None) if length_s else None
            if whole and length_s and whole.window.ms <= length_s * 1000:
                return whole
            window = (whole.window.to_ms - length_s * 1000 if whole and length_s else None, None)
            self._merged[length_s] = availability(records.answers, records.missing, records.replicas, window)
        return self._merged[length_s]


class TrafficMeter:
    """Samples the cluster, and remembers the points of the last `HISTORY_S` seconds."""

    def __init__(self) -> None:
        self._points: deque[Point] = deque()
        self._previous: Traffic | None = None

    def sample(self, admin: Admin) -> Traffic:
        """Query all nodes. Raise `CliError` if none responds."""
        records = collect(admin)
        admin.restart_timeout()
        current = Traffic(time.time(), records, read_latency(admin))
        if self._previous is not None:
            self._points.append(point_between(self._previous, current))
        while self._points and self._points[0].at_s < current.at_s - HISTORY_S:
            self._points.popleft()
        self._previous = current
        return Traffic(current.at_s, records, current.latency, tuple(self._points))


def point_between(before: Traffic, after: Traffic) -> Point:
    """Return the traffic between two samples, of the nodes that are in both and have not restarted."""
    earlier = {answer.node: answer for answer in before.records.answers}
    # `started_ms` is derived from the uptime and varies a little, so it cannot identify a process.
    pairs = [
        (first, last)
        for last in after.records.answers
        if (first := earlier.get(last.node)) and last.started_ms <= first.at_ms < last.at_ms
    ]
    if not pairs or after.at_s - before.at_s > GAP_S_MIN:
        return Point(after.at_s)
    requests_per_s = 0.0
    unanswered_per_s = 0.0
    for first, last in pairs:
        seconds = (last.at_ms - first.at_ms) / 1000
        answered, unanswered = (new - old for new, old in zip(_counts(last), _counts(first), strict=True))
        requests_per_s += (answered + unanswered) / seconds
        unanswered_per_s += unanswered / seconds
    # A node that missed the earlier sample would contribute everything since its start.
    in_both = {name: node for name, node in after.latency.nodes.items() if name in before.latency.nodes}
    histogram = merged(
        histogram
        for name, node in in_both.items()
        for (operation, _, stage), histogram in node.since(before.latency.nodes[name]).series.items()
        if operation in TIMED and not stage
    )
    p50_ms, p99_ms = (
        histogram.percentile(percent) / 1000 if histogram.count else None for percent in (50, 99)
    )
    return Point(after.at_s, requests_per_s, unanswered_per_s, p50_ms, p99_ms)


def _counts(answer: cluster_pb2.AvailabilityResponse) -> tuple[int, int]:
    rates = client_operations(node_success_rates([answer]))
    return sum(rate.answered for rate in rates), sum(rate.unanswered for rate in rates)
