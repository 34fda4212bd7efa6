"""`kvctl trace list | show | explain | critical-path | diff | sql`: where the time of requests went.

Owns how answers look. What they are is `kvctl.traces`, which is imported inside the commands: DuckDB is slow to import.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from kvctl.cli.completion import complete_node
from kvctl.cli.errors import usage
from kvctl.cli.options import CLUSTER, Context, app, command
from kvctl.cli.output import Notice, Result
from kvctl.cli.table import Table
from kvctl.trace_sources import FilesArgument, Kept, filter_of, none_found, opened, split

WordsArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[TRACE_ID] [FILE]...", help="A trace, by the beginning of its id, and where to look for it."
    ),
]
TraceArgument = Annotated[
    list[str],
    typer.Argument(
        metavar="TRACE_ID [FILE]...", help="A trace, by the beginning of its id, and where to look for it."
    ),
]
OperationOption = Annotated[str, typer.Option("--operation", metavar="NAME", help="put, get, txn, ...")]
KeptOption = Annotated[Kept | None, typer.Option("--kept", help="Those that left spans because of that.")]
NodeOption = Annotated[
    str, typer.Option("--node", metavar="NAME", help="Served by this node.", autocompletion=complete_node)
]
MinOption = Annotated[
    float, typer.Option("--min-ms", min=0, metavar="MS", help="Only requests that took at least this long.")
]
SinceOption = Annotated[
    str, typer.Option("--since", metavar="TIME", help="Begun since: 15m, 2h, or a time in ISO 8601.")
]
ErrorsOption = Annotated[bool, typer.Option("--errors", help="Only those that failed.")]
WhereOption = Annotated[
    str,
    typer.Option(
        "--where", metavar="CONDITION", help="shard=3,node=n1 or SQL over the columns of `requests`."
    ),
]


group = typer.Typer(
    no_args_is_help=True, help="Where the time of requests went: from live nodes or files of traces."
)
app.add_typer(group, name="trace", rich_help_panel=CLUSTER)


@command(group, "list")
def list_(
    call: Context,
    files: FilesArgument = None,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, help="Show at most this many, the slowest first.")
    ] = 20,
    operation: OperationOption = "",
    kept: KeptOption = None,
    min_ms: MinOption = 0,
    since: SinceOption = "",
    errors: ErrorsOption = False,
    node: NodeOption = "",
    where: WhereOption = "",
    background: Annotated[
        bool, typer.Option("--background", help="Work that nobody asked for: elections, stalls.")
    ] = False,
) -> Result:
    """List requests, the slowest first, with what each waited longest for."""
    from kvctl.traces import tables

    chosen = filter_of(
        operation=operation,
        kept=kept or "",
        min_ms=min_ms,
        since=since,
        errors=errors,
        node=node,
        where=where,
        background=background,
    )
    with opened(call, _paths(files), operation=operation, node=node) as store:
        found = store.requests(chosen.where, chosen.parameters, limit=limit)
        total = store.count(chosen.where, chosen.parameters)
        remark = (
            f"{len(found)} of {total:,}; more with --limit" if found else none_found(store, errors=errors)
        )
    notes = [Notice(remark)] if total > len(found) or not found else []
    table = [tables.requests_table(found)] if found else []
    return Result(
        {"total": total, "requests": [tables.request_json(request) for request in found]}, [*table, *notes]
    )


@command(group, "show")
def show(call: Context, words: TraceArgument) -> Result:
    """Draw a trace: its spans over all nodes, nested, with bars; bright bars are on the critical path."""
    from kvctl.traces import tables

    ids, paths = split(words)
    if len(ids) != 1:
        raise usage("exactly one trace id is needed", "kvctl trace list shows those that are known")
    with opened(call, paths) as store:
        trace = store.trace(ids[0])
        explanations = [store.explain(trace, request) for request in trace.requests()[:1]]
    return Result(tables.trace_json(trace, explanations), tables.trace_parts(trace, explanations))


@command(group, "explain")
def explain(
    call: Context,
    words: WordsArgument = None,
    slowest: Annotated[
        int | None, typer.Option("--slowest", min=1, metavar="N", help="The N slowest (default: 3).")
    ] = None,
    operation: OperationOption = "",
    kept: KeptOption = None,
    since: SinceOption = "",
    errors: ErrorsOption = False,
    node: NodeOption = "",
    where: WhereOption = "",
) -> Result:
    """Say in a sentence why a request was slow, or failed: one, by its trace id, or the slowest."""
    from kvctl.traces import tables

    ids, paths = split(words or ())
    if ids and slowest:
        raise usage(
            "a trace id and --slowest cannot be combined", "kvctl trace explain TRACE_ID, or --slowest N"
        )
    chosen = filter_of(
        operation=operation, kept=kept or "", since=since, errors=errors, node=node, where=where
    )
    with opened(call, paths, operation=operation, node=node) as store:
        if ids:
            wanted = [(trace, request) for trace in map(store.trace, ids) for request in trace.requests()]
        else:
            wanted = store.slowest(chosen.where, chosen.parameters, slowest or 3)
        found = [store.explain(trace, request) for trace, request in wanted]
        nothing = [] if found else [Notice(none_found(store, errors=errors))]
    sentences = [f"{one.trace_id[: tables.ID_SHOWN]}  {one.text}" for one in found]
    return Result({"explanations": [tables.explanation_json(one) for one in found]}, [*sentences, *nothing])


@command(group, "critical-path")
def critical_path(
    call: Context,
    words: WordsArgument = None,
    operation: OperationOption = "",
    kept: KeptOption = None,
    min_ms: MinOption = 0,
    since: SinceOption = "",
    node: NodeOption = "",
    where: WhereOption = "",
) -> Result:
    """Show what a request waited for, step by step; without a trace id: what all requests waited for, by stage and node."""
    from kvctl.traces import tables
    from kvctl.traces.critical_path import critical_path as path_of

    ids, paths = split(words or ())
    if len(ids) > 1:
        raise usage(
            "at most one trace id",
            "kvctl trace critical-path TRACE_ID [FILE]..., or without an id: of all requests",
        )
    chosen = filter_of(
        operation=operation, kept=kept or "", min_ms=min_ms, since=since, node=node, where=where
    )
    with opened(call, paths, operation=operation, node=node) as store:
        if not ids:
            parts = store.paths(chosen.where, chosen.parameters)
            return Result(
                tables.paths_json(parts), [tables.paths_table(parts) if parts else Notice(none_found(store))]
            )
        trace = store.trace(ids[0])
    if not (requests := trace.requests()):
        raise usage(f"trace {trace.trace_id} has no request of the store", "kvctl trace show draws it")
    steps = path_of(requests[0])
    return Result(tables.path_json(trace, requests[0], steps), [tables.path_table(trace, requests[0], steps)])


@command(group, "diff")
def diff(
    call: Context,
    files: Annotated[
        list[str] | None, typer.Argument(metavar="[A B]", help="Two files or directories of traces.")
    ] = None,
    a: Annotated[
        str, typer.Option("--a", metavar="CONDITION", help="The first set, of all: node=n1, or SQL.")
    ] = "",
    b: Annotated[str, typer.Option("--b", metavar="CONDITION", help="The second set, of all.")] = "",
    operation: OperationOption = "",
    kept: KeptOption = None,
) -> Result:
    """Compare two sets of requests, stage by stage: before and after, or with --a and --b, leader and leader.

    What chance may have made is said to be noise.
    """
    from kvctl.traces import tables
    from kvctl.traces.diff import compare

    paths = _paths(files)
    if bool(a) != bool(b):
        raise usage("--a and --b belong together", "for example kvctl trace diff --a node=n1 --b node=n2")
    if not a and len(paths) != 2:
        raise usage(
            "two sets are needed",
            "kvctl trace diff BEFORE AFTER, or kvctl trace diff [FILE...] --a node=n1 --b node=n2",
        )
    samples = []
    for group in [paths] if a else [paths[:1], paths[1:]]:
        with opened(call, group, operation=operation) as store:
            for condition in (a, b) if a else ("",):
                chosen = filter_of(operation=operation, kept=kept or "", where=condition)
                samples.append(store.samples(chosen.where, chosen.parameters))
    found = compare(samples[0], samples[1])
    parts = tables.difference_parts(found) or [Notice("the two sets have no kind of request in common")]
    return Result({"differences": [tables.difference_json(one) for one in found]}, parts)


@command(group, "sql")
def sql(
    call: Context,
    query: Annotated[str, typer.Argument(metavar="QUERY", help="SQL over spans, requests, steps and waits.")],
    files: FilesArgument = None,
) -> Result:
    """Ask your own questions, in SQL (DuckDB): `describe requests` shows a table's columns."""
    from kvctl.traces.tables import plain_value

    with opened(call, _paths(files)) as store:
        rows = store.query(query)
    cells = [["" if value is None else value for value in row.values()] for row in rows]
    plain = [{name: plain_value(value) for name, value in row.items()} for row in rows]
    return Result(plain, [Table(list(rows[0]), cells)] if rows else [])


def _paths(files: list[str] | None) -> list[Path]:
    return [Path(file) for file in files or ()]
