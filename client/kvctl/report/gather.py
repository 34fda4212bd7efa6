"""Builds the report's data model from traces and cluster responses.

This module selects the requests, intervals and waterfall rows to show. The figures are the same as those of
`kvctl latency`, `kvctl trace` and `kvctl availability`.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from kvcommon.histogram import Histogram
from kvctl.availability.clients import client_success_rates
from kvctl.availability.model import Availability, SuccessRate
from kvctl.availability.outcomes import success_rates
from kvctl.report.fetch import LiveData
from kvctl.report.model import (
    Event,
    Kind,
    Latency,
    LatencyBucket,
    OverTime,
    Report,
    SlowRequest,
    Sources,
)
from kvctl.report.scales import time_step_ms
from kvctl.traces.critical_path import by_part, critical_path
from kvctl.traces.latency import Row as StageRow
from kvctl.traces.latency import Snapshot, latency_of_traces
from kvctl.traces.node import Node
from kvctl.traces.request import describe
from kvctl.traces.store import TraceStore
from kvctl.traces.tree import Trace
from kvctl.traces.waterfall import Row, rows

ADMIN_PREFIX = "cluster."
"""The prefix of administrative calls. They are not client load, and the report itself makes some."""
INTERVALS_MIN = 24
INTERVALS_MAX = 60
PER_INTERVAL = 4
"""The target number of requests per chart interval, within the limits on the number of intervals."""
_KIND = "operation, consistency, by_client"
PER_KIND = 3
"""This many of the slowest requests of each kind are always shown."""
ROWS_MAX = 250
TOTAL_ROWS_MAX = 12_000
"""The row limit for all waterfalls together, which keeps the page below 3 MB. `ROWS_MAX` limits each one."""
EVENT_NAMES = ("election", "snapshot.install", "snapshot.send", "disk_stall")
EVENTS_MAX = 200


def latency_of_nodes(snapshot: Snapshot) -> Latency | None:
    """Return the latency of all requests from the nodes' histograms, or None if there were no requests."""
    found = {
        Kind(operation, consistency): histogram
        for (operation, consistency, stage), histogram in snapshot.histograms().items()
        if not stage and not operation.startswith(ADMIN_PREFIX)
    }
    since_ms = min((node.since_ms for node in snapshot.nodes.values()), default=0)
    counted = _latency(since_ms, found, snapshot.rows())
    return counted and replace(counted, is_of_period=snapshot.is_of_period)


def latency_of_spans(store: TraceStore) -> Latency | None:
    """Return the latency of the traced requests, or None if there are none."""
    query = """select operation, consistency, kind = 'client' as by_client, list(duration_ns // 1000) as us
        from spans where operation <> '' and stage = '' group by all"""
    found: dict[Kind, Histogram] = {}
    for row in store.query(query):
        histogram = Histogram()
        found[_kind(row)] = histogram
        for us in row["us"]:
            histogram.record(us)
    return _latency(None, found, latency_of_traces(store))


def with_clients(counted: Latency, traced: Latency) -> Latency:
    """Add the client-side latency from traces to the latency that the nodes counted."""
    seen = {kind: traced.distributions[kind] for kind in traced.distributions if kind.by_client}
    together = {**counted.distributions, **seen}
    distributions = {kind: together[kind] for kind in sorted(together, key=lambda kind: kind.is_subrequest)}
    return replace(counted, distributions=distributions, stages={**traced.stages, **counted.stages})


def latency(store: TraceStore, snapshot: Snapshot) -> Latency | None:
    """Return the latency from the nodes' histograms where there are any, and from the traces otherwise."""
    counted = latency_of_nodes(snapshot)
    traced = latency_of_spans(store)
    return with_clients(counted, traced) if counted and traced else counted or traced


