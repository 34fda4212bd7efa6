"""Creates, queries and validates a `ClusterMap`, which lists the members and each shard's replicas."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from itertools import pairwise
from typing import NamedTuple

from kvapi.v1 import cluster_pb2, members_pb2
from kvcommon.member_names import SEPARATOR, node_of
from kvnode.protocol.placement.allocator import allocate
from kvnode.types import NodeName, Shard

ClusterMap = members_pb2.ClusterMap
FIRST_EPOCH = 1
"""The epoch of the map that a cluster is bootstrapped with. That map is not in any log."""
HOLDS = cluster_pb2.MEMBER_PLAN_UNSPECIFIED
REMOVE = cluster_pb2.MEMBER_PLAN_REMOVE


class InitialMember(NamedTuple):
    """A node that takes part in bootstrapping a cluster."""

    address: str
    uid: str
    zone: str = ""


def initial_map(
    founders: Mapping[NodeName, InitialMember], shards: int, copies: int, history: int, version: int
) -> ClusterMap:
    """Return a new cluster's map. `history` is its generation: 64 random bits that identify the cluster."""
    first = ClusterMap(
        epoch=FIRST_EPOCH, history=history, copies=copies, level=version, taken=sorted(founders)
    )
    for name, founder in sorted(founders.items()):
        first.members.add(name=name, address=founder.address, uid=founder.uid, zone=founder.zone)
    zones = {name: founder.zone for name, founder in founders.items()}
    for voters, followers in allocate(zones, shards, copies):
        first.shards.add(now=members_pb2.Replicas(voters=voters, followers=followers))
    return first


def member_of(cluster_map: ClusterMap, name: NodeName) -> members_pb2.MapMember | None:
    """Return the member with this name. For a node name, fall back to the node's latest member."""
    found = [other for other in cluster_map.members if name in (other.name, node_of(other.name))]
    return next(
        (other for other in found if other.name == name and other.plan != REMOVE),
        found[-1] if found else None,
    )


def member_with(cluster_map: ClusterMap, uid: str) -> members_pb2.MapMember | None:
    """Return the member whose data directory has this uid, if any."""
    return next((other for other in cluster_map.members if other.uid == uid), None)


def next_name(cluster_map: ClusterMap, node: str) -> NodeName:
    """Return a never-used member name for a node's new data directory: n3, n3~2, n3~3 (invariant 22)."""
    latest = next((name for name in cluster_map.taken if node_of(name) == node), None)
    if latest is None:
        return node
    return f"{node}{SEPARATOR}{int(latest.partition(SEPARATOR)[2] or 1) + 1}"


def record_member_name(cluster_map: ClusterMap, name: NodeName) -> None:
    """Record `name` as the latest member name of its node."""
    names = [other for other in cluster_map.taken if node_of(other) != node_of(name)]
    del cluster_map.taken[:]
    cluster_map.taken.extend([*names, name])


def names_in(replicas: members_pb2.Replicas) -> list[NodeName]:
    """Return the voters, followed by the non-voters."""
    return [*replicas.voters, *replicas.followers]


def replicas_of(shard: members_pb2.MapShard) -> dict[NodeName, None]:
    """Return the members that host the shard now or will host it after its current move."""
    return dict.fromkeys(names_in(shard.now) + names_in(shard.next))


def wanted(shard: members_pb2.MapShard) -> members_pb2.Replicas:
    """Return the shard's target replicas, which are the current ones unless it is moving."""
    return shard.next if shard.HasField("next") else shard.now


def added(before: members_pb2.Replicas, after: members_pb2.Replicas) -> list[NodeName]:
    """Return the members that have a replica in `after` and none in `before`."""
    existing = names_in(before)
    return [name for name in names_in(after) if name not in existing]


def is_move_obsolete(cluster_map: ClusterMap, shard: Shard) -> bool:
    """Return True if the shard is moving to a member that is now being drained or removed."""
    placement = cluster_map.shards[shard]
    staying = [other.name for other in cluster_map.members if other.plan == HOLDS]
    return any(name not in staying for name in added(placement.now, placement.next))


def held_by(cluster_map: ClusterMap, name: NodeName) -> list[Shard]:
    """Return the shards that the member hosts now or will host after the current moves."""
    return [number for number, shard in enumerate(cluster_map.shards) if name in replicas_of(shard)]


def successor(cluster_map: ClusterMap) -> ClusterMap:
    """Return a copy of the map with the next epoch, for the caller to modify."""
    next_map = deepcopy(cluster_map)
    next_map.epoch += 1
    return next_map


def shard_counts(cluster_map: ClusterMap) -> list[int]:
    """Return every number of shards that the cluster has had, ending with the present one."""
    return [*(split.shards_before for split in cluster_map.splits), len(cluster_map.shards)]


def validate_map(cluster_map: ClusterMap, counts: Sequence[int]) -> str | None:
    """Return the reason why the map is invalid for a cluster with these `shard_counts`, or None if valid.

    The map may be from before or after splits that `counts` has.
    """
    names = dict.fromkeys(member.name for member in cluster_map.members)
    if not 0 < cluster_map.epoch < 1 << 62 or not cluster_map.history or not cluster_map.copies:
        return (
            f"invalid cluster map: epoch={cluster_map.epoch}, generation={cluster_map.history}, "
            f"replication_factor={cluster_map.copies} (none may be 0, and the epoch must be below 2^62)"
        )
    stated = shard_counts(cluster_map)
    if any(own != other for own, other in zip(counts, stated, strict=False)):
        return f"the map has {stated[-1]} shards, the cluster has {counts[-1]}"
    steps = stated + [cluster_map.split.shards] * cluster_map.HasField("split")
    if [split.shards_after for split in cluster_map.splits] != stated[1:] or not all(
        0 < before < after and after % before == 0 for before, after in pairwise(steps)
    ):
        return f"the map's splits lead through impossible numbers of shards: {steps[:16]}"
    if not names or "" in names or len(names) != len(cluster_map.members):
        return "the map must list at least one member, each with a unique, non-empty name"
    for number, shard in enumerate(cluster_map.shards):
        if not shard.now.voters or (shard.HasField("next") and not shard.next.voters):
            return f"shard {number} has no voters"
        if unknown := [name for name in replicas_of(shard) if name not in names]:
            return f"shard {number} has a replica on {unknown[0][:64]!r}, which is not a member"
    return None


def receivers(cluster_map: ClusterMap) -> list[NodeName]:
    """Return the members that are receiving a new replica."""
    return [name for placement in cluster_map.shards for name in added(placement.now, placement.next)]


def peers_in(cluster_map: ClusterMap, me: NodeName) -> dict[NodeName, str]:
    """Return the addresses of the members other than `me` that have joined."""
    return {member.name: member.address for member in cluster_map.members if member.uid and member.name != me}
