"""Finds the shards that the loss of one zone would stop."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from kvnode.protocol.placement.allocator import choose, effective_replication
from kvnode.protocol.placement.cluster_map import HOLDS, ClusterMap, names_in
from kvnode.protocol.raft.quorum import majority
from kvnode.types import NodeName

ADVICE = "add nodes in other zones, or correct node.zone and restart the node"


def zone_warnings(cluster_map: ClusterMap) -> list[str]:
    """Describe each zone that holds a majority of some shard now, and a zone for leaders that is empty."""
    warnings = _warnings(cluster_map, (shard.now.voters for shard in cluster_map.shards), "holds")
    zone = cluster_map.leader_zone
    if zone and not any(member.zone == zone for member in cluster_map.members):
        warnings.append(
            f"leaders prefer the zone {zone}, which has no node: run kvctl node leader-zone --clear"
        )
    return warnings


def planned_zone_warnings(cluster_map: ClusterMap) -> list[str]:
    """Describe each zone that will hold a majority of some shard when all replicas have moved."""
    zones = {member.name: member.zone for member in cluster_map.members if member.plan == HOLDS}
    voters = effective_replication(len(zones), cluster_map.copies).voters
    planned = (
        choose(number, zones, voters, names_in(shard.now), {})
        for number, shard in enumerate(cluster_map.shards)
    )
    return _warnings(cluster_map, planned, "will hold")


def _warnings(cluster_map: ClusterMap, shards: Iterable[Sequence[NodeName]], verb: str) -> list[str]:
    zones = {member.name: member.zone for member in cluster_map.members}
    if len(dict.fromkeys(zones.values())) < 2:  # A cluster in one zone is not meant to survive its loss.
        return []
    exposed: Counter[str] = Counter()
    for voters in shards:
        for zone, count in Counter(zones[name] for name in voters).items():
            if zone and count > 1 and len(voters) - count < majority(len(voters)):
                exposed[zone] += 1
    return [
        f"zone {zone} {verb} a majority of the replicas of {count} of {len(cluster_map.shards)} shards, "
        f"which its loss would stop: {ADVICE}"
        for zone, count in sorted(exposed.items())
    ]
