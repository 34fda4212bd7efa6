"""The changes of the cluster map by which a split begins, is cancelled or commits (docs/protocols/split.md).

A split multiplies the number of shards. A key's shard is its hash modulo that number, so each new shard takes
all its keys from one old shard, its parent. tests/model/split.pml models the rule in `first_position`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from kvapi.v1 import members_pb2
from kvnode.errors import ChangeRefused
from kvnode.limits import SHARDS_MAX
from kvnode.protocol.placement.cluster_map import REMOVE, ClusterMap, names_in, successor
from kvnode.types import Index, NodeName, Shard, Term

CLUSTER_VERSION_MIN: Final = 5
INDEX_GAP: Final = 1 << 20
"""The distance between the last index of the old shards and the first one of the new shards.

A frozen log still gains an entry for each election. The gap keeps those below the new logs, so that an index
alone shows to which layout it belongs.
"""
TERM_GAP: Final = 1_000
"""The distance between the last term of the old shards and the first one of the new shards.

A frozen shard still holds elections, and its first child has the same number. The gap keeps their terms
apart, so that a shard number and a term name one leader.
"""
CANCEL_ADVICE: Final = "wait for it, or run kvctl split --cancel"


def children_of(parent: Shard, shards_before: int, shards_after: int) -> range:
    """Return the shards that take the keys of `parent`. The first one has the parent's number."""
    return range(parent, shards_after, shards_before)


def rotated[T](voters: Sequence[T], child: Shard, shards_before: int) -> list[T]:
    """Return a parent's voters in the order of a child. The children prefer different leaders."""
    turn = child // shards_before % len(voters)
    return [*voters[turn:], *voters[:turn]]


def check_start(cluster_map: ClusterMap, shards: int) -> None:
    """Raise `ChangeRefused` unless a split into `shards` shards may begin under this map."""
    count = len(cluster_map.shards)
    if cluster_map.level < CLUSTER_VERSION_MIN:
        raise ChangeRefused(
            f"a split needs cluster version {CLUSTER_VERSION_MIN}, but the cluster has version "
            f"{cluster_map.level}: upgrade all nodes, and run kvctl node finish-upgrade"
        )
    if cluster_map.HasField("split"):
        raise ChangeRefused(f"a split into {cluster_map.split.shards} shards is in progress: {CANCEL_ADVICE}")
    if shards <= count:
        raise ChangeRefused(
            f"the cluster already has {count} shard{'s' * (count > 1)}, and a split can only raise that "
            "number; to lower it, restore a backup into a new cluster"
        )
    if shards > SHARDS_MAX:
        raise ChangeRefused(f"a cluster can have at most {SHARDS_MAX} shards, and not {shards}")
    if shards % count:
        nearest = dict.fromkeys((max(2, shards // count) * count, (shards // count + 1) * count))
        raise ChangeRefused(
            f"each of the {count} shards is split into equal parts, so {shards} is not possible: choose a "
            f"multiple of {count}, such as {' or '.join(map(str, nearest))}"
        )
    if cluster_map.restoring:
        raise ChangeRefused("the cluster is still being restored: see kvctl node list")
    for member in cluster_map.members:
        if not member.uid:
            raise ChangeRefused(f"{member.name} was added but has not joined yet: start it or remove it")
        if member.plan == REMOVE:
            raise ChangeRefused(f"{member.name} is being removed: wait until it has left the cluster")


def started(cluster_map: ClusterMap, shards: int) -> ClusterMap:
    """Return the map under which the members copy their rows. Raise `ChangeRefused` like `check_start`."""
    check_start(cluster_map, shards)
    next_map = successor(cluster_map)
    next_map.split.shards = shards
    next_map.split_error = ""
    return next_map


def cancelled(cluster_map: ClusterMap, error: str = "") -> ClusterMap:
    """Return the map without its split, or the same map if it has none."""
    if not cluster_map.HasField("split"):
        return cluster_map
    next_map = successor(cluster_map)
    next_map.ClearField("split")
    next_map.split_error = error
    return next_map


def frozen(cluster_map: ClusterMap, is_frozen: bool) -> ClusterMap:
    """Return the map that begins or abandons a handover, or the same map if that changes nothing."""
    if not cluster_map.HasField("split") or cluster_map.split.is_frozen == is_frozen:
        return cluster_map
    next_map = successor(cluster_map)
    next_map.split.is_frozen = is_frozen
    return next_map


def first_position(
    cluster_map: ClusterMap, votes: Mapping[NodeName, Sequence[members_pb2.SplitVote]]
) -> tuple[Index, Term] | None:
    """Return where the new logs begin, or None unless the votes under this frozen map allow the split.

    All replicas of a shard must have the same log, and one of them must lead in the term of its last entry. A
    former leader may have sent an entry and then lost it in a crash, and only a later term rules out that a
    replica still takes it (invariant 42).
    """
    if any(member.name not in votes for member in cluster_map.members):
        return None
    by_shard: dict[Shard, dict[NodeName, members_pb2.SplitVote]] = {}
    for name, own in votes.items():
        for vote in own:
            by_shard.setdefault(vote.shard, {})[name] = vote
    for shard, placement in enumerate(cluster_map.shards):
        cast = by_shard.get(shard, {})
        if (
            placement.HasField("next")
            or sorted(cast) != sorted(names_in(placement.now))
            or len({(vote.index, vote.term, vote.state_hash) for vote in cast.values()}) != 1
            or not any(vote.is_leader for vote in cast.values())
        ):
            return None
    every = [vote for own in votes.values() for vote in own]
    return max(vote.index for vote in every) + INDEX_GAP, max(vote.term for vote in every) + TERM_GAP


def committed(cluster_map: ClusterMap, first_index: Index, first_term: Term) -> ClusterMap:
    """Return the map with the new shards. Every member derives the same one from the frozen map."""
    before = len(cluster_map.shards)
    after = cluster_map.split.shards
    next_map = successor(cluster_map)
    next_map.ClearField("split")
    next_map.splits.add(
        shards_before=before,
        shards_after=after,
        epoch=next_map.epoch,
        first_index=first_index,
        first_term=first_term,
    )
    for child in range(before, after):
        parent = cluster_map.shards[child % before].now
        replicas = members_pb2.Replicas(
            voters=rotated(parent.voters, child, before), followers=parent.followers
        )
        next_map.shards.add(now=replicas)
    return next_map
