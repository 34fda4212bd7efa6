"""The `kvctl stats` command, which shows the key metrics of all nodes side by side.

docs/metrics.md describes the metrics.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.member_names import member_named
from kvctl.cli.completion import complete_node
from kvctl.cli.errors import CliError, ExitCode, check_name, printable
from kvctl.cli.format import duration_text, size_text
from kvctl.cli.options import CLUSTER, Context, app, command
from kvctl.cli.output import Result, verbatim
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2_grpc
    from kvctl.remote.admin import Member
    from kvctl.remote.node_stats import NodeStats

WRITES = frozenset(("put", "delete", "txn"))
READS = frozenset(("get", "range"))
REQUESTS = WRITES | READS
"""The client operations. Batches are excluded, because their operations are counted individually."""
DURATION_S_MAX = 3600.0
NOTHING = "-"

CellFormatter = Callable[["NodeStats", float], str]
"""Formats a cell from a node's metrics and the measured duration in seconds (0 means since its start)."""


@dataclass(frozen=True, slots=True)
class NodeSample:
    """A node's Stats and Latency responses, or the futures of the two concurrent calls."""

    stats: Any
    latency: Any

    def result(self) -> NodeSample:
        """Wait for both futures and return a sample with their responses."""
        return NodeSample(self.stats.result(), self.latency.result())

    def read(self) -> NodeStats:
        """Parse the responses. Raises ValueError if the metrics are malformed."""
        from kvctl.remote.node_stats import NodeStats

        return NodeStats(self.stats, self.latency)


Nodes = Mapping["Member", NodeSample | CliError]
"""The sample or the error of each member."""


@command(app, "stats", panel=CLUSTER)
def stats(
    context: Context,
    node: Annotated[
        str, typer.Option("--node", metavar="NAME", help="Show only this node.", autocompletion=complete_node)
    ] = "",
    duration_s: Annotated[
        float,
        typer.Option(
            "--duration",
            min=0,
            max=DURATION_S_MAX,
            metavar="SECONDS",
            help="Measure for this many seconds and show rates instead of totals.",
        ),
    ] = 0.0,
    raw: Annotated[
        bool, typer.Option("--raw", help="Print one node's metrics in Prometheus format.")
    ] = False,
) -> Result:
    """Show the key metrics of every node, since it started or for a given duration."""
    if raw:
        return Result(parts=[verbatim(printable(_raw_metrics(context, node), keep="\n").removesuffix("\n"))])
    before: Nodes = {}
    answers = _fetch(context, node)
    if duration_s:
        before = answers
        time.sleep(duration_s)
        answers = _fetch(context, node)
    found = {member: _parsed(answer, before.get(member)) for member, answer in answers.items()}
    data = {"nodes": [node_json(*member, answer) for member, answer in found.items()]}
    return Result(
        data,
        [stats_table({name: answer for (name, _), answer in found.items()}, duration_s)],
        members=[name for name, _ in found],
    )


def _fetch(context: Context, node: str) -> Nodes:
    from kvapi.v1 import observability_pb2

    def start_calls(stub: cluster_pb2_grpc.ClusterStub, timeout_s: float) -> NodeSample:
        stats = stub.Stats.future(observability_pb2.StatsRequest(), timeout=timeout_s)
        return NodeSample(stats, stub.Latency.future(observability_pb2.LatencyRequest(), timeout=timeout_s))

    with context.admin() as admin:
        _, known = admin.members()
        names = [member.name for member in known.members]
        check_name("node", node, names)
        return admin.every(
            start_calls,
            [member for member in known.members if not node or member.name == member_named(node, names)],
        )


def _raw_metrics(context: Context, node: str) -> str:
    """Return the Prometheus text of `node` or, if it is empty, of the first node that responds."""
    from kvapi.v1 import observability_pb2

    if node:
        (answer,) = _fetch(context, node).values()
        if isinstance(answer, CliError):
            raise answer
        return str(answer.stats.metrics)
    request = observability_pb2.StatsRequest()
    with context.admin() as admin:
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
            f"cannot parse the node's metrics: {error}",
            "check that kvctl and the node are from the same release",
        )


def node_json(name: str, address: str, answer: NodeStats | CliError) -> dict[str, Any]:
    if isinstance(answer, CliError):
        return {"name": name, "address": address, "answers": False, "error": answer.message}
    return {"name": name, "address": address, "answers": True, "metrics": answer.to_json()}


def stats_table(nodes: Mapping[str, NodeStats | CliError], duration_s: float = 0.0) -> Table:
    """Return a table with one row per metric and one column per node."""
    rows = [
        [title, *(_cell(formatter, answer, duration_s, first=number == 0) for answer in nodes.values())]
        for number, (title, formatter) in enumerate(ROWS.items())
    ]
    headers = ["metric", *nodes]
    title = f"In {duration_text(duration_s)}" if duration_s else "Since each node's start"
    return Table(headers, rows, title, right=" ".join(nodes), names=" ".join(nodes))


def _cell(formatter: CellFormatter, answer: NodeStats | CliError, duration_s: float, *, first: bool) -> str:
    if isinstance(answer, CliError):
        return answer.label if first else ""
    return formatter(answer, duration_s)


