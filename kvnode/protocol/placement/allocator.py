"""Deals shards to nodes: how many copies, on which nodes, and who is preferred to lead.

Replicas are chosen by rendezvous hashing (Thaler and Ravishankar 1998): another node takes over its part and moves nothing
else.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import xxhash

from kvnode.types import NodeName, Shard


class ReplicationFactor(NamedTuple):
    """How many replicas a shard has."""

    voters: int
    followers: int


def copies(nodes: int, wanted: int) -> ReplicationFactor:
    """What so many nodes can give a shard that shall have `wanted` copies.

    With fewer nodes than that the number of voters is odd: of two, either one that is down would stop the shard. The second
    copy follows without a vote then.
    """
    held = min(nodes, wanted)
    voters = held if held == wanted else held - (held + 1) % 2
    return ReplicationFactor(voters, held - voters)


def weight(shard: Shard, name: NodeName) -> int:
    """How much the shard wants to be on that node; the largest win."""
    return xxhash.xxh3_64_intdigest(f"{shard}/{name}".encode())


def choose(
    shard: Shard,
    nodes: Mapping[NodeName, str],
    count: int,
    holders: Sequence[NodeName],
    load: Mapping[NodeName, int],
) -> list[NodeName]:
    """`count` of the `nodes` (name -> zone) for a shard: in different zones as long as there are some, then on those that hold
    it already, then where there is the least, then by weight."""
    chosen: list[NodeName] = []
    zones: dict[str, None] = {}
    while len(chosen) < min(count, len(nodes)):
        best = min(
            (name for name in nodes if name not in chosen),
            key=lambda name: (
                bool(nodes[name]) and nodes[name] in zones,
                name not in holders,
                load.get(name, 0),
                -weight(shard, name),
                name,
            ),
        )
        chosen.append(best)
        zones[nodes[best]] = None
    return chosen


def deal(
    nodes: Mapping[NodeName, str], shards: int, wanted: int
) -> list[tuple[tuple[NodeName, ...], tuple[NodeName, ...]]]:
    """The voters and the followers of each shard of a new cluster; `nodes`: name -> zone. The same for whoever computes it, and
    so even that nothing moves afterwards.

    Who of the voters is preferred to lead, the first, is dealt out so that nobody is for more than its share: each shard takes
    its voter that is preferred least often so far.
    """
    voters, followers = copies(len(nodes), wanted)
    led = dict.fromkeys(sorted(nodes), 0)
    load = dict.fromkeys(sorted(nodes), 0)
    dealt = []
    for shard in range(shards):
        holders = choose(shard, nodes, voters + followers, (), load)
        for name in holders:
            load[name] += 1
        voting = holders[:voters]
        preferred = min(voting, key=lambda name: (led[name], voting.index(name)))
        led[preferred] += 1
        dealt.append(((preferred, *(name for name in voting if name != preferred)), tuple(holders[voters:])))
    return dealt
