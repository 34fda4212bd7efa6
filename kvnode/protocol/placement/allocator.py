"""Allocates shard replicas to nodes and chooses each shard's preferred leader.

After zones and load, nodes are ranked by rendezvous hashing (Thaler and Ravishankar 1998), so a new node
takes its share without moving other replicas.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import xxhash

from kvnode.types import NodeName, Shard


class ReplicationFactor(NamedTuple):
    """The number of voting and non-voting replicas of a shard."""

    voters: int
    followers: int


def effective_replication(nodes: int, wanted: int) -> ReplicationFactor:
    """Return the replicas that `nodes` nodes can provide for a replication factor of `wanted`.

    With too few nodes the number of voters is made odd, because with two voters the loss of either stops the
    shard. The remaining replica does not vote.
    """
    held = min(nodes, wanted)
    voters = held if held == wanted else held - (held + 1) % 2
    return ReplicationFactor(voters, held - voters)


def weight(shard: Shard, name: NodeName) -> int:
    """Return the rendezvous hash of a shard and a node. The highest weight wins."""
    return xxhash.xxh3_64_intdigest(f"{shard}/{name}".encode())


def choose(
    shard: Shard,
    nodes: Mapping[NodeName, str],
    count: int,
    holders: Sequence[NodeName],
    load: Mapping[NodeName, int],
) -> list[NodeName]:
    """Choose `count` nodes for a shard from `nodes`, which maps names to zones.

    The criteria are, in order: the least used zone, an existing replica, the lowest load, and the highest
    weight.
    """
    chosen: list[NodeName] = []
    zones: Counter[str] = Counter()
    while len(chosen) < min(count, len(nodes)):
        best = min(
            (name for name in nodes if name not in chosen),
            key=lambda name: (
                zones[nodes[name]] if nodes[name] else 0,
                name not in holders,
                load.get(name, 0),
                -weight(shard, name),
                name,
            ),
        )
        chosen.append(best)
        zones[nodes[best]] += 1
    return chosen


def allocate(
    nodes: Mapping[NodeName, str], shards: int, wanted: int
) -> list[tuple[tuple[NodeName, ...], tuple[NodeName, ...]]]:
    """Return the voters and non-voters of each shard of a new cluster. `nodes` maps names to zones.

    The result is deterministic, and balanced enough that no rebalancing follows. The first voter is the
    preferred leader. Each shard picks the voter that has been preferred least often so far.
    """
    voters, followers = effective_replication(len(nodes), wanted)
    led = dict.fromkeys(sorted(nodes), 0)
    load = dict.fromkeys(sorted(nodes), 0)
    allocation = []
    for shard in range(shards):
        holders = choose(shard, nodes, voters + followers, (), load)
        for name in holders:
            load[name] += 1
        voting = holders[:voters]
        preferred = min(voting, key=lambda name: (led[name], voting.index(name)))
        led[preferred] += 1
        allocation.append(
            ((preferred, *(name for name in voting if name != preferred)), tuple(holders[voters:]))
        )
    return allocation
