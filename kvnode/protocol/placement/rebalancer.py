"""Chooses the next replica moves: first repairs and drains, then moves that improve the balance.

The choice is a pure function of the map and the set of healthy members. Each node gains and loses at most one
replica at a time, so that it keeps capacity for client requests.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from kvapi.v1 import members_pb2
from kvnode.protocol.placement.allocator import choose, effective_replication, weight
from kvnode.protocol.placement.cluster_map import HOLDS, ClusterMap, added, names_in, replicas_of, wanted
from kvnode.types import NodeName, Shard

Replicas = members_pb2.Replicas
BALANCED = 1
"""The tolerated difference between two nodes' replica or leader counts. With less, moves would never end."""


class Move(NamedTuple):
    """A shard and its target replicas."""

    shard: Shard
    replicas: Replicas


def next_moves(cluster_map: ClusterMap, healthy: Collection[NodeName]) -> list[Move]:
    """Return the moves that may start now. `healthy` lists the members that respond and are not stalled."""
    eligible = {item.name: item.zone for item in cluster_map.members if item.plan == HOLDS and item.uid}
    if not eligible:
        return []
    plan = _Plan(cluster_map, eligible, healthy)
    moves = plan.required_moves()
    is_moving = any(shard.HasField("next") for shard in cluster_map.shards)
    if moves or is_moving or not all(name in healthy for name in eligible):
        return moves
    better = plan.balance_replicas() or plan.balance_leaders()
    return [better] if better else []


class _Plan:
    """The load of each node, including the moves in flight."""

    def __init__(
        self, cluster_map: ClusterMap, eligible: dict[NodeName, str], healthy: Collection[NodeName]
    ) -> None:
        self._map = cluster_map
        self._eligible = eligible
        self._healthy = healthy
        # A member that has not joined yet is no reason to reduce the replica count, nor to raise it before it
        # joins.
        coming = sum(item.plan == HOLDS for item in cluster_map.members)
        held = max(len(shard.now.voters) + len(shard.now.followers) for shard in cluster_map.shards)
        self._copies = effective_replication(max(len(eligible), min(coming, held)), cluster_map.copies)
        self._load = dict.fromkeys(eligible, 0)
        self._leads = dict.fromkeys(eligible, 0)
        self._arriving: dict[NodeName, None] = {}
        self._leaving: dict[NodeName, None] = {}
        for shard in cluster_map.shards:
            goal = wanted(shard)
            for name in names_in(goal):
                self._load[name] = self._load.get(name, 0) + 1
            self._leads[goal.voters[0]] = self._leads.get(goal.voters[0], 0) + 1
            if shard.HasField("next"):
                self._record_in_flight(shard.now, shard.next)

    def _record_in_flight(self, now: Replicas, following: Replicas) -> None:
        self._arriving.update(dict.fromkeys(added(now, following)))
        self._leaving.update(dict.fromkeys(added(following, now)))

    def required_moves(self) -> list[Move]:
        """Return the required moves: for lost replicas, drained nodes, and shards with too few or too many
        replicas.
        """
        moves = []
        stationary = [
            (number, shard.now) for number, shard in enumerate(self._map.shards) if not shard.HasField("next")
        ]
        # Handle the shards with the fewest healthy voters first.
        stationary.sort(
            key=lambda item: sum(name in self._healthy and name in self._eligible for name in item[1].voters)
        )
        for number, now in stationary:
            chosen = self._chosen(number, now)
            if chosen is None:
                continue
            if set(chosen.voters) == set(now.voters) and set(chosen.followers) == set(now.followers):
                continue
            arriving = added(now, chosen)
            if not all(name in self._healthy for name in arriving):
                continue
            if self._arriving.keys() & arriving or self._leaving.keys() & added(chosen, now):
                continue
            self._record_in_flight(now, chosen)
            for name in arriving:
                self._load[name] += 1
            moves.append(Move(number, chosen))
        return moves

    def _chosen(self, shard: Shard, now: Replicas) -> Replicas | None:
        """Return the shard's target replicas, or None if too few nodes are healthy to reach the replica
        count.
        """
        holders = names_in(now)
        # Never move a replica to an unhealthy node. Do not move one away for that reason either, because the
        # node may recover soon.
        able = {
            name: zone for name, zone in self._eligible.items() if name in self._healthy or name in holders
        }
        chosen = choose(shard, able, sum(self._copies), holders, self._load)
        if len(chosen) < sum(self._copies):
            return None
        # Current voters remain voters if they are still chosen.
        chosen.sort(key=lambda name: name not in now.voters)
        return self._with_leader(now, chosen[: self._copies.voters], chosen[self._copies.voters :])

    def _with_leader(self, now: Replicas, voters: list[NodeName], followers: Iterable[NodeName]) -> Replicas:
        """Put the preferred leader first: the current one if it stays, else the least preferred voter."""
        first = now.voters[0]
        if first not in voters:
            first = min(voters, key=lambda name: (self._leads.get(name, 0), voters.index(name)))
        return Replicas(voters=[first, *(name for name in voters if name != first)], followers=followers)

    def balance_replicas(self) -> Move | None:
        """Return a move from a full node to an empty one that keeps the zone spread, chosen by rendezvous
        weight.
        """
        by_load = sorted(self._eligible, key=lambda name: (self._load[name], name))
        pairs = ((full, empty) for full in reversed(by_load) for empty in by_load)
        uneven = (pair for pair in pairs if self._load[pair[0]] - self._load[pair[1]] > BALANCED)
        return next((move for pair in uneven if (move := self._between(*pair)) is not None), None)

    def _between(self, fullest: NodeName, emptiest: NodeName) -> Move | None:
        movable = []
        for number, shard in enumerate(self._map.shards):
            held = list(replicas_of(shard))
            if fullest in held and emptiest not in held:
                after = [emptiest if name == fullest else name for name in held]
                if self._spread(after) >= self._spread(held):
                    movable.append(number)
        if not movable:
            return None
        shard_number = max(movable, key=lambda number: weight(number, emptiest))
        now = self._map.shards[shard_number].now
        voters = [emptiest if name == fullest else name for name in now.voters]
        followers = [emptiest if name == fullest else name for name in now.followers]
        return Move(shard_number, Replicas(voters=voters, followers=followers))

    def _spread(self, names: Iterable[NodeName]) -> tuple[int, int]:
        """Return a value that grows with the spread over zones. A node without a zone is its own zone."""
        counts = Counter(self._eligible.get(name) or f"={name}" for name in names)
        return len(counts), -max(counts.values())

    def balance_leaders(self) -> Move | None:
        """Return a change of preferred leader from a node with too many shards to a voter with fewer.

        No data moves.
        """
        for busiest in sorted(self._eligible, key=lambda name: (-self._leads[name], name)):
            for number, shard in enumerate(self._map.shards):
                voters = list(shard.now.voters)
                if voters[0] != busiest:
                    continue
                candidates = [name for name in voters if name in self._eligible]
                idlest = min(candidates, key=lambda name: (self._leads[name], name))
                if self._leads[busiest] - self._leads[idlest] > BALANCED:
                    order = [idlest, *(name for name in voters if name != idlest)]
                    return Move(number, Replicas(voters=order, followers=shard.now.followers))
        return None
