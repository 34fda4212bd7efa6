"""The `kvctl demo` command and its options. The scenario is in `kvctl.demo.run`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from kvctl.cli.options import PLAYGROUND, Context, Transport, app, command
from kvctl.cli.output import Result


@command(app, "demo", panel=PLAYGROUND)
def demo(
    context: Context,
    json_file: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Also write the results to FILE as JSON.")
    ] = None,
    transport: Annotated[
        Transport | None, typer.Option("--transport", help="gRPC implementation of the nodes and the client.")
    ] = None,
    base_port: Annotated[
        int | None,
        typer.Option(
            "--base-port", min=1, max=65533, help="First of the three ports to use (default: any free ports)."
        ),
    ] = None,
) -> Result:
    """Run a guided demo of a local three-node cluster under load and failures.

    The demo splits the shard, crashes a leader, isolates a node, and then verifies that no acknowledged write
    was lost.
    """
    from kvctl.demo.run import run_demo

    run_demo(json_path=json_file, transport=transport or "", directory=context.directory, base_port=base_port)
    return Result()
