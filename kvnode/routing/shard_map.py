"""Maps keys to shards and shards to replicas, in the same way on every node and in the SDK."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvcommon.hashing import shard_of
from kvnode.protocol.placement.allocator import allocate
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.types import NodeName, Shard

GENERATION_MAX: Final = (1 << 28) - 1
"""The largest generation. It fits into a four-byte varint in each position of a token."""


@dataclass(slots=True)
class ShardMap:
    """The placement of every shard, with the replicas in order of leadership preference.

    All subsystems of a node share one instance, which is updated in place from the cluster map.
    """

    epoch: int
    members: Mapping[NodeName, str]
    replicas: tuple[tuple[NodeName, ...], ...]
    is_restoring: bool = False
    cluster_version: int = 0
    generation: int = 0
    """A short form of `ClusterMap.history`. Every session token and resume token carries it."""
    operation_suffix: str = ""
    """The suffix of operation ids in a restored cluster.

    It keeps them unique although the counters restart at 1.
    """

    @classmethod
    def of(cls, cluster_map: ClusterMap) -> ShardMap:
        """Build a shard map from a cluster map."""
        shard_map = cls(0, {}, ())
        shard_map.update(cluster_map)
        return shard_map

    def update(self, cluster_map: ClusterMap) -> None:
        """Update this map from a newer cluster map, omitting replicas that do not serve their shard yet."""
        self.epoch = cluster_map.epoch
        self.cluster_version = cluster_map.level
        self.is_restoring = cluster_map.restoring
        self.generation = cluster_map.history % GENERATION_MAX + 1
        self.operation_suffix = f"@{self.generation:x}" if cluster_map.restored_members else ""
        self.members = {member.name: member.address for member in cluster_map.members}
        self.replicas = tuple((*shard.now.voters, *shard.now.followers) for shard in cluster_map.shards)

    @property
    def shards(self) -> int:
        """The number of shards."""
        return len(self.replicas)

    def shard_of(self, key: bytes) -> Shard:
        """Return the shard that owns the key."""
        return shard_of(key, len(self.replicas))

    def address(self, node: NodeName) -> str:
        """Return a member's "host:port", or an empty string if the node is not a member."""
        return self.members.get(node, "")


def make_shard_map(members: Mapping[NodeName, str], shards: int, replication_factor: int) -> ShardMap:
    """Return the shard map of a new cluster with these members."""
    placements = allocate(dict.fromkeys(members, ""), shards, replication_factor)
    return ShardMap(1, dict(members), tuple((*voters, *followers) for voters, followers in placements))
