"""The command line's root: `kvctl` itself, and which files its commands are in.

Whatever is slow to import (gRPC, rich, the SDK) is imported inside the commands, so that help and completion are quick.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import Annotated

import typer

from kvctl.cli.errors import ExitCode
from kvctl.cli.interrupts import interruptible
from kvctl.cli.options import (
    Context,
    CredentialsOption,
    DirOption,
    EndpointsOption,
    OutputOption,
    TimeoutOption,
    app,
)
from kvctl.cli.options import report as report_failure
from kvctl.cli.output import Output
from kvctl.cli.stdio import discard_output, prepare

COMMANDS = (
    *(
        "keys",
        "watch",
        "lock",
        "lease",
        "txn",
        "import_export",
        "status",
        "inspect",
        "node",
        "backup",
        "stats",
        "health",
        "latency",
        "report",
        "trace",
        "availability",
        "bench",
        "fault",
    ),
    *("cert", "access", "playground", "demo"),
)
"""The files in `kvctl/commands/`, in the order in which help shows what they add."""


def show_version(wanted: bool) -> None:
    """--version"""
    if wanted:
        from importlib.metadata import PackageNotFoundError, version

        try:
            print(f"kvctl {version('kvnode-client')}")
        except PackageNotFoundError:
            print("kvctl, from a checkout that is not installed")
        raise SystemExit(0)


@app.callback()
def root(
    context: typer.Context,
    endpoints: EndpointsOption = None,
    credentials: CredentialsOption = None,
    directory: DirOption = None,
    output: OutputOption = None,
    timeout: TimeoutOption = None,
    version: Annotated[
        bool, typer.Option("--version", callback=show_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """Read, write and look after a kvnode cluster."""
    context.obj = Context(endpoints, directory, output or Output.TABLE, timeout)


for file in COMMANDS:
    import_module(f"kvctl.commands.{file}")


def main() -> None:
    """The program."""
    os.environ.setdefault(
        "GRPC_VERBOSITY", "NONE"
    )  # gRPC's own remarks about connections are not for kvctl's users
    prepare()
    try:
        with interruptible():
            try:
                app()
            except SystemExit as ending:
                if ending.code == ExitCode.INTERRUPTED:
                    discard_output()  # A flush could wait forever for the reader of a pipe.
                raise
            finally:
                sys.stdout.flush()
    except OSError as error:  # of what the parser prints: help, the version, completion
        sys.exit(int(report_failure(error, as_json=False)))
