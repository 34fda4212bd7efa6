"""`kvctl latency`: how long requests take, by operation, consistency and stage.

Owns how they look. The figures are `kvctl.traces.latency`'s.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.errors import CliError, ExitCode, check_name, usage
from kvctl.cli.format import duration_text, time_text
from kvctl.cli.options import CLUSTER, Answers, Context, app, command
from kvctl.cli.output import Notice, Part, Result
from kvctl.cli.refresh import INTERVAL_S, EveryOption
from kvctl.cli.table import Table
from kvctl.trace_sources import FilesArgument, Kept, opened

if TYPE_CHECKING:
    from kvctl.traces.latency import Row, Snapshot

FIGURES = ("average", "min", "max", "p50", "p95", "p99", "p999")
ABOUT_THE_SAME = 0.9
"""Of the longest time for which a node has counted."""


@command(app, "latency", panel=CLUSTER)
def latency(
    call: Context,
    files: FilesArgument = None,
    operation: Annotated[
        str, typer.Option("--operation", metavar="NAME", help="put, get, txn, cluster, ...")
    ] = "",
    stages: Annotated[
        bool, typer.Option("--stages/--no-stages", help="Also each stage, not only the whole.")
    ] = True,
    kept: Annotated[
        Kept | None, typer.Option("--kept", help="Of files: requests that left spans because of that.")
    ] = None,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Refresh, with the figures of each interval.")
    ] = False,
    every: EveryOption = None,
) -> Result | Answers:
    """Show how long requests take, by operation, consistency and stage: count, average, least, most, percentiles.

    From all nodes since their start, or from files of traces.
    """

    def wanted(rows: Sequence[Row]) -> list[Row]:
        from kvctl.traces.latency import OPERATIONS

        found = [row for row in rows if _is_of(row.operation, operation)]
        if not found:
            check_name("operation", operation.lower(), [*OPERATIONS, "cluster"])
        return [row for row in found if stages or row.stage in ("", "client")]

    if files and (watch or every):
        raise usage("--watch is for a live cluster", "without files")
    if kept and not files:
        raise usage("--kept is for files of traces: nodes count all requests")

    def answer(snapshot: Snapshot, *, refreshes: bool = False) -> Result:
        rows = wanted(snapshot.rows())
        return Result(_json(snapshot, rows), _parts(_title(snapshot), rows), refreshes=refreshes)

    if files:
        return _of_files(call, [Path(file) for file in files], kept or "", wanted)
    if watch or every:
        return (answer(snapshot, refreshes=True) for snapshot in _intervals(call, every or INTERVAL_S))
    return answer(_ask(call))


def _is_of(name: str, operation: str) -> bool:
    """Whether a series is of the operation asked for, or a part of it ("txn/prepare"); by default operators' calls are left
    out ("cluster.Status").
    """
    if not operation:
        return not name.startswith("cluster.")
    return name.lower() == operation.lower() or name.lower().startswith(
        (f"{operation.lower()}.", f"{operation.lower()}/")
    )


def _of_files(call: Context, paths: list[Path], kept: str, wanted: Any) -> Result:
    from kvctl.traces.latency import latency_of_traces

    with opened(call, paths) as store:
        rows = wanted(latency_of_traces(store, kept))
        unsampled = store.count("kept in ('slow', 'failed', 'superseded')")
        total = store.count("not background")
    parts = _parts(f"{total:,} requests", rows)
    if unsampled and not kept:
        why = "were kept because they were slow, failed or superseded: percentiles lean to them"
        parts.append(Notice(f"{unsampled:,} of {total:,} {why}; without them: --kept sampled"))
    return Result(
        {"requests": total, "unsampled": unsampled, "series": [_row_json(row) for row in rows]}, parts
    )


def _ask(call: Context) -> Snapshot:
    from kvctl.traces.latency import read_latency

    with call.admin() as admin:
        snapshot = read_latency(admin)
    if not snapshot.nodes:
        why = "; ".join(snapshot.silent.values())
        raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "no node tells its latency", why)
    return snapshot


def _intervals(call: Context, every_s: float) -> Iterator[Snapshot]:
    """What nodes counted in each interval, without end. While no node answers, nothing was counted."""
    from kvctl.traces.latency import Snapshot

    earlier = _ask(call)
    while True:
        time.sleep(every_s)
        try:
            now = _ask(call)
        except CliError as failure:
            if failure.is_denial:
                raise
            yield Snapshot(silent=dict.fromkeys(earlier.nodes, failure.message))
            continue
        yield now.since(earlier)
        earlier = now


def _title(snapshot: Snapshot) -> str:
    """Who counted, and for how long: together where that is about the same."""
    seconds = {name: (node.at_ms - node.since_ms) / 1000 for name, node in sorted(snapshot.nodes.items())}
    longest = max(seconds.values(), default=0.0)
    if min(seconds.values(), default=0.0) >= ABOUT_THE_SAME * longest:
        told = f"{', '.join(seconds) or 'nobody'}, the last {duration_text(longest)}"
    else:
        told = "since each node's start: " + ", ".join(
            f"{name} {duration_text(one)}" for name, one in seconds.items()
        )
    return told + (f"; no answer: {', '.join(sorted(snapshot.silent))}" if snapshot.silent else "")


def _parts(title: str, rows: Sequence[Row]) -> list[Part]:
    from kvctl.traces.format import duration_words

    if not rows:
        return [title, "no requests"]
    table = [
        [
            *(
                row.operation,
                row.consistency,
                {"": "whole", "client": "whole, client"}.get(row.stage, f"  {row.stage}"),
            ),
            *(
                f"{row.summary.count:,}",
                *(duration_words(getattr(row.summary, figure) * 1000) for figure in FIGURES),
            ),
        ]
        for row in rows
    ]
    headers = [
        "operation",
        "consistency",
        "stage",
        "count",
        "average",
        "min",
        "max",
        "p50",
        "p95",
        "p99",
        "p99.9",
    ]
    return [
        title,
        Table(headers, table, right="count average min max p50 p95 p99 p99.9", wide="average min p95 p99.9"),
    ]


def _row_json(row: Row) -> dict[str, Any]:
    figures = {f"{figure}_ms": round(getattr(row.summary, figure) / 1000, 3) for figure in FIGURES}
    named = {
        "operation": row.operation,
        "consistency": row.consistency,
        "stage": row.stage,
        "count": row.summary.count,
    }
    return named | figures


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
        "silent": [{"node": name, "error": why} for name, why in sorted(snapshot.silent.items())],
        "series": [_row_json(row) for row in rows],
    }
