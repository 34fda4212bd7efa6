"""The `kvctl lease list` and `kvctl lease revoke` commands."""

from __future__ import annotations

from typing import Annotated

import typer

from kvctl.activity.leases import fetch_leases
from kvctl.cli.errors import not_found
from kvctl.cli.format import duration_text
from kvctl.cli.options import KEYS, Context, OperationTimeout, command, command_group
from kvctl.cli.output import Notice, Part, Result
from kvctl.cli.table import Table
from kvctl.remote.store import open_client

KEYS_SHOWN = 3

group = command_group("lease", KEYS, "List and revoke leases, including those of locks.")


@command(group, "list", "ls", takes_bytes=True, timeout=OperationTimeout)
def list_(
    context: Context,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, help="Maximum number of leases to show.")
    ] = 100,
) -> Result:
    """List the active leases with their remaining time and first keys."""
    with open_client(context) as client:
        found = fetch_leases(client, limit)
    data = []
    rows = []
    for lease in found.leases:
        keys = [context.encoding.json_field("key", key) for key in lease.keys]
        data.append(
            {
                "lease": str(lease.id),
                "ttl_s": lease.ttl,
                "ttl_remaining_s": lease.ttl_remaining,
                "first_keys": keys,
            }
        )
        more = " and more" if len(lease.keys) > KEYS_SHOWN else ""
        shown = " ".join(map(context.encoding.encode, lease.keys[:KEYS_SHOWN])) + more
        rows.append([str(lease.id), duration_text(lease.ttl), duration_text(lease.ttl_remaining), shown])
    table = Table(["lease", "ttl", "remaining", "keys"], rows, right="ttl remaining", data="keys")
    parts: list[Part] = [table if rows else "no leases"]
    if found.has_more:
        parts.append(Notice("there are more leases: raise --limit, or see the total in kvctl stats"))
    return Result({"leases": data, "more": found.has_more}, parts)


@command(group, "revoke")
def revoke(
    context: Context,
    lease: Annotated[int, typer.Argument(metavar="LEASE", help="Lease id, as shown by kvctl lease list.")],
) -> Result:
    """Revoke a lease and delete its keys.

    The holder notices only at its next renewal, so until then a lock may have two holders. Stop the holder's
    process first. Exits with code 1 if the lease does not exist.
    """
    context.ignore_namespace("a lease may have keys in any namespace")
    with open_client(context) as client:
        if not client.revoke_lease(lease):
            raise not_found(f"lease {lease} has expired or does not exist", "see kvctl lease list")
    return Result({"lease": str(lease), "revoked": True}, ["revoked"])