def _latency(
    since_ms: int | None, found: Mapping[Kind, Histogram], stage_rows: Iterable[StageRow]
) -> Latency | None:
    """Order the kinds by descending total time, with sub-requests last, and assign the stages to them."""
    ranked = sorted(found, key=lambda kind: (kind.is_subrequest, -found[kind].sum_us, kind))
    distributions = {kind: found[kind] for kind in ranked if found[kind].count}
    stages: dict[Kind, list[StageRow]] = {kind: [] for kind in distributions}
    for row in stage_rows:
        kind = Kind(row.operation, row.consistency, row.stage.startswith("client"))
        if kind in stages and row.stage not in ("", "client"):
            stages[kind].append(row)
    return Latency(since_ms, distributions, stages) if distributions else None


def over_time(store: TraceStore, where: str = "not background") -> dict[Kind, OverTime]:
    """Return the stage times of each kind over time. Kinds with fewer requests get longer intervals."""
    window = window_of_spans(store, where)
    if window is None:
        return {}
    sampled_by: dict[Kind, dict[str, int]] = defaultdict(dict)
    for row in store.query(
        f"select {_KIND}, sampled_by, count(*) as n from requests where {where} group by all"
    ):
        sampled_by[_kind(row)][row["sampled_by"]] = row["n"]
    ranked = sorted(sampled_by, key=lambda kind: (-sum(sampled_by[kind].values()), kind))
    return {kind: _over_time(store, where, kind, window, sampled_by[kind]) for kind in ranked}


