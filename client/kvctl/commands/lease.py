"""`kvctl lease list | revoke`: the leases that applications hold."""

from __future__ import annotations

from itertools import islice
from typing import Annotated

import typer

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format import duration_text
from kvctl.cli.options import KEYS, Context, OperationTimeout, app, command
from kvctl.cli.output import Notice, Part, Result
from kvctl.cli.table import Table
from kvctl.remote.store import open_client

KEYS_SHOWN = 3

group = typer.Typer(
    no_args_is_help=True, help="See the leases of applications and their locks, and end them."
)
app.add_typer(group, name="lease", rich_help_panel=KEYS)


@command(group, "list", "ls", takes_bytes=True, timeout=OperationTimeout)
def list_(
    call: Context,
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, help="Show at most this many.")] = 100,
) -> Result:
    """Show the leases that live, with what is left of their time, and their first keys."""
    with open_client(call) as client:
        found = list(islice(client.list_leases(), limit + 1))
    data = []
    rows = []
    for one in found[:limit]:
        keys = [call.encoding.json_field("key", key) for key in one.keys]
        data.append({"lease": str(one.id), "ttl_s": one.ttl, "left_s": one.ttl_remaining, "first_keys": keys})
        shown = " ".join(map(call.encoding.encode, one.keys[:KEYS_SHOWN])) + " and more" * (
            len(one.keys) > KEYS_SHOWN
        )
        rows.append([str(one.id), duration_text(one.ttl), duration_text(one.ttl_remaining), shown])
    parts: list[Part] = [
        Table(["lease", "ttl", "left", "keys"], rows, right="ttl left", data="keys") if rows else "no leases"
    ]
    if len(found) > limit:
        parts.append(Notice("there are more: give a greater --limit; kvctl stats counts them"))
    return Result({"leases": data, "more": len(found) > limit}, parts)


@command(group, "revoke")
def revoke(
    call: Context,
    lease: Annotated[int, typer.Argument(metavar="LEASE", help="As kvctl lease list shows it.")],
) -> Result:
    """End a lease, and delete its keys. Exit code 1 if it had ended.

    Its holder hears of it only with its next renewal: until then a lock may have two holders. End the process first.
    """
    with open_client(call) as client:
        if not client.revoke_lease(lease):
            raise CliError(
                ExitCode.NOT_FOUND,
                "NOT_FOUND",
                f"lease {lease} has ended, or never was",
                "see kvctl lease list",
            )
    return Result({"lease": str(lease), "revoked": True}, ["revoked"])
