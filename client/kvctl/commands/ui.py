"""The `kvctl ui` command, which serves the console on a loopback address.

`kvctl.console` is imported inside the command to keep the start-up of kvctl fast.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from kvctl.cli.options import CLUSTER, Context, Results, app, command, timeout_option
from kvctl.cli.output import Notice, Result

TIMEOUT_S = 2.0
QueryTimeout = Annotated[float | None, timeout_option("Timeout for each query of the nodes (default: 2).")]


@command(app, "ui", panel=CLUSTER, timeout=QueryTimeout)
def ui(
    context: Context,
    files: Annotated[
        list[Path] | None,
        typer.Argument(metavar="[FILE]...", help="Trace files or directories. Default: query the cluster."),
    ] = None,
    port: Annotated[
        int, typer.Option("--port", min=0, max=65_535, help="Port on 127.0.0.1. 0 picks a free port.")
    ] = 0,
    write: Annotated[
        bool | None,
        typer.Option("--write/--read-only", help="Allow changes. Default: only in a playground."),
    ] = None,
) -> Results:
    """Serve a live console for your browser: health, latency, keys and activity.

    The console uses your credentials, and admits only a browser that has opened the printed URL. If you pass
    trace files, the cluster is queried only if you also pass --endpoints or --dir.
    """
    from kvctl.console.server import Server
    from kvctl.console.sources import Sources

    has_cluster = not files or bool(context.endpoints_option or context.directory)
    # Another playground may become the default while the console runs, so the choice is made only once.
    playground = context.playground
    context = replace(
        context,
        endpoints_option=context.endpoints_option if playground or context.url_source else context.url,
        directory=playground,
        timeout_option_s=context.timeout_option_s or TIMEOUT_S,
    )
    may_write = has_cluster and (playground is not None if write is None else write)
    sources = Sources(context if has_cluster else None, files or [], may_write=may_write)
    with closing(sources), closing(Server(sources, port)) as server:
        mode = "may change the cluster" if may_write else "is read-only"
        notice = Notice(f"open this URL in a browser; the console {mode}; press Ctrl-C to stop it")
        yield Result({"url": server.url, "writable": may_write}, [server.url, notice])
        server.run()