def _over_time(
    store: TraceStore, where: str, kind: Kind, window: tuple[int, int], sampled_by: Mapping[str, int]
) -> OverTime:
    wanted = min(INTERVALS_MAX, max(INTERVALS_MIN, sum(sampled_by.values()) // PER_INTERVAL))
    step_ms = time_step_ms(window[1] - window[0], wanted)
    begin_ms = window[0] // step_ms * step_ms
    position = f"(start_ns // 1000000 - {begin_ms}) // {step_ms} as bucket"
    chosen = f"{where} and operation = ? and consistency = ? and by_client = ?"
    counts = store.query(f"select {position}, count(*) as n from requests where {chosen} group by all", kind)
    requests = {row["bucket"]: row["n"] for row in counts}
    means_ns: dict[int, dict[str, float]] = defaultdict(dict)
    for row in store.query(
        f"""select {position}, stage, sum(ns)::bigint as ns
        from steps join requests using (trace_id, span_id) where {chosen} group by all""",
        kind,
    ):
        means_ns[row["bucket"]][row["stage"]] = row["ns"] / requests[row["bucket"]]
    intervals = [
        LatencyBucket(begin_ms + bucket * step_ms, requests[bucket], means_ns[bucket])
        for bucket in sorted(requests)
    ]
    end_ms = max(window[1], intervals[-1].start_ms + step_ms)
    return OverTime(step_ms, begin_ms, end_ms, intervals, sampled_by)


def _kind(row: Mapping[str, object]) -> Kind:
    return Kind(str(row["operation"]), str(row["consistency"]), bool(row["by_client"]))


def slowest(store: TraceStore, limit: int) -> list[SlowRequest]:
    """Return the `limit` slowest requests plus the slowest few of each kind, longest first."""
    chosen = f"""(trace_id, span_id) in (select (trace_id, span_id) from requests where not background
        qualify row_number() over (order by duration_ns desc, trace_id, span_id) <= {limit}
        or row_number() over (partition by {_KIND} order by duration_ns desc, trace_id, span_id)
          <= {PER_KIND})"""
    found = store.slowest(f"not background and {chosen}", limit=None)
    rows_max = min(ROWS_MAX, TOTAL_ROWS_MAX // max(len(found), 1))
    return [slow_request(store, trace, node, rows_max) for trace, node in found]


def slow_request(store: TraceStore, trace: Trace, node: Node, rows_max: int = ROWS_MAX) -> SlowRequest:
    """Explain one request of a trace, and select the rows of its waterfall."""
    parts = by_part(critical_path(node))
    alone = Trace(trace.trace_id, [node], trace.related)
    all_rows = rows(alone)
    shown = select_rows(all_rows, rows_max)
    explanation = store.explain(trace, node)
    return SlowRequest(describe(trace, node, parts), explanation, parts, shown, len(all_rows) - len(shown))


def select_rows(all_rows: Sequence[Row], rows_max: int) -> list[Row]:
    """Select at most `rows_max` waterfall rows, each with its ancestors.

    Rows on the critical path are preferred, then the longest.
    """
    if len(all_rows) <= rows_max:
        return list(all_rows)
    ancestors: list[int] = []
    parents: list[int] = []
    for position, row in enumerate(all_rows):
        del ancestors[row.depth :]
        parents.append(ancestors[-1] if ancestors else -1)
        ancestors.append(position)
    selected: set[int] = set()
    for position in sorted(
        range(len(all_rows)),
        key=lambda position: (-all_rows[position].critical_ns, -all_rows[position].duration_ns, position),
    ):
        chain = set()
        while position >= 0 and position not in selected:
            chain.add(position)
            position = parents[position]
        if len(selected) + len(chain) <= rows_max:
            selected |= chain
    return [all_rows[position] for position in sorted(selected)]


def background_events(store: TraceStore) -> list[Event]:
    """Return the latest traced elections, snapshots and disk stalls, oldest first."""
    names = ", ".join(f"'{name}'" for name in EVENT_NAMES)
    found = store.query(
        f"""select r.start_ns // 1000000 as at_ms, r.duration_ns, r.operation, s.node, s.shard, s.attributes
        from requests r join spans s using (trace_id, span_id)
        where r.background and r.operation in ({names}) order by r.start_ns desc limit {EVENTS_MAX}"""
    )
    return [
        Event(
            row["at_ms"],
            row["duration_ns"],
            row["operation"],
            row["node"],
            row["shard"],
            str(json.loads(row["attributes"]).get("kvnode.cause", "")),
        )
        for row in reversed(found)
    ]


def outcomes_of_clients(store: TraceStore) -> tuple[SuccessRate, ...]:
    """Return the success rates from the clients' spans."""
    return client_success_rates(store.spans("where kind = 'client' and operation <> ''"))


def outcomes_of_traces(store: TraceStore) -> tuple[SuccessRate, ...]:
    """Return the success rates of the requests that only the nodes traced."""
    counts: Counter[tuple[str, str, str]] = Counter()
    for row in store.query(
        """select operation, consistency, error, count(*) as n from requests
        where not background and not by_client group by all"""
    ):
        counts[row["operation"], row["consistency"].upper(), row["error"] or "OK"] += row["n"]
    return success_rates(counts)


def window_of_spans(store: TraceStore, where: str = "not background") -> tuple[int, int] | None:
    """Return the start of the first request and the end of the last in Unix milliseconds, or None."""
    (row,) = store.query(
        f"""select min(start_ns) // 1000000 as from_ms, max(start_ns + duration_ns) // 1000000 + 1 as to_ms
        from requests where {where}"""
    )
    return None if row["from_ms"] is None else (row["from_ms"], row["to_ms"])


def build_report(store: TraceStore, live: LiveData | None, sources: Sources, limit: int) -> Report:
    """Build the report from the traces in `store` and the cluster's data, with `limit` slowest requests."""
    live = live or LiveData(members=_nodes(store))
    sources.spans = store.span_count()
    sources.requests = store.count("not background")
    found = live.availability
    return Report(
        sources,
        cluster_id=live.cluster_id,
        members=live.members,
        examination=live.examination,
        placement=live.placement,
        window=_window(found, store),
        latency=latency(store, live.latency),
        over_time=over_time(store),
        slowest=slowest(store, limit),
        slowest_of_all=limit,
        events=background_events(store) if found is None else (),
        availability=found,
        history=live.history,
        outcomes=found.outcomes if found is not None else (),
        outcomes_of_clients=outcomes_of_clients(store),
        outcomes_of_traces=outcomes_of_traces(store),
    )


def _nodes(store: TraceStore) -> list[str]:
    found = store.query("select distinct node from spans where node <> '' order by node")
    return [row["node"] for row in found]


def _window(found: Availability | None, store: TraceStore) -> tuple[int, int] | None:
    spans = window_of_spans(store)
    if found is None:
        return spans
    known = [found.window.from_ms, found.window.to_ms, *(spans or ())]
    return min(known), max(known)
