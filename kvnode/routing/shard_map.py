"""Key -> shard -> replicas: pure, and the same on every node and in every SDK."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvcommon.hashing import KEY_HASH, shard_of
from kvnode.protocol.placement.allocator import deal
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.types import NodeName, Shard

__all__ = ["KEY_HASH", "ShardMap", "make_shard_map"]

GENERATION_MAX: Final = (1 << 28) - 1
"""It takes four bytes in each position of a token."""


@dataclass(slots=True)
class ShardMap:
    """Where every shard lives. Replicas are in order of preference for leadership. One node's parts share one of these, which
    follows the cluster's map."""

    epoch: int
    members: Mapping[NodeName, str]
    replicas: tuple[tuple[NodeName, ...], ...]
    is_restoring: bool = False
    generation: int = 0
    """Short for `ClusterMap.history`. Every session and watch token carries it."""
    has_lost_history: bool = False
    operation_suffix: str = ""
    """Ends the ids of eventual writes in a restored cluster, whose nodes count from 1 again."""

    @classmethod
    def of(cls, cluster_map: ClusterMap) -> ShardMap:
        """As the cluster's map says."""
        made = cls(0, {}, ())
        made.follow(cluster_map)
        return made

    def follow(self, cluster_map: ClusterMap) -> None:
        """Becomes what a newer map says. Nodes that do not serve a shard yet are left out."""
        self.epoch = cluster_map.epoch
        self.is_restoring = cluster_map.restoring
        self.generation = cluster_map.history % GENERATION_MAX + 1
        self.has_lost_history = cluster_map.has_lost_history
        self.operation_suffix = f"@{self.generation:x}" if cluster_map.restored_members else ""
        self.members = {member.name: member.address for member in cluster_map.members}
        self.replicas = tuple((*shard.now.voters, *shard.now.followers) for shard in cluster_map.shards)

    @property
    def shards(self) -> int:
        """How many there are."""
        return len(self.replicas)

    def shard_of(self, key: bytes) -> Shard:
        """The key's shard."""
        return shard_of(key, len(self.replicas))

    def address(self, node: NodeName) -> str:
        """The member's "host:port"; empty for a stranger."""
        return self.members.get(node, "")


def make_shard_map(
    members: Mapping[NodeName, str], shards: int, replication_factor: int, epoch: int = 1
) -> ShardMap:
    """Of a cluster that is founded by these members."""
    dealt = deal(dict.fromkeys(members, ""), shards, replication_factor)
    return ShardMap(epoch, dict(members), tuple((*voters, *followers) for voters, followers in dealt))
