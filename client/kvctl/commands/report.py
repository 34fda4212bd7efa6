"""The `kvctl report` command, which writes an HTML report on a cluster's latency and availability.

`kvctl.report` and `kvctl.console` are imported inside the command to keep the start-up of kvctl fast.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvctl.cli.errors import CliError, usage
from kvctl.cli.files import open_output, output_name
from kvctl.cli.format import size_text
from kvctl.cli.options import CLUSTER, Context, app, command, timeout_option
from kvctl.cli.output import Result, note
from kvctl.cli.time_args import Bounds
from kvctl.trace_sources import SinceOption, UntilOption, bounds_of, notes

if TYPE_CHECKING:
    from kvctl.report.model import Report
    from kvctl.traces.store import TraceStore

TIMEOUT_S = 20.0
STDOUT = "-"
QueryTimeout = Annotated[float | None, timeout_option("Timeout for querying the nodes (default: 20).")]


@command(app, "report", panel=CLUSTER, timeout=QueryTimeout)
def report(
    context: Context,
    files: Annotated[
        list[Path] | None,
        typer.Argument(metavar="[FILE]...", help="Trace files or directories. Default: query the cluster."),
    ] = None,
    output: Annotated[
        str, typer.Option("--output", "-o", metavar="FILE", help="File to write, or - for standard output.")
    ] = "report.html",
    slowest: Annotated[
        int,
        typer.Option(
            "--slowest",
            "-n",
            min=1,
            max=500,
            metavar="N",
            help="Show the N slowest requests, plus the slowest few of each kind.",
        ),
    ] = 20,
    since: SinceOption = "",
    until: UntilOption = "",
) -> Result:
    """Save the overview and latency pages of kvctl ui, with the slowest requests, as an HTML report.

    The report is a single file that works offline. If you pass trace files, the cluster is queried only if
    you also pass --endpoints or --dir.
    """
    from kvctl.console.saved import saved_page
    from kvctl.traces.store import TraceStore

    if output != STDOUT and Path(output).is_dir():
        raise usage(f"{output} is a directory", "pass a file name, for example: kvctl report -o report.html")
    with TraceStore() as store:
        found = _collect(context, store, files or [], bounds_of(since, until), slowest)
        content = saved_page(found, store).encode("utf-8", "backslashreplace")
    if output_name(output) == STDOUT:
        return Result(parts=[content])
    with open_output(output) as target:
        target.write(content)
    data = {"file": output, "size_bytes": len(content), "requests": found.sources.requests}
    return Result(data, [f"{output}: {size_text(len(content))}"])


def _collect(
    context: Context, store: TraceStore, files: list[Path], bounds: Bounds | None, limit: int
) -> Report:
    """Collect the report's data. Missing sources are noted on standard error and in the report."""
    from kvctl.report.fetch import LiveData, fetch_live
    from kvctl.report.gather import build_report
    from kvctl.report.model import Sources
    from kvctl.traces.read import ReadStatus, read_files

    sources = Sources(int(time.time() * 1000))
    live: LiveData | None = None
    reading = ReadStatus()
    if files:
        store.add(read_files(files, reading))
        if bounds:
            store.keep_only(bounds)
        sources.files = [str(file) for file in reading.files]
    if not files or context.endpoints_option or context.directory:
        sources.queried = context.endpoints
        try:
            live = fetch_live(sources.queried, context.timeout_option_s or TIMEOUT_S, store, bounds)
            sources.unreachable = live.unreachable
            sources.denied = live.denied
        except CliError as failure:
            if not files:
                raise
            failures = sources.denied if failure.is_denial else sources.unreachable
            failures["the cluster"] = failure.message
    sources.corrupt_lines = reading.corrupt_lines
    for text in notes(reading):
        note(text)
    for node, reason in sorted((sources.unreachable | sources.denied).items()):
        note(f"no data for {node}: {reason}")
    return build_report(store, live, sources, limit)
