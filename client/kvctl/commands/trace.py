"""The `kvctl trace` commands, which show where requests spent their time.

The analysis is in `kvctl.traces`. It is imported inside the commands, because DuckDB is slow to import.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from kvctl.cli.completion import complete_node
from kvctl.cli.errors import usage
from kvctl.cli.options import CLUSTER, Context, command, command_group
from kvctl.cli.output import Notice, Part, Result
from kvctl.cli.table import Table
from kvctl.trace_sources import (
    FilesArgument,
    SampledBy,
    SinceOption,
    UntilOption,
    bounds_of,
    build_filter,
    empty_result_message,
    open_store,
    split,
)

TRACE_HELP = "A trace id or its prefix, and trace files or directories to read."
OptionalTraceArgument = Annotated[
    list[str] | None, typer.Argument(metavar="[TRACE_ID] [FILE]...", help=TRACE_HELP)
]
TraceArgument = Annotated[list[str], typer.Argument(metavar="TRACE_ID [FILE]...", help=TRACE_HELP)]
OperationOption = Annotated[
    str, typer.Option("--operation", metavar="NAME", help="Only this operation: put, get, txn, ...")
]
SampledByOption = Annotated[
    SampledBy | None, typer.Option("--sampled-by", help="Only requests traced for this reason.")
]
NodeOption = Annotated[
    str,
    typer.Option(
        "--node", metavar="NAME", help="Only requests served by this node.", autocompletion=complete_node
    ),
]
MinOption = Annotated[
    float, typer.Option("--min-ms", min=0, metavar="MS", help="Only requests that took at least this long.")
]
ErrorsOption = Annotated[bool, typer.Option("--errors", help="Only requests that failed.")]
WhereOption = Annotated[
    str,
    typer.Option(
        "--where",
        metavar="CONDITION",
        help="Filter by pairs (shard=3,node=n1) or by SQL over the `requests` table.",
    ),
]


group = command_group("trace", CLUSTER, "Analyse request traces from running nodes or from trace files.")


@command(group, "list")
def list_(
    context: Context,
    files: FilesArgument = None,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, help="Show at most this many, the slowest first.")
    ] = 20,
    operation: OperationOption = "",
    sampled_by: SampledByOption = None,
    min_ms: MinOption = 0,
    since: SinceOption = "",
    until: UntilOption = "",
    errors: ErrorsOption = False,
    node: NodeOption = "",
    where: WhereOption = "",
    background: Annotated[
        bool,
        typer.Option("--background", help="List background work instead, such as elections and disk stalls."),
    ] = False,
) -> Result:
    """List traced requests, slowest first, with the longest wait of each."""
    from kvctl.traces import tables

    bounds = bounds_of(since, until)
    chosen = build_filter(
        operation=operation,
        sampled_by=sampled_by,
        min_ms=min_ms,
        bounds=bounds,
        errors=errors,
        node=node,
        where=where,
        background=background,
    )
    with open_store(context, _paths(files), bounds, operation=operation, node=node) as store:
        found = store.requests(chosen.where, chosen.parameters, limit=limit)
        total = store.count(chosen.where, chosen.parameters)
        parts: list[Part] = [
            tables.requests_table(found) if found else Notice(empty_result_message(store, errors=errors))
        ]
    if 0 < len(found) < total:
        parts.append(Notice(f"showing {len(found)} of {total:,}; use --limit to see more"))
    return Result({"total": total, "requests": [tables.request_json(request) for request in found]}, parts)


@command(group, "show")
def show(context: Context, arguments: TraceArgument) -> Result:
    """Draw a trace as a waterfall across all nodes. Bright bars are on the critical path."""
    from kvctl.traces import tables

    ids, paths = split(arguments)
    if len(ids) != 1:
        raise usage("exactly one trace id is required", "run kvctl trace list to see the available traces")
    with open_store(context, paths, trace_ids=ids) as store:
        trace = store.trace(ids[0])
        explanations = [store.explain(trace, request) for request in trace.requests()[:1]]
    return Result(tables.trace_json(trace, explanations), tables.trace_parts(trace, explanations))


@command(group, "explain")
def explain(
    context: Context,
    arguments: OptionalTraceArgument = None,
    slowest: Annotated[
        int | None,
        typer.Option("--slowest", min=1, metavar="N", help="Explain the N slowest requests. Default: 3."),
    ] = None,
    operation: OperationOption = "",
    sampled_by: SampledByOption = None,
    since: SinceOption = "",
    until: UntilOption = "",
    errors: ErrorsOption = False,
    node: NodeOption = "",
    where: WhereOption = "",
) -> Result:
    """Explain why a request was slow or failed. Without a trace id, explain the slowest requests."""
    from kvctl.traces import tables

    ids, paths = split(arguments or ())
    if ids and slowest:
        raise usage(
            "a trace id and --slowest cannot be combined", "kvctl trace explain TRACE_ID, or --slowest N"
        )
    bounds = bounds_of(since, until)
    chosen = build_filter(
        operation=operation, sampled_by=sampled_by, bounds=bounds, errors=errors, node=node, where=where
    )
    with open_store(context, paths, bounds, trace_ids=ids, operation=operation, node=node) as store:
        if ids:
            wanted = [(trace, request) for trace in map(store.trace, ids) for request in trace.requests()]
        else:
            wanted = store.slowest(chosen.where, chosen.parameters, slowest or 3)
        found = [store.explain(trace, request) for trace, request in wanted]
        nothing = [] if found else [Notice(empty_result_message(store, errors=errors))]
    sentences = [f"{item.trace_id[: tables.ID_SHOWN]}  {item.text}" for item in found]
    return Result({"explanations": [tables.explanation_json(item) for item in found]}, [*sentences, *nothing])


@command(group, "critical-path")
def critical_path(
    context: Context,
    arguments: OptionalTraceArgument = None,
    operation: OperationOption = "",
    sampled_by: SampledByOption = None,
    min_ms: MinOption = 0,
    since: SinceOption = "",
    until: UntilOption = "",
    node: NodeOption = "",
    where: WhereOption = "",
) -> Result:
    """Show what a request waited for, step by step.

    Without a trace id, show what all matching requests waited for, by stage and node.
    """
    from kvctl.traces import tables
    from kvctl.traces.critical_path import critical_path as path_of

    ids, paths = split(arguments or ())
    if len(ids) > 1:
        raise usage(
            "at most one trace id is allowed",
            "use kvctl trace critical-path TRACE_ID [FILE]..., or omit the id to aggregate all requests",
        )
    bounds = bounds_of(since, until)
    chosen = build_filter(
        operation=operation, sampled_by=sampled_by, min_ms=min_ms, bounds=bounds, node=node, where=where
    )
    with open_store(context, paths, bounds, trace_ids=ids, operation=operation, node=node) as store:
        if not ids:
            parts = store.paths(chosen.where, chosen.parameters)
            table = tables.paths_table(parts) if parts else Notice(empty_result_message(store))
            return Result(tables.paths_json(parts), [table])
        trace = store.trace(ids[0])
    if not (requests := trace.requests()):
        raise usage(
            f"trace {trace.trace_id} contains no kvnode request", "use kvctl trace show to see its spans"
        )
    steps = path_of(requests[0])
    return Result(tables.path_json(trace, requests[0], steps), [tables.path_table(trace, requests[0], steps)])


@command(group, "diff")
def diff(
    context: Context,
    files: Annotated[
        list[str] | None,
        typer.Argument(metavar="[A B]", help="The two trace files or directories to compare."),
    ] = None,
    a: Annotated[
        str,
        typer.Option("--a", metavar="CONDITION", help="Filter for the first set: pairs (node=n1) or SQL."),
    ] = "",
    b: Annotated[str, typer.Option("--b", metavar="CONDITION", help="Filter for the second set.")] = "",
    operation: OperationOption = "",
    sampled_by: SampledByOption = None,
    since: SinceOption = "",
    until: UntilOption = "",
) -> Result:
    """Compare the latency of two sets of requests, stage by stage.

    Pass two trace files, or select two sets from the same traces with --a and --b. Differences that are not
    statistically significant are reported as noise.
    """
    from kvctl.traces import tables
    from kvctl.traces.diff import compare

    paths = _paths(files)
    if bool(a) != bool(b):
        raise usage(
            "--a and --b must be used together", "for example kvctl trace diff --a node=n1 --b node=n2"
        )
    if not a and len(paths) != 2:
        raise usage(
            "two sets of requests are required",
            "kvctl trace diff BEFORE AFTER, or kvctl trace diff [FILE...] --a node=n1 --b node=n2",
        )
    samples = []
    for group in [paths] if a else [paths[:1], paths[1:]]:
        with open_store(context, group, bounds_of(since, until), operation=operation) as store:
            for condition in (a, b) if a else ("",):
                chosen = build_filter(operation=operation, sampled_by=sampled_by, where=condition)
                samples.append(store.samples(chosen.where, chosen.parameters))
    found = compare(samples[0], samples[1])
    parts = tables.difference_parts(found) or [Notice("the two sets have no kind of request in common")]
    return Result({"differences": [tables.difference_json(item) for item in found]}, parts)


@command(group, "sql")
def sql(
    context: Context,
    query: Annotated[str, typer.Argument(metavar="QUERY", help="SQL over spans, requests, steps and waits.")],
    files: FilesArgument = None,
    since: SinceOption = "",
    until: UntilOption = "",
) -> Result:
    """Query traces with DuckDB SQL. `describe requests` lists the columns of that table."""
    from kvctl.traces.tables import json_value

    with open_store(context, _paths(files), bounds_of(since, until)) as store:
        rows = store.query(query)
    cells = [["" if value is None else value for value in row.values()] for row in rows]
    json_rows = [{name: json_value(value) for name, value in row.items()} for row in rows]
    return Result(json_rows, [Table(list(rows[0]), cells)] if rows else [])


def _paths(files: list[str] | None) -> list[Path]:
    return [Path(file) for file in files or ()]
