"""Checks that no lock is stuck (invariant 45).

While all shards of a prepared transaction are healthy, it must be resolved within the push timeout and a few
round trips. A shard is healthy while it keeps one leader in one term, and a majority that includes the leader
is running, is neither paused nor stopping, has responsive disks with free space, and is replicating over
links that are neither cut nor slow. A degraded network makes all shards unhealthy.

The check changes no state, draws no random numbers and sets no timer. It runs whenever a replica's `ready` is
called, which heartbeats cause regularly.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, NamedTuple

from kvnode.protocol.raft.progress import Mode
from kvnode.protocol.raft.role import Role
from kvnode.routing import leader_client
from kvnode.transactions import pushes
from kvnode.types import NodeName, Seconds, Shard, Term, Txn

from .loop import MONOTONIC_DRIFT_MAX
from .network import LinkQuality
from .quorums import is_majority

if TYPE_CHECKING:
    from kvnode.shard.replica import Replica

    from .machine import SimNode
    from .world import World

POLL_INTERVAL: Seconds = 0.05
POLL_GAP_MAX: Seconds = 0.5
"""After a gap this long between two polls, the health of the shards during the gap is unknown."""
SETTLED_AFTER: Seconds = leader_client.ATTEMPT_TIMEOUT + pushes.BACKOFF_MAX + 0.5
"""The time for an attempt that began on an unhealthy shard, and for the backoff after it."""
ROUNDS_MAX: Seconds = 1.5
"""The time from a push to the resolution: finding the vote, the anchor's decision, and applying it."""
GOOD = LinkQuality()


class _Healthy(NamedTuple):
    """A shard's leader and term, and the time since which the shard has been healthy under them."""

    leader: NodeName
    term: Term
    since: Seconds


class LockAge:
    """Tracks the health of the shards and the age of their locks during one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._good = GOOD
        self._polled_at: Seconds = -1.0
        self._healthy: dict[Shard, _Healthy] = {}
        self._disconnected_at: dict[tuple[NodeName, NodeName], Seconds] = {}
        """The last time at which each pair of nodes was seen without a good link, or with the second down."""
        self._prepared_since: dict[tuple[Shard, Txn], Seconds] = {}
        """The time since which the leader of a healthy shard has had each transaction prepared."""

    def watch(self, sim: SimNode, replica: Replica) -> None:
        """Poll all shards on each call of this replica's `ready`."""
        ready = replica.ready

        def ready_and_poll(now: Seconds) -> object:
            due = ready(now)
            self.poll()
            return due

        replica.ready = ready_and_poll  # type: ignore[method-assign, assignment]

    @property
    def age_max(self) -> Seconds:
        """The time that a transaction may stay prepared while its shards are healthy."""
        return (self._world.config.transactions.push_after_ms / 1000 + ROUNDS_MAX) / (1 - MONOTONIC_DRIFT_MAX)

    def poll(self) -> None:
        """Update the health of all shards and check their locks."""
        world = self._world
        now = world.loop.now
        if now - self._polled_at < POLL_INTERVAL:
            return
        if now - self._polled_at > POLL_GAP_MAX:
            self._healthy.clear()
        self._polled_at = now
        for ends in itertools.permutations(world.nodes, 2):
            if not (self._has_good_link(*ends) and world.nodes[ends[1]].node is not None):
                self._disconnected_at[ends] = now
        known = self._healthy
        self._healthy = {}
        for shard in range(world.shards):
            found = self._health(shard)
            if found is not None:
                before = known.get(shard)
                since = before.since if before is not None and before[:2] == found[:2] else now
                self._healthy[shard] = _Healthy(found.leader, found.term, max(since, found.since))
        prepared_since = self._prepared_since
        self._prepared_since = {}
        for shard, healthy in self._healthy.items():
            node = world.nodes[healthy.leader].node
            assert node is not None
            for txn, prepared in node.replicas[shard].machine.transactions.prepared.items():
                since = self._prepared_since[shard, txn] = prepared_since.get((shard, txn), now)
                self._check(
                    shard,
                    txn,
                    since,
                    tuple(dict.fromkeys((prepared.command.anchor, *prepared.command.participants))),
                )

    def _check(self, shard: Shard, txn: Txn, since: Seconds, shards: tuple[Shard, ...]) -> None:
        states = [self._healthy.get(one) for one in shards]
        if any(state is None for state in states):
            return
        settled = max(state.since for state in states if state is not None) + SETTLED_AFTER
        leaders = [state.leader for state in states if state is not None]
        disconnected_at = [self._disconnected_at.get((a, b), 0.0) for a in leaders for b in leaders if a != b]
        settled = max(settled, max(disconnected_at, default=0.0) + SETTLED_AFTER)
        if self._polled_at < settled:
            return
        self._world.counts["locks checked on healthy shards"] += 1
        age = self._polled_at - max(since, settled)
        if age > self.age_max:
            message = (
                f"shard {shard}, led by {self._healthy[shard].leader}: "
                f"{txn} holds locks for {age:.3f} s, at most "
            )
            message += f"{self.age_max:.3f} s while shards {list(shards)} are healthy"
            self._world.violate("no lock is stuck", message)

    # ---- Shard health ----

    def _health(self, shard: Shard) -> _Healthy | None:
        """Return the shard's leader, and the time since which it has had good links to its present majority.

        An append that a cut or a power loss has dropped occupies the pipeline until its timeout.
        """
        world = self._world
        for sim in world.nodes.values():
            replica = sim.node.replicas.get(shard) if sim.node is not None else None
            if (
                replica is None
                or replica.raft.role is not Role.LEADER
                or not replica.takes_proposals
                or not self._is_healthy(sim)
            ):
                continue
            raft = replica.raft
            others = [world.nodes[name] for name in raft.voters if name != sim.name]
            # A follower that needs a snapshot takes no entries, and a dead connection is detected only after
            # a delay.
            replicating = [other for other in others if raft.progress[other.name].mode is Mode.REPLICATE]
            reached = [
                other
                for other in replicating
                if self._is_healthy(other) and self._has_good_link(sim.name, other.name)
            ]
            links = [(self._disconnected_at.get((sim.name, each.name), 0.0), each.name) for each in reached]
            responsive = []
            for since, name in [(0.0, sim.name), *sorted(links)]:
                responsive.append(name)
                if is_majority(raft.configuration, responsive) and self._is_good(world.network.quality):
                    return _Healthy(sim.name, raft.term, since)
        return None

    @staticmethod
    def _is_healthy(sim: SimNode) -> bool:
        if (
            sim.node is None
            or sim.group is None
            or sim.lost
            or sim.failed
            or sim.stopping
            or sim.group.paused
        ):
            return False
        hung = any(worker is None or worker._hung for worker in (sim.log_worker, sim.store_worker))
        return not hung and not sim.node.storage.driver.out_of_space and sim.disk.capacity_bytes == 2**40

    def _has_good_link(self, one: NodeName, other: NodeName) -> bool:
        network = self._world.network
        links = [network._link(*ends) for ends in ((one, other), (other, one))]
        return network.is_callable(other) and all(
            not link.is_partitioned and not link.flapping and self._is_good(link.quality) for link in links
        )

    def _is_good(self, quality: LinkQuality) -> bool:
        # Most links share one immutable object, and its identity is much cheaper to compare than its fields.
        if quality is not self._good and quality == GOOD:
            self._good = quality
        return quality is self._good
