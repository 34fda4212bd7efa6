"""Which shards move next: lost copies first, then what must leave, then balance.

Pure: (map, who is well) -> who shall hold which shard from now on. Only what is asked for here ever moves, one replica into and
one out of a node at a time, so that a node which fills, or empties, has time for its callers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from kvapi.v1 import members_pb2
from kvnode.protocol.placement.allocator import choose, copies, weight
from kvnode.protocol.placement.cluster_map import HOLDS, ClusterMap, replicas_of, wanted
from kvnode.types import NodeName, Shard

Replicas = members_pb2.Replicas
BALANCED = 1
"""By how much what two nodes hold, or lead, may differ: below two nothing moves, or replicas would wander for ever."""


class Move(NamedTuple):
    """A shard, and who shall hold it."""

    shard: Shard
    replicas: Replicas


def next_moves(cluster_map: ClusterMap, well: Collection[NodeName]) -> list[Move]:
    """What may begin now; `well`: members that are heard and whose disks and event loops move."""
    takers = {one.name: one.zone for one in cluster_map.members if one.plan == HOLDS and one.uid}
    if not takers:
        return []
    plan = _Plan(cluster_map, takers, well)
    moves = plan.needed()
    if (
        moves
        or any(shard.HasField("next") for shard in cluster_map.shards)
        or not all(name in well for name in takers)
    ):
        return moves
    better = plan.balanced() or plan.led_evenly()
    return [better] if better else []


class _Plan:
    """What is held where, and what may still change at the same time."""

    def __init__(
        self, cluster_map: ClusterMap, takers: dict[NodeName, str], well: Collection[NodeName]
    ) -> None:
        self._map = cluster_map
        self._takers = takers
        self._well = well
        # A member that has not come yet, or again, is no reason to have fewer copies; and none to have more before it does.
        coming = sum(one.plan == HOLDS for one in cluster_map.members)
        held = max(len(shard.now.voters) + len(shard.now.followers) for shard in cluster_map.shards)
        self._copies = copies(max(len(takers), min(coming, held)), cluster_map.copies)
        self._load = dict.fromkeys(takers, 0)
        self._leads = dict.fromkeys(takers, 0)
        self._arriving: dict[NodeName, None] = {}
        self._leaving: dict[NodeName, None] = {}
        for shard in cluster_map.shards:
            goal = wanted(shard)
            for name in [*goal.voters, *goal.followers]:
                self._load[name] = self._load.get(name, 0) + 1
            self._leads[goal.voters[0]] = self._leads.get(goal.voters[0], 0) + 1
            if shard.HasField("next"):
                self._note_under_way(shard.now, shard.next)

    def _note_under_way(self, now: Replicas, following: Replicas) -> None:
        before = [*now.voters, *now.followers]
        after = [*following.voters, *following.followers]
        self._arriving.update(dict.fromkeys(name for name in after if name not in before))
        self._leaving.update(dict.fromkeys(name for name in before if name not in after))

    def needed(self) -> list[Move]:
        """Shards that must change: a copy is lost, a node is emptied, or there are too few or too many."""
        moves = []
        standing = [
            (number, shard.now) for number, shard in enumerate(self._map.shards) if not shard.HasField("next")
        ]
        # Who has the fewest copies that answer comes first.
        standing.sort(
            key=lambda one: sum(name in self._well and name in self._takers for name in one[1].voters)
        )
        for number, now in standing:
            chosen = self._chosen(number, now)
            if chosen is None:
                continue
            before = [*now.voters, *now.followers]
            if set(chosen.voters) == set(now.voters) and set(chosen.followers) == set(now.followers):
                continue
            after = [*chosen.voters, *chosen.followers]
            arriving = [n for n in after if n not in before]
            leaving = [n for n in before if n not in after]
            if not all(name in self._well for name in arriving):
                continue
            if any(name in self._arriving for name in arriving) or any(
                name in self._leaving for name in leaving
            ):
                continue
            self._note_under_way(now, chosen)
            for name in arriving:
                self._load[name] += 1
            moves.append(Move(number, chosen))
        return moves

    def _chosen(self, shard: Shard, now: Replicas) -> Replicas | None:
        """Who shall hold the shard; None: somebody who could is not well now, and fewer copies are no answer to that."""
        holders = [*now.voters, *now.followers]
        # Nobody is sent to a node that is not well, and nobody leaves one because of that: it may be back in a moment.
        able = {name: zone for name, zone in self._takers.items() if name in self._well or name in holders}
        chosen = choose(shard, able, sum(self._copies), holders, self._load)
        if len(chosen) < sum(self._copies):
            return None
        # Those who vote go on, as long as they are wanted.
        chosen.sort(key=lambda name: name not in now.voters)
        return self._with_leader(now, chosen[: self._copies.voters], chosen[self._copies.voters :])

    def _with_leader(self, now: Replicas, voters: list[NodeName], followers: Iterable[NodeName]) -> Replicas:
        """The preferred leader first: as before, or, where that one goes, who is preferred least often."""
        first = now.voters[0]
        if first not in voters:
            first = min(voters, key=lambda name: (self._leads.get(name, 0), voters.index(name)))
        return Replicas(voters=[first, *(name for name in voters if name != first)], followers=followers)

    def balanced(self) -> Move | None:
        """From the fullest node to the emptiest one, as far as zones permit, the shard that wants to be there the most."""
        by_load = sorted(self._takers, key=lambda name: (self._load[name], name))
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

    def _spread(self, names: Iterable[NodeName]) -> int:
        """Over how many places; a node without a zone is a place of its own."""
        return len(dict.fromkeys(self._takers.get(name) or f"={name}" for name in names))

    def led_evenly(self) -> Move | None:
        """Who leads too much gives one shard to a voter that leads less: a change of preference, nothing moves."""
        for busiest in sorted(self._takers, key=lambda name: (-self._leads[name], name)):
            for number, shard in enumerate(self._map.shards):
                voters = list(shard.now.voters)
                if voters[0] != busiest:
                    continue
                idlest = min(
                    (name for name in voters if name in self._takers),
                    key=lambda name: (self._leads[name], name),
                )
                if self._leads[busiest] - self._leads[idlest] > BALANCED:
                    order = [idlest, *(name for name in voters if name != idlest)]
                    return Move(number, Replicas(voters=order, followers=shard.now.followers))
        return None