# ---- Rows ----


def _state(node: NodeStats, duration_s: float) -> str:
    state = next((labels["state"] for labels, value in node.values("kvnode_node_state") if value), NOTHING)
    if node.sum("kvnode_out_of_space"):
        return "no space"
    return "full" if node.sum("kvnode_store_full") else state


def _rate(name: str, **wanted: str | frozenset[str]) -> CellFormatter:
    return lambda node, duration_s: (
        f"{node.sum(name, **wanted) / duration_s:,.1f}/s"
        if duration_s
        else f"{node.sum(name, **wanted):,.0f}"
    )


def _number(name: str) -> CellFormatter:
    return lambda node, duration_s: f"{node.sum(name):,.0f}"


def _greatest(name: str) -> CellFormatter:
    return lambda node, duration_s: f"{node.max(name):,.0f}"


def _size(name: str) -> CellFormatter:
    return lambda node, duration_s: size_text(node.sum(name))


def _longest(name: str) -> CellFormatter:
    return lambda node, duration_s: _duration(node.max(name))


def _p99(name: str) -> CellFormatter:
    return lambda node, duration_s: _duration(node.percentile(name, 99))


def _request_p99(operations: frozenset[str], consistency: str) -> CellFormatter:
    return lambda node, duration_s: _duration(node.request_percentile(99, operations, consistency))


def _duration(seconds: float | None) -> str:
    """Format a latency, with one decimal place below 100 ms."""
    if seconds is None:
        return NOTHING
    return f"{seconds * 1000:.1f} ms" if 0 < seconds < 0.1 else duration_text(seconds)


def _unanswered(node: NodeStats, duration_s: float) -> str:
    """Format the share of unanswered requests, as defined by `kvctl availability`."""
    from kvctl.availability.outcomes import NOT_COUNTED, is_unanswered

    outcomes = [
        (labels["outcome"], count)
        for labels, count in node.values("kvnode_requests_total", operation=REQUESTS)
    ]
    total = sum(count for outcome, count in outcomes if outcome not in NOT_COUNTED)
    unanswered = sum(count for outcome, count in outcomes if is_unanswered(outcome))
    return f"{unanswered / total * 100:.2f} %" if total else NOTHING


def _queue(node: NodeStats, duration_s: float) -> str:
    fills = [(value, labels["queue"]) for labels, value in node.values("kvnode_queue_fill_ratio")]
    fill, name = max(fills, default=(0.0, ""))
    return f"{name} {fill * 100:.0f} %" if fill >= 0.005 else "0 %"


def _batch(node: NodeStats, duration_s: float) -> str:
    batches = node.sum("kvnode_wal_batch_records_count")
    return f"{node.sum('kvnode_wal_batch_records_sum') / batches:.1f}" if batches else NOTHING


def _leads(node: NodeStats, duration_s: float) -> str:
    return f"{node.sum('kvnode_shard_leader'):.0f}/{len(node.values('kvnode_shard_leader'))}"


def _suspects(node: NodeStats, duration_s: float) -> str:
    peers = [labels["peer"] for labels, value in node.values("kvnode_peer_suspected") if value]
    return ", ".join(peers) or "none"


def _cpu(node: NodeStats, duration_s: float) -> str:
    spent = node.sum("process_cpu_seconds_total")
    return f"{spent / duration_s * 100:.0f} %" if duration_s else duration_text(spent)


ROWS: Mapping[str, CellFormatter] = {
    "state": _state,
    "up": lambda node, duration_s: duration_text(node.up_s),
    "requests": _rate("kvnode_requests_total", operation=REQUESTS),
    "unanswered": _unanswered,
    "in flight": _number("kvnode_requests_in_flight"),
    "strong writes p99": _request_p99(WRITES, "strong"),
    "strong reads p99": _request_p99(READS, "strong"),
    "eventual writes p99": _request_p99(WRITES, "eventual"),
    "fullest queue": _queue,
    "rejected by kvwire": _number("kvnode_grpc_rejected_total"),
    "connections": _number("kvnode_grpc_connections"),
    "group commits": _rate("kvnode_wal_batches_total"),
    "records per commit": _batch,
    "fsync p99": _p99("kvnode_wal_fsync_duration_seconds"),
    "shards led": _leads,
    "elections won": _number("kvnode_elections_won_total"),
    "follower lag, entries": _greatest("kvnode_replication_lag_entries"),
    "staleness": _longest("kvnode_shard_staleness_seconds"),
    "suspected peers": _suspects,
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
    "WAL": _size("kvnode_wal_size_bytes"),
    "store": _size("kvnode_store_size_bytes"),
    "memtable": _size("kvnode_memtable_size_bytes"),
    "disk free": _size("kvnode_disk_free_bytes"),
    "event loop lag p99": _p99("kvnode_event_loop_lag_seconds"),
    "recent max loop lag": _longest("kvnode_event_loop_lag_recent_seconds"),
    "memory": _size("process_resident_memory_bytes"),
    "CPU": _cpu,
    "open files": _number("process_open_fds"),
}
