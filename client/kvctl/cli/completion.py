"""What the shell offers for a node's name and a shard's number.

Owns where the words come from: a playground's files, else any node that answers at once. Never fails, never prints, never waits
for long: whoever presses the tab key asked for nothing more.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import typer

from kvctl.cli.options import Context

ANSWER_TIMEOUT_S = 0.4


def complete_node(context: typer.Context, incomplete: str) -> list[str]:
    """Names of the cluster's nodes."""
    return [name for name in _known(context)[0] if name.startswith(incomplete)]


def complete_shard(context: typer.Context, incomplete: str) -> list[str]:
    """Numbers of the cluster's shards."""
    return [str(shard) for shard in range(_known(context)[1]) if str(shard).startswith(incomplete)]


def complete_daemon(context: typer.Context, incomplete: str) -> list[str]:
    """Names of the playground's nodes that are not on the command line yet, for `kvctl cluster`."""
    from kvctl.playground.current import directory_of

    given = context.params.get("names") or ()
    with contextlib.suppress(Exception):
        names = _in_playground(directory_of(_call(context).directory))[0]
        return [name for name in names if name.startswith(incomplete) and name not in given]
    return []


def _known(context: typer.Context) -> tuple[list[str], int]:
    """The nodes' names, and how many shards there are."""
    with contextlib.suppress(Exception):  # whatever it is, the shell wants words or nothing
        call = _call(context)
        return _in_playground(call.playground) if call.playground is not None else _asked(call)
    return [], 0


def _in_playground(directory: Path) -> tuple[list[str], int]:
    from kvctl.playground.files import PlaygroundFiles

    record = PlaygroundFiles(directory).load()
    return list(record.nodes), record.shards


def _asked(call: Context) -> tuple[list[str], int]:
    from kvctl.remote.admin import Admin

    with Admin(call.endpoints, ANSWER_TIMEOUT_S) as admin:
        shape = admin.topology()
    return [member.name for member in shape.members], len(shape.shards)


def _call(context: typer.Context) -> Context:
    """The common options so far: of the command, else of the program."""
    above = context.find_root().params

    def option(name: str) -> Any:
        return context.params.get(name) or above.get(name)

    directory = option("directory")
    return Context(option("endpoints"), None if directory is None else Path(directory))
