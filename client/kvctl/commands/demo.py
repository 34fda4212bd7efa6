"""`kvctl demo`: the command around `kvctl.demo.run`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from kvctl.cli.options import PLAYGROUND, Context, Transport, app, command
from kvctl.cli.output import Result


@command(app, "demo", panel=PLAYGROUND)
def demo(
    call: Context,
    json_file: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Also write the figures to a file.")
    ] = None,
    transport: Annotated[Transport | None, typer.Option("--transport", help="What carries gRPC.")] = None,
    base_port: Annotated[
        int | None,
        typer.Option(
            "--base-port", min=1, max=65533, help="The daemons' first port (default: three free ones)."
        ),
    ] = None,
) -> Result:
    """Show a cluster at work: three daemons, a steady load, a crash, a partition; the numbers are the run's."""
    from kvctl.demo.run import run_demo

    run_demo(json_path=json_file, transport=transport or "", directory=call.directory, base_port=base_port)
    return Result()
