"""Chooses the node that should lead a shard. The functions are pure, and all nodes use the same rule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvnode.types import NodeName, Shard


class Rank(NamedTuple):
    """The reasons against a node as a leader, the most serious first. A lower rank is better."""

    is_degraded: bool = False
    is_cordoned: bool = False
    broken_links: int = 0
    was_degraded: bool = False
    recently_broken_links: int = 0
    is_outside_leader_zone: bool = False

    @property
    def campaigns_last(self) -> bool:
        """True if the node should let the others campaign first.

        Links are no reason for that, because both ends of one may be the only majority (invariant 4).
        """
        return self.is_degraded or self.is_cordoned or self.was_degraded

    @property
    def is_avoided(self) -> bool:
        """True if the node should give up its leaderships without delay."""
        return self.campaigns_last or self.broken_links > 0 or self.recently_broken_links > 0


def best_leader(
    shard: Shard, voters: Sequence[NodeName], ranks: Mapping[NodeName, Rank], leader: NodeName
) -> NodeName:
    """Return the voter that should lead a shard.

    Args:
        shard: The shard's number.
        voters: The voters in the cluster map's order, which starts with the preferred leader.
        ranks: The rank of each node that can lead now, including `leader`.
        leader: The current leader. Only the preferred leader replaces one of the same rank.
    """
    able = [name for name in voters if name in ranks]
    if not able:
        return leader
    best = min(ranks[name] for name in able)
    candidates = [name for name in able if ranks[name] == best]
    if voters[0] in candidates:
        return voters[0]
    # The shards of one node are spread over the other nodes.
    return leader if leader in candidates else sorted(candidates)[shard % len(candidates)]
