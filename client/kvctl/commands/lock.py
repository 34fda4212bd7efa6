"""`kvctl lock`: runs a command while it holds a lock, and no longer."""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import suppress
from typing import Annotated

import typer

from kvctl.cli.errors import CliError, ExitCode, by_reason
from kvctl.cli.options import KEYS, Context, OperationTimeout, app, command
from kvctl.cli.output import Result, note
from kvctl.remote.store import open_client

GRACE_S = 2.0
"""Between SIGTERM and SIGKILL. The lease is longer by this and a second, so that the command is gone before the next begins."""


@command(app, "lock", panel=KEYS, timeout=OperationTimeout)
def lock(
    call: Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The lock.")],
    words: Annotated[
        list[str], typer.Argument(metavar="-- COMMAND...", help="What is run, with its arguments.")
    ],
    ttl: Annotated[
        float, typer.Option("--ttl", min=5, metavar="SECONDS", help="Lost when not renewed for so long.")
    ] = 15,
    wait: Annotated[
        float | None,
        typer.Option(
            "--wait", "-w", min=0, metavar="SECONDS", help="Give up then; 0: at once (default: never)."
        ),
    ] = None,
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, help="So many may hold it at once.")] = 1,
) -> Result:
    """Run a command under a lock, and answer its exit code. It finds the fencing token in KVCTL_LOCK_TOKEN.

    Exit code 75 if the lock was not free in time. If it is lost, the command and its children are ended: exit code 76.
    """
    from kvclient import KvError
    from kvctl.locking.supervised_process import exit_like, guarded, inherited

    path = shutil.which(words[0])
    if path is None and os.sep in words[0] and os.path.exists(words[0]):
        raise CliError(
            ExitCode.NOT_EXECUTABLE,
            "NOT_EXECUTABLE",
            f"{words[0]!r} is not an executable file",
            "check its mode",
        )
    if path is None:
        hint = "for a line of the shell: kvctl lock NAME -- sh -c '...'"
        raise CliError(
            ExitCode.COMMAND_NOT_FOUND, "COMMAND_NOT_FOUND", f"the program {words[0]!r} was not found", hint
        )
    program = inherited(path, words)
    if credentials := os.environb.get(b"KVCLIENT_CREDENTIALS"):  # --credentials also applies to the command.
        program.environment[b"KVCLIENT_CREDENTIALS"] = credentials
    with open_client(call, waits_for_cluster=wait != 0) as client:
        with suppress(
            KvError
        ):  # This is only a courtesy. Waiting for the lock reports any error that matters.
            if (
                sys.stderr.isatty()
                and len(holders := client.lock_queue(name, limit=limit, timeout=1)) >= limit
            ):
                note(
                    f"{name} is held by {', '.join(call.encoding.shorten(holder.value) for holder in holders)}"
                )
        with client.semaphore(name, limit, ttl=ttl, wait_timeout=wait, lock_delay=GRACE_S + 1) as held:
            program.environment[b"KVCTL_LOCK_TOKEN"] = b"%d" % held.fencing_token
            outcome = guarded(program, lambda: held.ttl_remaining, GRACE_S)
            if outcome.expired:
                held.check()
                raise by_reason(
                    "LOCK_LOST", f"lock {name} was not renewed within {ttl:g} s, so the command was ended"
                )
    exit_like(outcome.returncode)
