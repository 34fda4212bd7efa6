"""What a `ClusterMap` says, and the first one of a new cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvapi.v1 import cluster_pb2, members_pb2
from kvnode.protocol.placement.allocator import deal
from kvnode.types import NodeName, Shard

ClusterMap = members_pb2.ClusterMap
FIRST_EPOCH = 1
HOLDS = cluster_pb2.MEMBER_PLAN_UNSPECIFIED
REMOVE = cluster_pb2.MEMBER_PLAN_REMOVE
LIFE = "~"
"""Between a node's name and the number of its data directory; no configuration can say it."""


class InitialMember(NamedTuple):
    """A node that founds a cluster."""

    address: str
    uid: str
    zone: str = ""


def found(
    founders: Mapping[NodeName, InitialMember], shards: int, copies: int, history: int, level: int
) -> ClusterMap:
    """The first map. `history`: 64 random bits, which tell this cluster from any other one under its name."""
    first = ClusterMap(epoch=FIRST_EPOCH, history=history, copies=copies, level=level, taken=sorted(founders))
    for name, founder in sorted(founders.items()):
        first.members.add(name=name, address=founder.address, uid=founder.uid, zone=founder.zone)
    for voters, followers in deal({name: founder.zone for name, founder in founders.items()}, shards, copies):
        first.shards.add(now=members_pb2.Replicas(voters=voters, followers=followers))
    return first


def node_of(name: NodeName) -> str:
    """The node's name in its configuration: of the member n3~2 it is n3."""
    return name.partition(LIFE)[0]


def member_of(cluster_map: ClusterMap, name: NodeName) -> members_pb2.MapMember | None:
    """The member of that name; of a node's name, its latest life."""
    found = [one for one in cluster_map.members if name in (one.name, node_of(one.name))]
    return next(
        (one for one in found if one.name == name and one.plan != REMOVE), found[-1] if found else None
    )


def member_with(cluster_map: ClusterMap, uid: str) -> members_pb2.MapMember | None:
    """The member with that data directory."""
    return next((one for one in cluster_map.members if one.uid == uid), None)


def next_name(cluster_map: ClusterMap, node: str) -> NodeName:
    """The name of a new data directory of the node: n3, then n3~2, n3~3; none comes twice (invariant 22)."""
    latest = next((name for name in cluster_map.taken if node_of(name) == node), None)
    if latest is None:
        return node
    return f"{node}{LIFE}{int(latest.partition(LIFE)[2] or 1) + 1}"


def take_name(cluster_map: ClusterMap, name: NodeName) -> None:
    """Remembers the name as the latest of its node."""
    names = [one for one in cluster_map.taken if node_of(one) != node_of(name)]
    del cluster_map.taken[:]
    cluster_map.taken.extend([*names, name])


def replicas_of(shard: members_pb2.MapShard) -> dict[NodeName, None]:
    """Everybody who holds the shard, or shall."""
    return dict.fromkeys([*shard.now.voters, *shard.now.followers, *shard.next.voters, *shard.next.followers])


def wanted(shard: members_pb2.MapShard) -> members_pb2.Replicas:
    """Who shall hold the shard."""
    return shard.next if shard.HasField("next") else shard.now


def is_in_vain(cluster_map: ClusterMap, shard: Shard) -> bool:
    """Whether the shard shall move to a member that shall go itself by now."""
    place = cluster_map.shards[shard]
    stay = [one.name for one in cluster_map.members if one.plan == HOLDS]
    here = [*place.now.voters, *place.now.followers]
    return any(name not in stay and name not in here for name in [*place.next.voters, *place.next.followers])


def held_by(cluster_map: ClusterMap, name: NodeName) -> list[Shard]:
    """The shards that the member holds, or shall."""
    return [number for number, shard in enumerate(cluster_map.shards) if name in replicas_of(shard)]


def successor(cluster_map: ClusterMap) -> ClusterMap:
    """A copy with the next epoch, to be changed."""
    following = ClusterMap()
    following.CopyFrom(cluster_map)
    following.epoch += 1
    return following


def validate_map(cluster_map: ClusterMap, shards: int) -> str | None:
    """Why no cluster of so many shards can have this map; None: it can."""
    names = dict.fromkeys(member.name for member in cluster_map.members)
    if not 0 < cluster_map.epoch < 1 << 62 or not cluster_map.history or not cluster_map.copies:
        return f"epoch {cluster_map.epoch} of founding {cluster_map.history}, with {cluster_map.copies} copies, is none"
    if len(cluster_map.shards) != shards:
        return f"it has {len(cluster_map.shards)} shards, the cluster has {shards}"
    if not names or "" in names or len(names) != len(cluster_map.members):
        return "each member is listed once, by its name"
    for number, shard in enumerate(cluster_map.shards):
        if not shard.now.voters or (shard.HasField("next") and not shard.next.voters):
            return f"nobody votes in shard {number}"
        if strangers := [name for name in replicas_of(shard) if name not in names]:
            return f"shard {number} is held by {strangers[0][:64]!r}, who is no member"
    return None


def receivers(cluster_map: ClusterMap) -> list[NodeName]:
    """Members to which a shard is being copied."""
    return [
        name
        for place in cluster_map.shards
        for name in (*place.next.voters, *place.next.followers)
        if name not in place.now.voters and name not in place.now.followers
    ]


def peers_in(cluster_map: ClusterMap, me: NodeName) -> dict[NodeName, str]:
    """Return the addresses of the members other than `me` that have joined."""
    return {member.name: member.address for member in cluster_map.members if member.uid and member.name != me}
