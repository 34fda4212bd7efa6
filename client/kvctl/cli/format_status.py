"""A node's word about itself, for people and programs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from kvctl.cli.errors import NO_ANSWER, CliError
from kvctl.cli.format import as_plain, enum_name, size_text
from kvctl.cli.output import Notice

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2


def status_json(
    name: str, address: str, answer: cluster_pb2.StatusResponse | CliError, *, wire_names: bool = False
) -> dict[str, Any]:
    """One node's status for programs; state hashes in hexadecimal. `wire_names`: as for `as_plain`."""
    if isinstance(answer, CliError):
        return {"name": name, "address": address, "answers": False, "error": answer.message}
    plain = as_plain(answer, wire_names=wire_names)
    for shard in plain["shards"]:
        shard["state_hash"] = f"{shard['state_hash']:016x}"
    return {"name": name, "address": address, "answers": True, **plain}


def failure_notes(answers: Mapping[str, object]) -> list[Notice]:
    """Explain, by node name, the failures that a table can only label: denied access and failures of TLS."""
    return [
        Notice(f"{name}: {answer.message}; {answer.hint}")
        for name, answer in answers.items()
        if isinstance(answer, CliError) and answer.label != NO_ANSWER
    ]


def state_text(answer: cluster_pb2.StatusResponse) -> str:
    """A node's state, and whether it refuses writes."""
    from kvapi.v1 import message_pb2

    space = ", no space" if answer.out_of_space else ", full" if answer.store_full else ""
    return enum_name(message_pb2.NodeState, answer.node.state) + space


def used_text(answer: cluster_pb2.StatusResponse) -> str:
    """Format the store's bytes in use and their limit. A node of the previous release reports neither."""
    if not (answer.store_limit_bytes or answer.store_used_bytes):
        return ""
    return f"{size_text(answer.store_used_bytes)} of {size_text(answer.store_limit_bytes)}"


def leads_text(answer: cluster_pb2.StatusResponse) -> str:
    """How many of its shards a node leads: 3/8."""
    from kvapi.v1 import kv_pb2

    return f"{sum(shard.role == kv_pb2.ROLE_LEADER for shard in answer.shards)}/{len(answer.shards)}"
