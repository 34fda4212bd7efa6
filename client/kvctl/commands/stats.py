"""`kvctl stats`: the metrics that matter most, of all nodes side by side.

Owns which metrics those are and how they look. What each means is in docs/metrics.md; percentiles by stage are `kvctl latency`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.completion import complete_node
from kvctl.cli.errors import CliError, ExitCode, check_name, printable
from kvctl.cli.format import duration_text, size_text
from kvctl.cli.options import CLUSTER, Context, app, command
from kvctl.cli.output import Result, as_it_is
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2_grpc
    from kvctl.remote.admin import Member
    from kvctl.remote.node_stats import NodeStats

WRITES = frozenset(("put", "delete", "txn"))
READS = frozenset(("get", "range"))
REQUESTS = WRITES | READS
"""What clients ask for; a batch is what is in it."""
OVER_MAX_S = 3600.0
NOTHING = "-"

Show = Callable[["NodeStats", float], str]
"""A cell: of a node, over so many seconds (0: since its start)."""


@dataclass(frozen=True, slots=True)
class NodeSample:
    """What one node tells, or will: both questions are asked at once."""

    stats: Any
    latency: Any

    def result(self) -> NodeSample:
        """The answers, when they are there."""
        return NodeSample(self.stats.result(), self.latency.result())

    def read(self) -> NodeStats:
        """Raises ValueError for metrics that cannot be read."""
        from kvctl.remote.node_stats import NodeStats

        return NodeStats(self.stats, self.latency)


Nodes = Mapping["Member", NodeSample | CliError]
"""By a node's name and address."""


@command(app, "stats", panel=CLUSTER)
def stats(
    call: Context,
    node: Annotated[
        str, typer.Option("--node", metavar="NAME", help="Only this node.", autocompletion=complete_node)
    ] = "",
    over: Annotated[
        float,
        typer.Option("--over", min=0, max=OVER_MAX_S, metavar="SECONDS", help="Only of the next SECONDS."),
    ] = 0.0,
    raw: Annotated[bool, typer.Option("--raw", help="One node's metrics as Prometheus gets them.")] = False,
) -> Result:
    """Show the most important metrics of every node: since its start, or of the next seconds."""
    if raw:
        return Result(parts=[as_it_is(printable(_text_of_one(call, node), keep="\n").removesuffix("\n"))])
    before: Nodes = {}
    answers = _ask(call, node)
    if over:
        before = answers
        time.sleep(over)
        answers = _ask(call, node)
    found = {where: _parsed(answer, before.get(where)) for where, answer in answers.items()}
    data = {"nodes": [node_json(*where, answer) for where, answer in found.items()]}
    return Result(data, [stats_table({name: answer for (name, _), answer in found.items()}, over)])


def _ask(call: Context, node: str) -> Nodes:
    from kvapi.v1 import observability_pb2

    def ask(stub: cluster_pb2_grpc.ClusterStub, timeout_s: float) -> NodeSample:
        stats = stub.Stats.future(observability_pb2.StatsRequest(), timeout=timeout_s)
        return NodeSample(stats, stub.Latency.future(observability_pb2.LatencyRequest(), timeout=timeout_s))

    with call.admin() as admin:
        _, known = admin.members()
        check_name("node", node, (member.name for member in known.members))
        return admin.every(ask, [member for member in known.members if node in ("", member.name)])


def _text_of_one(call: Context, node: str) -> str:
    """Of the node, or of the first one that answers."""
    from kvapi.v1 import observability_pb2

    if node:
        (answer,) = _ask(call, node).values()
        if isinstance(answer, CliError):
            raise answer
        return str(answer.stats.metrics)
    request = observability_pb2.StatsRequest()
    with call.admin() as admin:
        return admin.any(lambda stub, timeout_s: stub.Stats(request, timeout=timeout_s))[1].metrics


def _parsed(answer: NodeSample | CliError, before: NodeSample | CliError | None) -> NodeStats | CliError:
    if isinstance(answer, CliError):
        return answer
    try:
        return answer.read().since(before.read() if isinstance(before, NodeSample) else None)
    except ValueError as error:
        return CliError(
            ExitCode.INTERNAL,
            "INTERNAL",
            f"its metrics cannot be read: {error}",
            "are kvctl and the node of one release?",
        )


def node_json(name: str, address: str, answer: NodeStats | CliError) -> dict[str, Any]:
    """One node's metrics for programs."""
    if isinstance(answer, CliError):
        return {"name": name, "address": address, "answers": False, "error": answer.message}
    return {"name": name, "address": address, "answers": True, "metrics": answer.plain()}


def stats_table(nodes: Mapping[str, NodeStats | CliError], over: float = 0.0) -> Table:
    """A row a metric, a column a node."""
    rows = [
        [title, *(_cell(show, answer, over, first=number == 0) for answer in nodes.values())]
        for number, (title, show) in enumerate(ROWS.items())
    ]
    headers = ["metric", *nodes]
    title = f"In {duration_text(over)}" if over else "Since each node's start"
    return Table(headers, rows, title, right=" ".join(nodes), names=" ".join(nodes))


def _cell(show: Show, answer: NodeStats | CliError, over: float, *, first: bool) -> str:
    if isinstance(answer, CliError):
        return answer.label if first else ""
    return show(answer, over)


# ---- what is shown --------------------------------------------------------------------------------------------------


