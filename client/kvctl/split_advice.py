"""Decides when kvctl suggests a split of the shards. A split never starts by itself."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from kvctl.cli.errors import CliError
from kvctl.cli.format import count_text
from kvctl.cli.format_status import used_text

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.admin import Admin

SHARDS_PER_NODE = 2
USED_WARNING_RATIO = 0.4
"""The used part of a store at which a split is suggested. Its copy no longer fits a little below one half."""


def split_advice(
    topology: cluster_pb2.TopologyResponse, statuses: Mapping[str, cluster_pb2.StatusResponse]
) -> dict[str, str]:
    """Describe the split that is in progress, or the reasons to start one. Each text maps to its command.

    A cluster that has a shard for each node has enough of them, however full its stores are.
    """
    if topology.split_target:
        return {running_text(topology.split_target): "kvctl split"}
    shards = len(topology.shards)
    nodes = topology.hosts
    if not 0 < shards < nodes:
        return {}
    command = f"kvctl split {-(-SHARDS_PER_NODE * nodes // shards) * shards}"
    advice = []
    if (used := shards * topology.copies) < nodes:
        advice.append(
            f"with {count_text(shards, 'shard')}, only {used} of the {nodes} nodes can hold data: "
            f"to use all of them, run {command}"
        )
    ratios = {
        name: status.store_used_bytes / status.store_limit_bytes
        for name, status in statuses.items()
        if status.store_limit_bytes
    }
    fullest = max(ratios, key=ratios.__getitem__, default="")
    if fullest and ratios[fullest] >= USED_WARNING_RATIO:
        advice.append(
            f"{fullest} uses {used_text(statuses[fullest])}, and a split needs as much free space as the "
            f"data takes: if the cluster is to grow, run {command} soon, or first add space"
        )
    return dict.fromkeys(advice, command)


def advice_after_add(admin: Admin, epoch: int) -> list[str]:
    """Suggest a split if the cluster map of this epoch has too few shards for its members."""
    with suppress(CliError):  # The node has been added, so the command must not fail.
        admin.restart_timeout()
        topology = admin.topology()
        if topology.epoch < epoch:
            admin.prefer_leader(topology, 0)
            topology = admin.topology()
        return list(split_advice(topology, {}))
    return []


def running_text(target: int) -> str:
    """Describe a split into `target` shards that is in progress."""
    return f"a split into {target} shards is in progress: run kvctl split to follow it"
