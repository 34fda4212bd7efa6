"""The `kvctl latency` command, which shows request latency by operation, consistency and stage.

The statistics are computed in `kvctl.traces.latency`.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.times import time_text
from kvctl.cli.errors import CliError, ExitCode, check_name, usage
from kvctl.cli.format import duration_text
from kvctl.cli.options import CLUSTER, Context, Results, app, command
from kvctl.cli.output import Notice, Part, Result, note
from kvctl.cli.refresh import INTERVAL_S, EveryOption
from kvctl.cli.table import Table
from kvctl.cli.time_args import Bounds
from kvctl.trace_sources import FilesArgument, SampledBy, SinceOption, UntilOption, bounds_of, open_store

if TYPE_CHECKING:
    from kvctl.traces.latency import Row, Snapshot

FIGURES = ("average", "min", "max", "p50", "p95", "p99", "p999")
EPISODES_SHOWN_MAX = 20
SAME_PERIOD_RATIO = 0.9
"""The title shows one period if every node has counted for at least this fraction of the longest period."""


@command(app, "latency", panel=CLUSTER)
def latency(
    context: Context,
    files: FilesArgument = None,
    operation: Annotated[
        str,
        typer.Option("--operation", metavar="NAME", help="Only this operation: put, get, txn, cluster, ..."),
    ] = "",
    stages: Annotated[
        bool, typer.Option("--stages/--no-stages", help="Show each stage as well as the total.")
    ] = True,
    sampled_by: Annotated[
        SampledBy | None,
        typer.Option("--sampled-by", help="Only requests traced for this reason. Requires trace files."),
    ] = None,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Refresh continuously, showing the latest interval.")
    ] = False,
    every: EveryOption = None,
    since: SinceOption = "",
    until: UntilOption = "",
) -> Result | Results:
    """Show request latency by operation, consistency and stage.

    The count, average, minimum, maximum and percentiles cover all requests since each node started, or the
    requests in the given trace files. With --since or --until, they come from the nodes' histories, and the
    causes of slowness in that period follow. Each attempt counts, on each node that it has passed through.
    """

    def select_rows(rows: Sequence[Row]) -> list[Row]:
        from kvctl.traces.latency import ETCD_OPERATIONS, OPERATIONS

        found = [row for row in rows if _matches(row.operation, operation)]
        if not found:
            check_name("operation", operation.lower(), [*OPERATIONS, *ETCD_OPERATIONS, "cluster"])
        return [row for row in found if stages or row.stage in ("", "client")]

    if files and (watch or every):
        raise usage("--watch requires a running cluster", "omit the trace files")
    bounds = bounds_of(since, until)
    if bounds and (watch or every):
        raise usage("--watch shows the present", "omit --since and --until")
    if sampled_by and not files:
        raise usage("--sampled-by requires trace files, because the nodes' histograms count all requests")

    def to_result(snapshot: Snapshot, *, refreshes: bool = False) -> Result:
        rows = select_rows(snapshot.rows())
        return Result(_json(snapshot, rows), _parts(_title(snapshot), rows), refreshes=refreshes)

    if files:
        return _from_files(context, [Path(file) for file in files], bounds, sampled_by or "", select_rows)
    if bounds:
        return _from_history(context, bounds, select_rows)
    if watch or every:
        return (to_result(snapshot, refreshes=True) for snapshot in _intervals(context, every or INTERVAL_S))
    return to_result(_fetch(context))


def _matches(name: str, operation: str) -> bool:
    """Return True if the series `name` is `operation` or one of its sub-requests, such as "txn/prepare".

    An empty `operation` matches everything except administrative calls, such as "cluster.Status".
    """
    if not operation:
        return not name.startswith("cluster.")
    name = name.lower()
    operation = operation.lower()
    return name == operation or name.startswith((f"{operation}.", f"{operation}/"))


def _from_history(context: Context, bounds: Bounds, select_rows: Any) -> Result:
    from kvctl.history import read_history
    from kvctl.traces.latency import Snapshot

    with context.admin() as admin:
        history = read_history(admin, bounds, with_series=True)
    if not history.nodes:
        reason = "; ".join(history.unreachable.values())
        raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "no node returned its history", reason)
    for text in history.notes():
        note(text)
    snapshot = Snapshot.of_history(history)
    rows = select_rows(snapshot.rows())
    # The nodes return whole intervals, so the title shows what they cover.
    from_ms = min((node.since_ms for node in snapshot.nodes.values()), default=bounds.from_ms)
    to_ms = max((node.at_ms for node in snapshot.nodes.values()), default=bounds.end_ms)
    nodes = ", ".join(sorted(snapshot.nodes)) or "no node has a history of this period"
    parts = _parts(f"{nodes}, from {time_text(from_ms)} to {time_text(to_ms)}", rows)
    for each in history.episodes[:EPISODES_SHOWN_MAX]:
        length = duration_text((each.episode.to_ms - each.episode.from_ms) / 1000)
        parts.append(f"{time_text(each.episode.from_ms)}  for {length}, {each.text}")
    if len(history.episodes) > EPISODES_SHOWN_MAX:
        parts.append(Notice("there were more causes of slowness; see kvctl events"))
    return Result(_json(snapshot, rows) | {"episodes": [each.to_json() for each in history.episodes]}, parts)


def _from_files(
    context: Context, paths: list[Path], bounds: Bounds | None, sampled_by: str, select_rows: Any
) -> Result:
    from kvctl.traces.latency import latency_of_traces

    with open_store(context, paths, bounds) as store:
        rows = select_rows(latency_of_traces(store, sampled_by))
        unsampled = store.count("sampled_by in ('slow', 'failed', 'superseded')")
        total = store.count("not background")
    parts = _parts(f"{total:,} requests", rows)
    if unsampled and not sampled_by:
        warning = (
            f"{unsampled:,} of {total:,} requests were traced because they were slow, failed or superseded, "
            "which skews the percentiles; use --sampled-by sampled to exclude them"
        )
        parts.append(Notice(warning))
    return Result(
        {"requests": total, "unsampled": unsampled, "series": [_row_json(row) for row in rows]}, parts
    )


def _fetch(context: Context) -> Snapshot:
    from kvctl.traces.latency import read_latency

    with context.admin() as admin:
        snapshot = read_latency(admin)
    if not snapshot.nodes:
        reason = "; ".join(snapshot.unreachable.values())
        raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "no node returned latency statistics", reason)
    return snapshot


def _intervals(context: Context, every_s: float) -> Iterator[Snapshot]:
    """Yield the counts of each interval forever. An interval in which no node responds is empty."""
    from kvctl.traces.latency import Snapshot

    earlier = _fetch(context)
    while True:
        time.sleep(every_s)
        try:
            now = _fetch(context)
        except CliError as failure:
            if failure.is_denial:
                raise
            yield Snapshot(unreachable=dict.fromkeys(earlier.nodes, failure.message))
            continue
        yield now.since(earlier)
        earlier = now


def _title(snapshot: Snapshot) -> str:
    """Return a title that names the nodes and the period that their counts cover."""
    seconds = {name: (node.at_ms - node.since_ms) / 1000 for name, node in sorted(snapshot.nodes.items())}
    longest = max(seconds.values(), default=0.0)
    if min(seconds.values(), default=0.0) >= SAME_PERIOD_RATIO * longest:
        title = f"{', '.join(seconds) or 'no nodes'}, the last {duration_text(longest)}"
    else:
        periods = ", ".join(f"{name} {duration_text(period_s)}" for name, period_s in seconds.items())
        title = f"since each node's start: {periods}"
    if snapshot.unreachable:
        title += f"; no response from {', '.join(sorted(snapshot.unreachable))}"
    return title


def _parts(title: str, rows: Sequence[Row]) -> list[Part]:
    from kvctl.traces.format import format_duration

    if not rows:
        return [title, "no requests"]
    table = [
        [
            row.operation,
            row.consistency,
            {"": "total", "client": "total, client"}.get(row.stage, f"  {row.stage}"),
            f"{row.summary.count:,}",
            *(format_duration(getattr(row.summary, figure) * 1000) for figure in FIGURES),
        ]
        for row in rows
    ]
    numbers = "count average min max p50 p95 p99 p99.9"
    headers = ["operation", "consistency", "stage", *numbers.split()]
    return [title, Table(headers, table, right=numbers, wide="average min p95 p99.9")]


def _row_json(row: Row) -> dict[str, Any]:
    return {
        "operation": row.operation,
        "consistency": row.consistency,
        "stage": row.stage,
        "count": row.summary.count,
        **{f"{figure}_ms": round(getattr(row.summary, figure) / 1000, 3) for figure in FIGURES},
    }


def _json(snapshot: Snapshot, rows: Sequence[Row]) -> dict[str, Any]:
    return {
        "nodes": [
            {
                "node": name,
                "incarnation": node.incarnation,
                "at": time_text(node.at_ms),
                "since": time_text(node.since_ms),
            }
            for name, node in sorted(snapshot.nodes.items())
        ],
        "unreachable": [
            {"node": name, "error": reason} for name, reason in sorted(snapshot.unreachable.items())
        ],
        "series": [_row_json(row) for row in rows],
    }
