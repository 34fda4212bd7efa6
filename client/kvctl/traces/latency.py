"""How long requests take, by operation, consistency and stage: from nodes' histograms, or from files of traces.

Owns the merging over nodes, and intervals: what came between two answers of a node, which starts anew when the node has.
Knows no terminal.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvcommon.histogram import Histogram, SeriesKey, Summary, merged, series_from_pb, summarize
from kvctl.cli.errors import CliError

if TYPE_CHECKING:
    from kvapi.v1 import observability_pb2
    from kvctl.remote.admin import Admin
    from kvctl.traces.store import TraceStore

CONSISTENCIES = ("", "eventual", "strong", "session", "bounded")
"""By the number of `kvapi.v1.Consistency`."""
OPERATIONS = ("get", "put", "delete", "range", "txn", "batch", "operation")
"""What clients ask for, as nodes name it."""
STAGES = (
    *("client", "client.discover", "client.queue", "client.call", "client.resume", "client.backoff"),
    *(
        "",
        "admission",
        "leader_wait",
        "lock_wait",
        "forward",
        "read_index",
        "session_wait",
        "wal_queue",
        "wal_write",
        "quorum",
    ),
    *("apply", "acks", "prepare", "decide", "collect", "backoff", "operations", "reply"),
)
"""In the order in which a request passes them; "client" is the whole of it in the client, "" on the node."""


@dataclass(frozen=True, slots=True)
class Row:
    """The figures of one stage, microseconds."""

    operation: str
    consistency: str
    stage: str
    summary: Summary


@dataclass(frozen=True, slots=True)
class NodeLatency:
    """One node's answer."""

    incarnation: int
    at_ms: int
    since_ms: int
    series: Mapping[SeriesKey, Histogram]

    @classmethod
    def of(cls, answer: observability_pb2.LatencyResponse) -> NodeLatency:
        """As it came."""
        return cls(answer.incarnation, answer.at_ms, answer.since_ms, series_from_pb(answer))

    def since(self, earlier: NodeLatency | None) -> NodeLatency:
        """What was counted after `earlier`; all of it if the node started anew since then, or was silent then."""
        if earlier is None or earlier.incarnation != self.incarnation:
            return self
        none = Histogram()
        series = {
            key: histogram.since(earlier.series.get(key, none)) for key, histogram in self.series.items()
        }
        return NodeLatency(self.incarnation, self.at_ms, earlier.at_ms, series)


@dataclass(slots=True)
class Snapshot:
    """All nodes' answers at one moment."""

    nodes: dict[str, NodeLatency] = field(default_factory=dict)
    silent: dict[str, str] = field(default_factory=dict)
    """Nodes that did not answer, and why."""

    def since(self, earlier: Snapshot) -> Snapshot:
        """What was counted after `earlier`."""
        nodes = {name: node.since(earlier.nodes.get(name)) for name, node in self.nodes.items()}
        return Snapshot(nodes, self.silent)

    def rows(self) -> list[Row]:
        """Merged over nodes."""
        keys = {key for node in self.nodes.values() for key in node.series}
        return ordered(
            Row(
                key[0], CONSISTENCIES[key[1]] if key[1] < len(CONSISTENCIES) else str(key[1]), key[2], summary
            )
            for key in keys
            if (
                summary := summarize(
                    merged(node.series[key] for node in self.nodes.values() if key in node.series)
                )
            ).count
        )


def ordered(rows: Iterable[Row]) -> list[Row]:
    """By operation and consistency, stages in their order."""
    places = {stage: place for place, stage in enumerate(STAGES)}
    return sorted(
        rows, key=lambda row: (row.operation, row.consistency, places.get(row.stage, len(STAGES)), row.stage)
    )


def read_latency(admin: Admin) -> Snapshot:
    """What all nodes of the cluster counted. Raises Failure when no node answers."""
    from kvapi.v1 import observability_pb2

    request = observability_pb2.LatencyRequest()
    answers = admin.every(lambda stub, timeout_s: stub.Latency.future(request, timeout=timeout_s))
    snapshot = Snapshot()
    for member, answer in answers.items():
        if isinstance(answer, CliError):
            snapshot.silent[member.name] = answer.message
        else:
            snapshot.nodes[member.name] = NodeLatency.of(answer)
    return snapshot


def latency_of_traces(store: TraceStore, kept: str = "") -> list[Row]:
    """The same from spans, exact; stages of an operation are its children. `kept`: only of requests kept because of that."""
    chosen = "where kept = ?" if kept else ""
    found = store.query(
        f"""with operations as (
          from spans semi join (from requests {chosen}) using (trace_id)
          where operation <> '' and stage = ''
        ), times as (
          select operation, consistency, if(kind = 'client', 'client', '') as stage, duration_ns / 1000 as us from operations
          union all
          select o.operation, o.consistency, s.stage, s.duration_ns / 1000
          from spans s join operations o on s.trace_id = o.trace_id and s.parent_id = o.span_id where s.stage <> ''
        )
        select operation, consistency, stage, count(*) as count, avg(us) as average, min(us) as min, max(us) as max,
          quantile_disc(us, 0.5) as p50, quantile_disc(us, 0.95) as p95, quantile_disc(us, 0.99) as p99,
          quantile_disc(us, 0.999) as p999
        from times group by all""",
        [kept] if kept else [],
    )
    figures = ("count", "average", "min", "max", "p50", "p95", "p99", "p999")
    return ordered(
        Row(row["operation"], row["consistency"], row["stage"], Summary(*(row[figure] for figure in figures)))
        for row in found
    )