def _state(node: NodeStats, over: float) -> str:
    state = next((labels["state"] for labels, value in node.values("kvnode_node_state") if value), NOTHING)
    return (
        "no space" if node.sum("kvnode_out_of_space") else "full" if node.sum("kvnode_store_full") else state
    )


def _rate(name: str, **wanted: str | frozenset[str]) -> Show:
    return lambda node, over: (
        f"{node.sum(name, **wanted) / over:,.1f}/s" if over else f"{node.sum(name, **wanted):,.0f}"
    )


def _number(name: str) -> Show:
    return lambda node, over: f"{node.sum(name):,.0f}"


def _greatest(name: str) -> Show:
    return lambda node, over: f"{node.max(name):,.0f}"


def _size(name: str) -> Show:
    return lambda node, over: size_text(node.sum(name))


def _longest(name: str) -> Show:
    return lambda node, over: _duration(node.max(name))


def _p99(name: str) -> Show:
    return lambda node, over: _duration(node.percentile(name, 99))


def _request_p99(operations: frozenset[str], consistency: str) -> Show:
    return lambda node, over: _duration(node.request_percentile(99, operations, consistency))


def _duration(seconds: float | None) -> str:
    """With the digits that a latency needs."""
    if seconds is None:
        return NOTHING
    return f"{seconds * 1000:.1f} ms" if 0 < seconds < 0.1 else duration_text(seconds)


def _unanswered(node: NodeStats, over: float) -> str:
    """As `kvctl availability` counts them."""
    from kvctl.availability.outcomes import NOT_COUNTED, is_owed

    ended = [
        (labels["outcome"], count)
        for labels, count in node.values("kvnode_requests_total", operation=REQUESTS)
    ]
    asked = sum(count for outcome, count in ended if outcome not in NOT_COUNTED)
    owed = sum(count for outcome, count in ended if is_owed(outcome))
    return f"{owed / asked * 100:.2f} %" if asked else NOTHING


def _queue(node: NodeStats, over: float) -> str:
    fills = [(value, labels["queue"]) for labels, value in node.values("kvnode_queue_fill_ratio")]
    fill, name = max(fills, default=(0.0, ""))
    return f"{name} {fill * 100:.0f} %" if fill >= 0.005 else "0 %"


def _batch(node: NodeStats, over: float) -> str:
    batches = node.sum("kvnode_wal_batch_records_count")
    return f"{node.sum('kvnode_wal_batch_records_sum') / batches:.1f}" if batches else NOTHING


def _leads(node: NodeStats, over: float) -> str:
    return f"{node.sum('kvnode_shard_leader'):.0f}/{len(node.values('kvnode_shard_leader'))}"


def _suspects(node: NodeStats, over: float) -> str:
    return (
        ", ".join(labels["peer"] for labels, value in node.values("kvnode_peer_suspected") if value) or "none"
    )


def _processor(node: NodeStats, over: float) -> str:
    spent = node.sum("process_cpu_seconds_total")
    return f"{spent / over * 100:.0f} %" if over else duration_text(spent)


ROWS: Mapping[str, Show] = {
    "state": _state,
    "up": lambda node, over: duration_text(node.up_s),
    "requests": _rate("kvnode_requests_total", operation=REQUESTS),
    "unanswered": _unanswered,
    "in flight": _number("kvnode_requests_in_flight"),
    "strong writes p99": _request_p99(WRITES, "strong"),
    "strong reads p99": _request_p99(READS, "strong"),
    "eventual writes p99": _request_p99(WRITES, "eventual"),
    "fullest queue": _queue,
    "refused by kvwire": _number("kvnode_grpc_rejected_total"),
    "connections": _number("kvnode_grpc_connections"),
    "group commits": _rate("kvnode_wal_batches_total"),
    "records a commit": _batch,
    "fsync p99": _p99("kvnode_wal_fsync_duration_seconds"),
    "leads": _leads,
    "elections won": _number("kvnode_elections_won_total"),
    "followers' lag, entries": _greatest("kvnode_replication_lag_entries"),
    "staleness": _longest("kvnode_shard_staleness_seconds"),
    "suspects": _suspects,
    "clock ahead": _longest("kvnode_clock_ahead_seconds"),
    "superseded writes": _number("kvnode_superseded_writes_total"),
    "transactions": _number("kvnode_transactions_prepared"),
    "oldest transaction": _longest("kvnode_transaction_oldest_seconds"),
    "watches": _number("kvnode_watches"),
    "watch events": _rate("kvnode_watch_events_total"),
    "watch delay p99": _p99("kvnode_watch_delay_seconds"),
    "watch resyncs": _number("kvnode_watch_resyncs_total"),
    "leases": _number("kvnode_leases"),
    "expiring keys": _number("kvnode_expiring_keys"),
    "expired keys": _rate("kvnode_expired_keys_total"),
    "log": _size("kvnode_wal_size_bytes"),
    "store": _size("kvnode_store_size_bytes"),
    "memory table": _size("kvnode_memtable_size_bytes"),
    "disk free": _size("kvnode_disk_free_bytes"),
    "event loop lag p99": _p99("kvnode_event_loop_lag_seconds"),
    "longest lag of late": _longest("kvnode_event_loop_lag_recent_seconds"),
    "memory": _size("process_resident_memory_bytes"),
    "processor": _processor,
    "open files": _number("process_open_fds"),
}
