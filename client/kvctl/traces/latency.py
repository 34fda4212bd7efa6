"""Computes latency statistics by operation, consistency and stage, from node histograms or from traces."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvcommon.histogram import Histogram, SeriesKey, Summary, merged, series_from_pb, summarize
from kvctl.cli.errors import CliError

if TYPE_CHECKING:
    from kvapi.v1 import observability_pb2
    from kvctl.history import ClusterHistory
    from kvctl.remote.admin import Admin
    from kvctl.traces.store import TraceStore

CONSISTENCIES = ("", "eventual", "strong", "session", "bounded")
"""Consistency names, indexed by the value of `kvapi.v1.Consistency`."""
OPERATIONS = (
    "get",
    "put",
    "delete",
    "deleteprefix",
    "range",
    "txn",
    "batch",
    "increment",
    "watch",
    "operation",
    "grant",
    "renew",
    "revoke",
    "leases",
)
"""The client operations, as named in the nodes' metrics and spans."""
ETCD_OPERATIONS = ("etcd_range", "etcd_put", "etcd_deleterange", "etcd_txn")
"""The reads and writes of etcd's API. Its other methods are named in the same way."""
STAGES = (
    "client",
    "client.discover",
    "client.queue",
    "client.call",
    "client.resume",
    "client.backoff",
    "",
    "admission",
    "queue",
    "leader_wait",
    "lock_wait",
    "forward",
    "read_index",
    "session_wait",
    "disk_read",
    "response_wait",
    "write_queue",
    "write_throttle",
    "wal_queue",
    "wal_write",
    "quorum",
    "apply",
    "ack_wait",
    "prepare",
    "decide",
    "shard_reads",
    "backoff",
    "batch_ops",
    "reply",
)
"""The stages in display order. "client" is the total in the client, and "" is the total on the node."""


@dataclass(frozen=True, slots=True)
class Row:
    """The latency statistics of one stage, in microseconds."""

    operation: str
    consistency: str
    stage: str
    summary: Summary


@dataclass(frozen=True, slots=True)
class NodeLatency:
    """The latency histograms of one node."""

    incarnation: int
    at_ms: int
    since_ms: int
    series: Mapping[SeriesKey, Histogram]

    @classmethod
    def of(cls, answer: observability_pb2.LatencyResponse) -> NodeLatency:
        return cls(answer.incarnation, answer.at_ms, answer.since_ms, series_from_pb(answer))

    def since(self, earlier: NodeLatency | None) -> NodeLatency:
        """Return the counts added after `earlier`, or all counts if it is None or the node has restarted."""
        if earlier is None or earlier.incarnation != self.incarnation:
            return self
        empty = Histogram()
        series = {
            key: histogram.since(earlier.series.get(key, empty)) for key, histogram in self.series.items()
        }
        return NodeLatency(self.incarnation, self.at_ms, earlier.at_ms, series)


@dataclass(slots=True)
class Snapshot:
    """The latency histograms of all nodes at one moment."""

    nodes: dict[str, NodeLatency] = field(default_factory=dict)
    unreachable: dict[str, str] = field(default_factory=dict)
    """The error message of each node that did not respond."""
    is_of_period: bool = False
    """True if the histograms come from the histories, and not from the nodes' counts since their starts."""

    @classmethod
    def of_history(cls, history: ClusterHistory) -> Snapshot:
        """Return the sums of a history that was read with its series. It has no incarnations."""
        nodes = {
            name: NodeLatency(0, total.to_ms, total.from_ms, series_from_pb(total))
            for name, total in history.totals.items()
        }
        return cls(nodes, dict(history.unreachable), is_of_period=True)

    def since(self, earlier: Snapshot) -> Snapshot:
        """Return the counts added after `earlier`."""
        nodes = {name: node.since(earlier.nodes.get(name)) for name, node in self.nodes.items()}
        return Snapshot(nodes, self.unreachable)

    def histograms(self) -> dict[tuple[str, str, str], Histogram]:
        """Return the histograms by operation, consistency name and stage, merged over all nodes."""
        series = defaultdict(list)
        for node in self.nodes.values():
            for (operation, number, stage), histogram in node.series.items():
                consistency = CONSISTENCIES[number] if number < len(CONSISTENCIES) else str(number)
                series[operation, consistency, stage].append(histogram)
        return {key: merged(histograms) for key, histograms in series.items()}

    def rows(self) -> list[Row]:
        """Return the statistics of each non-empty series, merged over all nodes."""
        series = self.histograms().items()
        return ordered(Row(*key, summarize(histogram)) for key, histogram in series if histogram.count)


def ordered(rows: Iterable[Row]) -> list[Row]:
    """Sort rows by operation, consistency and the order of `STAGES`."""
    positions = {stage: position for position, stage in enumerate(STAGES)}
    return sorted(
        rows,
        key=lambda row: (row.operation, row.consistency, positions.get(row.stage, len(STAGES)), row.stage),
    )


def read_latency(admin: Admin) -> Snapshot:
    """Fetch the histograms of all nodes. Raises CliError if no node responds."""
    from kvapi.v1 import observability_pb2

    request = observability_pb2.LatencyRequest()
    answers = admin.every(lambda stub, timeout_s: stub.Latency.future(request, timeout=timeout_s))
    snapshot = Snapshot()
    for member, answer in answers.items():
        if isinstance(answer, CliError):
            snapshot.unreachable[member.name] = answer.message
        else:
            snapshot.nodes[member.name] = NodeLatency.of(answer)
    return snapshot


def latency_of_traces(store: TraceStore, sampled_by: str = "") -> list[Row]:
    """Compute exact statistics from spans. The stages of an operation are its child spans.

    If `sampled_by` is given, only the requests that were traced for that reason count.
    """
    chosen = "where sampled_by = ?" if sampled_by else ""
    found = store.query(
        f"""with operations as (
          from spans semi join (from requests {chosen}) using (trace_id)
          where operation <> '' and stage = ''
        ), times as (
          select operation, consistency, if(kind = 'client', 'client', '') as stage, duration_ns / 1000 as us
          from operations
          union all
          select o.operation, o.consistency, s.stage, s.duration_ns / 1000
          from spans s join operations o on s.trace_id = o.trace_id and s.parent_id = o.span_id
          where s.stage <> ''
        )
        select operation, consistency, stage, count(*) as count, avg(us) as average, min(us) as min,
          max(us) as max, quantile_disc(us, 0.5) as p50, quantile_disc(us, 0.95) as p95,
          quantile_disc(us, 0.99) as p99, quantile_disc(us, 0.999) as p999
        from times group by all""",
        [sampled_by] if sampled_by else [],
    )
    figures = ("count", "average", "min", "max", "p50", "p95", "p99", "p999")
    return ordered(
        Row(row["operation"], row["consistency"], row["stage"], Summary(*(row[figure] for figure in figures)))
        for row in found
    )
