"""The `kvctl status` command, which shows an overview of all nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated

import typer

from kvctl.cli.errors import CliError, successes
from kvctl.cli.format import duration_text, enum_name, size_text
from kvctl.cli.format_status import (
    degraded_text,
    failure_notes,
    leads_text,
    snapshot_left_text,
    state_text,
    status_json,
    used_text,
)
from kvctl.cli.options import CLUSTER, Context, Results, app, command
from kvctl.cli.output import Part, Result
from kvctl.cli.refresh import EveryOption, refresh_periodically
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.admin import Member

    Nodes = Mapping[Member, cluster_pb2.StatusResponse | CliError]
    """The status of each member, or the error from fetching it."""


@command(app, "status", panel=CLUSTER)
def status(
    context: Context,
    shards: Annotated[
        bool, typer.Option("--shards", "-s", help="Also show the state of every replica.")
    ] = False,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh until Ctrl-C.")] = False,
    every: EveryOption = None,
) -> Result | Results:
    """Show each node's state, leaderships, memory and disk usage, including unreachable nodes."""

    def fetch_result() -> Result:
        with context.admin() as admin:
            nodes = admin.statuses()
        data = {"nodes": [status_json(*member, response) for member, response in nodes.items()]}
        parts: list[Part] = [
            nodes_table(nodes),
            *failure_notes({member.name: response for member, response in nodes.items()}),
            *(degraded_text(status.node) for status in successes(nodes).values() if status.node.degraded),
            *gossip_notes(nodes),
            *interpreted_notes(nodes),
        ]
        if any(status.snapshots for status in successes(nodes).values()):
            parts += ["", snapshots_table(nodes)]
        return Result(
            data,
            [*parts, "", shards_table(nodes)] if shards else parts,
            members=[member.name for member in nodes],
        )

    return refresh_periodically(fetch_result, every) if watch or every else fetch_result()


def nodes_table(nodes: Nodes) -> Table:
    """Return a table with one row per node."""
    rows: list[list[object]] = []
    for (name, address), response in nodes.items():
        if isinstance(response, CliError):
            rows.append([name, address, response.label, *[""] * 11])
            continue
        sizes = (response.free_bytes, response.log_size_bytes, response.store_size_bytes)
        limit_bytes = response.store_limit_bytes
        used = f"{response.store_used_bytes / limit_bytes:.0%}" if limit_bytes else "-"
        pending = response.handoff_eventual + sum(shard.pending_eventual for shard in response.shards)
        rows.append(
            [
                name,
                address,
                state_text(response),
                duration_text(response.uptime_ms / 1000),
                leads_text(response),
                size_text(response.memory_bytes),
                used,
                *map(size_text, sizes),
                used_text(response),
                pending,
                response.transport,
                response.version + build_text(response),
            ]
        )
    wide = ["free", "log", "store", "in use", "pending", "transport", "version"]
    headers = ["node", "address", "state", "up", "leads", "memory", "used", *wide]
    return Table(
        headers, rows, right="up leads memory used free log store in use pending", wide=" ".join(wide)
    )


def build_text(status: cluster_pb2.StatusResponse) -> str:
    """Return the suffix of a version that says whether the node is compiled, if the node reports that."""
    return (" compiled" if status.compiled else " interpreted") if status.HasField("compiled") else ""


def gossip_notes(nodes: Nodes) -> list[str]:
    """Return a note for each member that is suspected, or whose state kvctl knows only through gossip."""
    from kvapi.v1 import message_pb2

    statuses = successes(nodes).values()
    notes = []
    for (name, _), response in nodes.items():
        reports = [status.gossiped_peers[name] for status in statuses if name in status.gossiped_peers]
        states = {enum_name(message_pb2.NodeState, report.state) for report in reports if report.state}
        suspecting = {report.suspected_by for report in reports if report.suspected_by}
        facts = []
        if states and isinstance(response, CliError):
            facts.append(" or ".join(sorted(states)))
        if suspecting:
            facts.append(f"suspected by {', '.join(sorted(suspecting))}")
        if facts:
            notes.append(f"according to gossip, {name} is {' and '.join(facts)}")
    return notes


def interpreted_notes(nodes: Nodes) -> list[str]:
    """Return a note that names the nodes without compiled code, if there are any."""
    statuses = successes(nodes).values()
    names = [status.node.name for status in statuses if status.HasField("compiled") and not status.compiled]
    return [f"not compiled, and therefore slower: {', '.join(names)}"] if names else []


def snapshots_table(nodes: Nodes) -> Table:
    """Return a table with one row per snapshot that is in flight or queued."""
    rows: list[list[object]] = []
    for status in successes(nodes).values():
        for snapshot in status.snapshots:
            names = [f"shard {snapshot.shard}", status.node.name, snapshot.follower]
            if snapshot.queued:
                rows.append([*names, "", "", "", snapshot_left_text(snapshot)])
                continue
            rows.append(
                [
                    *names,
                    f"{100 * snapshot.sent_rows // max(1, snapshot.total_rows)}%",
                    size_text(snapshot.sent_bytes),
                    duration_text(snapshot.elapsed_ms / 1000),
                    snapshot_left_text(snapshot),
                ]
            )
    headers = ["snapshot", "from", "to", "done", "sent", "elapsed", "left"]
    return Table(headers, rows, right="done sent elapsed left")


def shards_table(nodes: Nodes) -> Table:
    """Return a table with one row per replica."""
    from kvapi.v1 import kv_pb2

    rows: list[list[object]] = []
    replicas = [(shard, status.node.name) for status in successes(nodes).values() for shard in status.shards]
    for shard, node in sorted(replicas, key=lambda replica: (replica[0].shard, replica[1])):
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
    numbers = "term applied commit last flushed first keys pending superseded"
    headers = ["shard", "node", "role", *numbers.split(), "lag", "state hash"]
    return Table(
        headers, rows, right=f"shard {numbers}", wide="last flushed first pending superseded state hash"
    )
