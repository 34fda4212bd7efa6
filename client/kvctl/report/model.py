"""Data classes for the report's content. `gather` fills them, and `kvctl.console` renders them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvapi.v1 import cluster_pb2
from kvcommon.histogram import Histogram
from kvctl.availability.model import Availability, SuccessRate
from kvctl.health import Examination
from kvctl.history import ClusterHistory
from kvctl.traces.critical_path import Part
from kvctl.traces.explain import Explanation
from kvctl.traces.latency import Row as StageRow
from kvctl.traces.request import Request
from kvctl.traces.waterfall import Row


class Kind(NamedTuple):
    """A kind of request: those with the same operation, consistency and point of measurement."""

    operation: str
    """An operation such as "put", or a sub-request such as "txn/prepare"."""
    consistency: str
    """The consistency, such as "strong", or empty if the operation has none."""
    by_client: bool = False
    """True if measured by the client, which includes its queue and the network."""

    @property
    def label(self) -> str:
        """A label such as "put strong"."""
        return " ".join(
            filter(None, (self.operation, self.consistency, "in the client" if self.by_client else ""))
        )

    @property
    def is_subrequest(self) -> bool:
        """True for a sub-request of another request."""
        return "/" in self.operation


@dataclass(frozen=True, slots=True)
class Latency:
    """The latency distributions of all kinds of requests."""

    since_ms: int | None
    """The start of the counted period, or None if the figures come from traces, as client figures do."""
    distributions: Mapping[Kind, Histogram]
    """The total durations, in microseconds."""
    stages: Mapping[Kind, Sequence[StageRow]]
    """The durations of the individual stages, in microseconds."""
    is_of_period: bool = False
    """True if the figures come from the nodes' histories."""


@dataclass(frozen=True, slots=True)
class LatencyBucket:
    """The stage times of the requests of one kind that started within one interval."""

    start_ms: int
    requests: int
    means_ns: Mapping[str, float]
    """The mean time on the critical path, by stage. The values add up to the mean duration."""


@dataclass(frozen=True, slots=True)
class OverTime:
    """The stage times of one kind of request over time."""

    step_ms: int
    from_ms: int
    to_ms: int
    intervals: Sequence[LatencyBucket]
    """The intervals that contain requests, in chronological order."""
    sampled_by: Mapping[str, int]
    """The number of traced requests by reason: sampled, slow, failed or superseded."""

    def stage_shares(self) -> dict[str, float]:
        """Return each stage's fraction of the total time of the traced requests, largest first."""
        sums: dict[str, float] = defaultdict(float)
        for interval in self.intervals:
            for stage, mean_ns in interval.means_ns.items():
                sums[stage] += mean_ns * interval.requests
        total = sum(sums.values()) or 1
        return {stage: sums[stage] / total for stage in sorted(sums, key=lambda stage: (-sums[stage], stage))}


@dataclass(frozen=True, slots=True)
class SlowRequest:
    """One of the slowest requests, with its explanation and waterfall."""

    request: Request
    explanation: Explanation
    parts: Mapping[Part, int]
    """The time on the critical path by part, in nanoseconds."""
    rows: Sequence[Row]
    omitted_rows: int
    """The number of waterfall rows that were omitted as least relevant."""


@dataclass(frozen=True, slots=True)
class Event:
    """A background event, such as an election, a snapshot or a disk stall."""

    at_ms: int
    duration_ns: int
    name: str
    node: str
    shard: int | None
    cause: str


@dataclass(slots=True)
class Sources:
    """The report's data sources, and the data that could not be obtained."""

    made_at_ms: int
    files: Sequence[str] = ()
    queried: Sequence[str] = ()
    """The addresses that were queried, or empty if the cluster was not queried."""
    unreachable: dict[str, str] = field(default_factory=dict)
    """The error message of each node that failed to respond to at least one query."""
    denied: dict[str, str] = field(default_factory=dict)
    """The parts of the report that the user may not see, with the node's message."""
    spans: int = 0
    requests: int = 0
    """The number of traced requests."""
    corrupt_lines: int = 0


@dataclass(frozen=True, slots=True)
class Report:
    """The content of a report. Fields are None or empty where the data is not available."""

    sources: Sources
    cluster_id: str = ""
    members: Sequence[str] = ()
    """The names of the cluster's members, or of the nodes in the traces."""
    examination: Examination | None = None
    placement: cluster_pb2.NodesResponse | None = None
    window: tuple[int, int] | None = None
    """The first and last time covered by the data, in Unix milliseconds."""
    latency: Latency | None = None
    over_time: Mapping[Kind, OverTime] = field(default_factory=dict)
    slowest: Sequence[SlowRequest] = ()
    """The slowest requests overall, followed by the slowest of each kind."""
    slowest_of_all: int = 0
    """The number of leading entries of `slowest` that are the slowest overall."""
    events: Sequence[Event] = ()
    availability: Availability | None = None
    history: ClusterHistory | None = None
    outcomes: Sequence[SuccessRate] = ()
    """The success rates of all requests, from the nodes' counters."""
    outcomes_of_clients: Sequence[SuccessRate] = ()
    """The success rates from the clients' traces."""
    outcomes_of_traces: Sequence[SuccessRate] = ()
    """The success rates from the nodes' traces."""

    @property
    def lost_counts(self) -> tuple[str, ...]:
        """The nodes that are known to have lost their request counts in a restart."""
        return self.availability.lost_counts if self.availability is not None else ()
