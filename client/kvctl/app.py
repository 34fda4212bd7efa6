"""Defines the root `kvctl` command and registers all subcommands.

Commands import slow dependencies such as gRPC and the SDK lazily, so that help and shell completion stay
fast.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import Annotated

import typer

from kvcommon.interrupts import interruptible
from kvctl.cli.errors import ExitCode
from kvctl.cli.options import (
    Context,
    CredentialsOption,
    DirOption,
    EndpointsOption,
    OutputOption,
    TimeoutOption,
    app,
    report_error,
)
from kvctl.cli.output import Output
from kvctl.cli.stdio import discard_output, prepare

COMMANDS = (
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
    "cert",
    "access",
    "playground",
    "demo",
)
"""The modules in `kvctl.commands`, in the order in which the help lists their commands."""


def show_version(requested: bool) -> None:
    """Print the version and exit if --version was given."""
    if requested:
        from importlib.metadata import PackageNotFoundError, version

        try:
            print(f"kvctl {version('kvnode-client')}")
        except PackageNotFoundError:
            print("kvctl (version unknown: the package is not installed)")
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
    """Read and write keys, and administer a kvnode cluster."""
    context.obj = Context(endpoints, directory, output or Output.TABLE, timeout)


for module in COMMANDS:
    import_module(f"kvctl.commands.{module}")


def main() -> None:
    """Run the command line and exit with the command's exit code."""
    # gRPC's own connection logs would clutter kvctl's error messages.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    prepare()
    try:
        with interruptible():
            try:
                app()
            except SystemExit as system_exit:
                if system_exit.code == ExitCode.INTERRUPTED:
                    discard_output()  # A flush could wait forever for the reader of a pipe.
                raise
            finally:
                sys.stdout.flush()
    except OSError as error:  # Printing the help, the version or completions failed.
        sys.exit(int(report_error(error, as_json=False)))
