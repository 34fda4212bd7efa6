"""Defines the root `kvctl` command, which loads only the subcommand that is invoked.

`--help-all` and shell completion load all subcommands. To keep both fast, the subcommands import slow
dependencies such as gRPC and the SDK lazily.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.main import get_group

from kvcommon import __version__
from kvcommon.interrupts import interruptible
from kvctl.cli.errors import ExitCode
from kvctl.cli.options import (
    Context,
    CredentialsOption,
    DirOption,
    EndpointsOption,
    OutputOption,
    app,
    report_error,
    timeout_option,
)
from kvctl.cli.output import Output
from kvctl.cli.parser import Program
from kvctl.cli.stdio import discard_output, prepare

COMMANDS = {
    **dict.fromkeys(("put", "set", "get", "del", "delete", "rm", "pop", "cas"), "keys"),
    **dict.fromkeys(("expire", "touch", "persist", "ping"), "keys"),
    **dict.fromkeys(("incr", "increment", "range", "ls", "history", "write-status"), "keys"),
    "watch": "watch",
    "lock": "lock",
    **dict.fromkeys(("export", "import"), "import_export"),
    "status": "status",
    **dict.fromkeys(("locate", "liveness", "topology", "transfer-leader", "superseded", "events"), "inspect"),
    "backup": "backup",
    "restore": "restore",
    "stats": "stats",
    "top": "top",
    "health": "health",
    "split": "split",
    "latency": "latency",
    "ui": "ui",
    "report": "report",
    "availability": "availability",
    "bench": "bench",
    "whoami": "access",
    "demo": "demo",
    "lease": "lease",
    "txn": "txn",
    "node": "node",
    "quarantine": "quarantine",
    "etcd": "etcd",
    "trace": "trace",
    "fault": "fault",
    "cert": "cert",
    **dict.fromkeys(("role", "user", "token"), "access"),
    **dict.fromkeys(("cluster", "playground"), "playground"),
}
"""The module in `kvctl.commands` of each top-level command, synonym and group, in the order of the help."""

EVERYDAY_HELP = """\
Usage: kvctl COMMAND [ARGS]...

Read and write keys, and administer a kvnode cluster.

  put KEY VALUE         Write a key.
  get KEY               Read a key.
  del KEY               Delete a key.
  range PREFIX          List keys and their values.
  watch PREFIX          Print changes as they happen.
  lock NAME -- COMMAND  Run a command while holding a lock.

  health                Find out what is wrong, and which command to run next.
  status                Show each node's state, memory and disk usage.
  ui                    Show the cluster in your browser.
  backup PATH           Take a backup.
  cluster up            Start a local cluster for experiments.

Choose the cluster with --endpoints HOST:PORT, and get JSON with -o json.

  kvctl COMMAND --help  Explain a command and its options.
  kvctl --help-all      List all commands, common options and exit codes."""
"""The text of `kvctl --help`, which must fit on a screen of 24 lines and 80 columns."""

EPILOG = (
    "Exit codes: 0 ok, 1 not found, 2 usage, 3 compare failed, 4 unavailable or no leader, "
    "5 outcome unknown, "
    "6 rejected (overloaded, no space, conflict, permission denied), 7 internal error, "
    "8 playground or demo failed, 9 cannot write output, 75 lock busy, 76 lock lost."
)


class LazyCommands(Mapping[str, Any]):
    """The top-level commands by name. Each is imported and built when it is first looked up."""

    def __init__(self) -> None:
        self._built: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            import_module(f"kvctl.commands.{COMMANDS[name]}")
            # typer builds all commands of a `Typer` at once, so this one holds only the requested command.
            selected = typer.Typer()
            selected.registered_commands = [info for info in app.registered_commands if info.name == name]
            selected.registered_groups = [info for info in app.registered_groups if info.name == name]
            self._built[name] = get_group(selected).commands[name]
        return self._built[name]

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def __len__(self) -> int:
        return len(COMMANDS)


class LazyProgram(Program):
    """The root command, with the subcommands in `COMMANDS`."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings | {"commands": LazyCommands()})

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of the commands without loading them."""
        return list(self.commands)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the everyday commands. Like typer's own method, it leaves the formatter empty."""
        print(EVERYDAY_HELP)


program = typer.Typer(
    name="kvctl",
    cls=LazyProgram,
    no_args_is_help=True,
    epilog=EPILOG,
    context_settings={"help_option_names": ["--help", "-h"]},
    pretty_exceptions_enable=False,
)


def show_version(requested: bool) -> None:
    """Print the version and exit if --version was given."""
    if requested:
        print(f"kvctl {__version__}")
        raise SystemExit(0)


def show_all_commands(context: typer.Context, requested: bool) -> None:
    """Print typer's complete help and exit if --help-all was given."""
    if requested and not context.resilient_parsing:
        assert isinstance(context.command, Program)
        formatter = context.make_formatter()
        Program.format_help(context.command, context, formatter)
        print(formatter.getvalue(), end="")  # It has the text if TYPER_USE_RICH is off.
        raise SystemExit(0)


@program.callback()
def root(
    context: typer.Context,
    endpoints: EndpointsOption = None,
    credentials: CredentialsOption = None,
    directory: DirOption = None,
    output: OutputOption = None,
    timeout: Annotated[
        float | None, timeout_option("Timeout. Each command's help states its default.")
    ] = None,
    version: Annotated[
        bool, typer.Option("--version", callback=show_version, is_eager=True, help="Show the version.")
    ] = False,
    help_all: Annotated[
        bool, typer.Option("--help-all", callback=show_all_commands, is_eager=True, help="List all commands.")
    ] = False,
) -> None:
    """Read and write keys, and administer a kvnode cluster."""
    context.obj = Context(endpoints, directory, output or Output.TABLE, timeout, credentials=credentials)


def main() -> None:
    """Run the command line and exit with the command's exit code."""
    # gRPC's own connection logs would clutter kvctl's error messages.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    prepare()
    try:
        with interruptible():
            try:
                program()
            except SystemExit as system_exit:
                if system_exit.code == ExitCode.INTERRUPTED:
                    discard_output()  # A flush could wait forever for the reader of a pipe.
                raise
            finally:
                sys.stdout.flush()
    except OSError as error:  # Printing the help, the version or completions failed.
        sys.exit(int(report_error(error, as_json=False)))
