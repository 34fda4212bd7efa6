"""The `kvctl lock` command, which runs a program only while it holds a distributed lock."""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import suppress
from typing import Annotated

import typer

from kvcommon import portable
from kvctl.cli.errors import CliError, ExitCode, error_for_reason, usage
from kvctl.cli.options import KEYS, Context, OperationTimeout, app, command
from kvctl.cli.output import Result, note
from kvctl.remote.store import open_client

GRACE_S = 2.0
"""The seconds between SIGTERM and SIGKILL.

The lock delay is one second longer, so that the command has exited before the next holder starts.
"""


@command(app, "lock", panel=KEYS, timeout=OperationTimeout)
def lock(
    context: Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the lock.")],
    argv: Annotated[
        list[str], typer.Argument(metavar="-- COMMAND...", help="Command to run, with its arguments.")
    ],
    ttl: Annotated[
        float,
        typer.Option(
            "--ttl", min=5, metavar="SECONDS", help="Time after which the lock is lost unless it is renewed."
        ),
    ] = 15,
    wait: Annotated[
        float | None,
        typer.Option(
            "--wait",
            "-w",
            min=0,
            metavar="SECONDS",
            help="Maximum time to wait for the lock; 0 fails immediately (default: no limit).",
        ),
    ] = None,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, help="Number of clients that may hold the lock at once.")
    ] = 1,
) -> Result:
    """Run a command while holding a lock, and exit with the command's exit code.

    The command receives the fencing token in KVCTL_LOCK_TOKEN. The exit code is 75 if the lock is not
    acquired in time. If the lock is lost, the command and its descendants are terminated and the exit code is
    76.
    """
    if not portable.IS_POSIX:
        raise usage(
            "kvctl lock needs a POSIX system to end the command reliably when the lock is lost",
            "on Windows, run it in WSL, or take the lock with the SDK",
        )
    from kvclient import KvError
    from kvctl.locking.supervised_process import exit_like, inherit_process_state, run_supervised

    path = shutil.which(argv[0])
    if path is None and os.sep in argv[0] and os.path.exists(argv[0]):
        message = f"{argv[0]!r} is not an executable file"
        raise CliError(ExitCode.NOT_EXECUTABLE, "NOT_EXECUTABLE", message, "check the file's permissions")
    if path is None:
        hint = "to run a shell command, use kvctl lock NAME -- sh -c '...'"
        raise CliError(
            ExitCode.COMMAND_NOT_FOUND, "COMMAND_NOT_FOUND", f"the program {argv[0]!r} was not found", hint
        )
    program = inherit_process_state(path, argv)
    if credentials := os.environb.get(b"KVCLIENT_CREDENTIALS"):  # --credentials also applies to the command.
        program.environment[b"KVCLIENT_CREDENTIALS"] = credentials
    with open_client(context, waits_for_cluster=wait != 0) as client:
        # This message is only informational. Acquiring the lock reports any error that matters.
        with suppress(KvError):
            holders = client.lock_queue(name, limit=limit, timeout=1) if sys.stderr.isatty() else []
            if len(holders) >= limit:
                names = ", ".join(context.encoding.shorten(holder.value) for holder in holders)
                note(f"{name} is held by {names}")
        with client.semaphore(name, limit, ttl=ttl, wait_timeout=wait, lock_delay=GRACE_S + 1) as held:
            program.environment[b"KVCTL_LOCK_TOKEN"] = b"%d" % held.fencing_token
            outcome = run_supervised(program, lambda: held.ttl_remaining, GRACE_S)
            if outcome.expired:
                held.check()
                raise error_for_reason(
                    "LOCK_LOST",
                    f"lock {name} was not renewed within {ttl:g} s, so the command was terminated",
                )
    exit_like(outcome.returncode)
