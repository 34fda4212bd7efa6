"""`kvctl status`: every node at a glance; what one types most.

Owns how a node's word about itself looks, as a row and as JSON.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated

import typer

from kvctl.cli.errors import CliError
from kvctl.cli.format import duration_text, enum_name, size_text
from kvctl.cli.format_status import failure_notes, leads_text, state_text, status_json, used_text
from kvctl.cli.options import CLUSTER, Answers, Context, app, command
from kvctl.cli.output import Part, Result
from kvctl.cli.refresh import EveryOption, watched
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.admin import Member

    Nodes = Mapping[Member, cluster_pb2.StatusResponse | CliError]
    """What each node says about itself, by its name and address."""


@command(app, "status", panel=CLUSTER)
def status(
    call: Context,
    shards: Annotated[
        bool, typer.Option("--shards", "-s", help="Also each node's part in each shard.")
    ] = False,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh, until Ctrl-C.")] = False,
    every: EveryOption = None,
) -> Result | Answers:
    """Show every node: state, leads, memory, space. Nodes that do not answer are shown as such."""

    def look() -> Result:
        nodes = ask(call)
        data = {"nodes": [status_json(*where, answer) for where, answer in nodes.items()]}
        parts: list[Part] = [
            nodes_table(nodes),
            *failure_notes({member.name: answer for member, answer in nodes.items()}),
        ]
        return Result(data, [*parts, "", shards_table(nodes)] if shards else parts)

    return watched(look, every) if watch or every else look()


def ask(call: Context) -> Nodes:
    """Every member's status, or why there is none."""
    from kvapi.v1 import cluster_pb2

    with call.admin() as admin:
        return admin.every(
            lambda stub, timeout_s: stub.Status.future(cluster_pb2.StatusRequest(), timeout=timeout_s)
        )


def nodes_table(nodes: Nodes) -> Table:
    """One row a node."""
    rows: list[list[object]] = []
    for (name, address), answer in nodes.items():
        if isinstance(answer, CliError):
            rows.append([name, address, answer.label, *[""] * 11])
            continue
        sizes = (answer.free_bytes, answer.log_size_bytes, answer.store_size_bytes)
        used = (
            f"{answer.store_used_bytes / answer.store_limit_bytes:.0%}" if answer.store_limit_bytes else "-"
        )
        pending = sum(shard.pending_eventual for shard in answer.shards)
        rows.append(
            [
                *(
                    name,
                    address,
                    state_text(answer),
                    duration_text(answer.uptime_ms / 1000),
                    leads_text(answer),
                ),
                *(size_text(answer.memory_bytes), used, *map(size_text, sizes), used_text(answer)),
                *(pending, answer.transport, answer.version),
            ]
        )
    wide = ["free", "log", "store", "in use", "pending", "transport", "version"]
    headers = ["node", "address", "state", "up", "leads", "memory", "used", *wide]
    return Table(
        headers, rows, right="up leads memory used free log store in use pending", wide=" ".join(wide)
    )


def shards_table(nodes: Nodes) -> Table:
    """One row a shard and node."""
    from kvapi.v1 import kv_pb2

    rows: list[list[object]] = []
    answers = [answer for answer in nodes.values() if not isinstance(answer, CliError)]
    for shard, node in sorted(
        ((shard, answer.node.name) for answer in answers for shard in answer.shards),
        key=lambda row: (row[0].shard, row[1]),
    ):
        lag = ", ".join(f"{follower} {entries}" for follower, entries in sorted(shard.lag.items()))
        indexes = [
            shard.applied_index,
            shard.commit_index,
            shard.last_index,
            shard.flushed_index,
            shard.first_index,
        ]
        counts = [shard.keys, shard.pending_eventual, shard.superseded]
        role = enum_name(kv_pb2.Role, shard.role)
        rows.append([shard.shard, node, role, shard.term, *indexes, *counts, lag, f"{shard.state_hash:016x}"])
    headers = [
        "shard",
        "node",
        "role",
        "term",
        "applied",
        "commit",
        "last",
        "flushed",
        "first",
        "keys",
        "pending",
    ]
    return Table(
        [*headers, "superseded", "lag", "state hash"],
        rows,
        right="shard term applied commit last flushed first keys pending superseded",
        wide="last flushed first pending superseded state hash",
    )
