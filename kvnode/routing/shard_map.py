"""Maps keys to shards and shards to replicas, in the same way on every node and in the SDK."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from kvcommon.hashing import shard_of
from kvnode.codec.messages import SessionPosition
from kvnode.errors import KvnodeError, StaleShardMap, split_in_progress
from kvnode.protocol.placement.allocator import allocate
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.types import Index, NodeName, Shard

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
    splits: int = 0
    """The number of finished splits. A shard number is meaningful only together with it."""
    earlier: tuple[tuple[int, Index], ...] = ()
    """For each of those splits, the number of shards before it and the first log index after it."""
    is_frozen: bool = False
    """True during the handover of a split, while no data may change."""
    is_draining: bool = False
    """True shortly before that, while no eventual write and no transaction across shards may begin."""
    is_switching: bool = False
    """True while the store replaces the old shards by the new ones, so that neither may be read."""
    map_voters: tuple[NodeName, ...] = ()
    """The voters of shard 0, which commit the cluster map."""
    is_silent: Callable[[NodeName], bool] | None = field(default=None, compare=False)
    """Returns True for a member that does not respond to this node."""

    @classmethod
    def of(cls, cluster_map: ClusterMap, is_silent: Callable[[NodeName], bool] | None = None) -> ShardMap:
        """Build a shard map from a cluster map."""
        shard_map = cls(0, {}, (), is_silent=is_silent)
        shard_map.update(cluster_map)
        return shard_map

    def update(self, cluster_map: ClusterMap) -> None:
        """Update this map from a newer cluster map, omitting replicas that do not serve their shard yet."""
        self.epoch = cluster_map.epoch
        self.cluster_version = cluster_map.level
        self.is_restoring = cluster_map.restoring
        self.generation = cluster_map.history % GENERATION_MAX + 1
        self.operation_suffix = f"@{self.generation:x}" if cluster_map.restored_members else ""
        self.splits = len(cluster_map.splits)
        self.earlier = tuple((split.shards_before, split.first_index) for split in cluster_map.splits)
        self.is_frozen = cluster_map.split.is_frozen
        self.members = {member.name: member.address for member in cluster_map.members}
        self.map_voters = tuple(cluster_map.shards[0].now.voters) if cluster_map.shards else ()
        self.replicas = tuple((*shard.now.voters, *shard.now.followers) for shard in cluster_map.shards)

    @property
    def shards(self) -> int:
        """The number of shards."""
        return len(self.replicas)

    def shard_of(self, key: bytes) -> Shard:
        """Return the shard that owns the key."""
        return shard_of(key, len(self.replicas))

    @property
    def counts(self) -> list[int]:
        """Every number of shards that the cluster has had, ending with the present one."""
        return [shards for shards, _ in self.earlier] + [len(self.replicas)]

    @property
    def is_paused(self) -> bool:
        """True while the handover of a split holds back some requests on this node."""
        return self.is_frozen or self.is_draining

    def check_not_missed(self, shard: Shard) -> None:
        """Raise `StaleShardMap` if a split that this node has missed may have created the shard.

        Every member votes for a split while its map is frozen. Any other node that misses one was removed,
        so the voters of shard 0 do not respond to it. Call this before rejecting a shard number as invalid.
        """
        if shard < len(self.replicas):
            return
        is_silent = self.is_silent
        silent = [name for name in self.map_voters if is_silent is not None and is_silent(name)]
        if self.is_frozen or (silent and 2 * len(silent) >= len(self.map_voters)):
            raise self.missed_split(shard)

    def missed_split(self, shard: Shard) -> KvnodeError:
        """Return the error for a request that names a shard from a later split."""
        if self.is_frozen:
            return split_in_progress()
        return StaleShardMap(
            f"this node knows no shard {shard}, but its cluster map may be outdated; use another node",
            shard=shard,
        )

    def descends_from(self, shard: Shard, ancestor: Shard) -> bool:
        """Return True if the keys of `shard` are or once were in the shard with the number `ancestor`."""
        return shard == ancestor or any(shard % shards == ancestor for shards, _ in self.earlier)

    def is_covered(self, shard: Shard, position: SessionPosition) -> bool:
        """Return True if a token's position is of this shard, or of an ancestor from before its split."""
        return position.shard in (shard, shard % (position.shards or self.shards_at(position.revision)))

    def shards_at(self, index: Index) -> int:
        """Return the number of shards of the layout to which a log index belongs."""
        for before, first_index in self.earlier:
            if index < first_index:
                return before
        return len(self.replicas)

    def address(self, node: NodeName) -> str:
        """Return a member's "host:port", or an empty string if the node is not a member."""
        return self.members.get(node, "")


def make_shard_map(members: Mapping[NodeName, str], shards: int, replication_factor: int) -> ShardMap:
    """Return the shard map of a new cluster with these members."""
    placements = allocate(dict.fromkeys(members, ""), shards, replication_factor)
    return ShardMap(1, dict(members), tuple((*voters, *followers) for voters, followers in placements))
