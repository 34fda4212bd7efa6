"""Formats a node's status as text and JSON."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from kvctl.cli.errors import NO_ANSWER, CliError
from kvctl.cli.format import duration_text, enum_name, message_json, size_text
from kvctl.cli.output import Notice

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2


def status_json(
    name: str, address: str, response: cluster_pb2.StatusResponse | CliError, *, wire_names: bool = False
) -> dict[str, Any]:
    """Return a node's status as JSON values, with hexadecimal state hashes.

    With `wire_names`, enum values keep their proto names.
    """
    if isinstance(response, CliError):
        return {"name": name, "address": address, "answers": False, "error": response.message}
    fields = message_json(response, wire_names=wire_names)
    for shard in fields["shards"]:
        shard["state_hash"] = f"{shard['state_hash']:016x}"
    return {"name": name, "address": address, "answers": True, **fields}


def failure_notes(responses: Mapping[str, object]) -> list[Notice]:
    """Return a notice for each node that denied access or failed TLS, since a table shows only a label."""
    return [
        Notice(f"{name}: {response.message}; {response.hint}")
        for name, response in responses.items()
        if isinstance(response, CliError) and response.label != NO_ANSWER
    ]


def state_text(response: cluster_pb2.StatusResponse) -> str:
    """Format a node's state, noting if it lacks space, is degraded or is cordoned."""
    space = ", no space" if response.out_of_space else ", full" if response.store_full else ""
    return member_state_text(response.node) + space


def member_state_text(member: cluster_pb2.Member) -> str:
    """Format a member's state, noting if it is degraded or cordoned."""
    from kvapi.v1 import message_pb2

    notes = ", degraded" * bool(member.degraded) + ", cordoned" * member.cordoned
    return enum_name(message_pb2.NodeState, member.state) + notes


def degraded_text(member: cluster_pb2.Member) -> str:
    """Explain why a member is degraded."""
    return f"{member.name} is degraded, because {member.degraded}"


def plan_text(node: cluster_pb2.NodeShards) -> str:
    """Return what a node waits for, or that it is being drained or removed, or else an empty string."""
    return node.waits_for or ("", "being drained", "being removed")[node.plan]


def snapshot_left_text(snapshot: cluster_pb2.SnapshotStatus) -> str:
    """Format the time that a snapshot still needs, or the reason why that is not known."""
    if snapshot.queued:
        return "queued"
    if snapshot.HasField("remaining_ms"):
        return duration_text(snapshot.remaining_ms / 1000)
    if snapshot.waiting:
        return f"waiting for {snapshot.follower}"
    return "installing" if snapshot.installing else "unknown"


def used_text(response: cluster_pb2.StatusResponse) -> str:
    """Format the store's used bytes and their limit, or return "" if the node reports neither."""
    if not (response.store_limit_bytes or response.store_used_bytes):
        return ""
    return f"{size_text(response.store_used_bytes)} of {size_text(response.store_limit_bytes)}"


def leads_text(response: cluster_pb2.StatusResponse) -> str:
    """Format the number of shards that a node leads and hosts, such as "3/8"."""
    from kvapi.v1 import kv_pb2

    return f"{sum(shard.role == kv_pb2.ROLE_LEADER for shard in response.shards)}/{len(response.shards)}"
