"""Transfers this node's leaderships when it stops, its disk is full, or a majority cannot call it.

This module only chooses successors and the order of steps. Raft decides who leads, and rejects an unsafe
transfer. A stopping node drains within `DRAIN_TIMEOUT`, in this order:

1. It keeps serving while a peer catches up. Of three replicas, both remaining ones need a complete log, or
   nothing commits until the lagging one has caught up. This lets an operator restart nodes back to back.
2. It stops campaigning and announces its shutdown, so that peers neither mistake its silence for a failure
   nor probe it.
3. It offers each leadership to the most up-to-date healthy follower, and retries with a doubled timeout until
   it leads nothing. Writes pause briefly during each attempt and resume between attempts.
4. It waits to learn who the new leaders are and what became of its pending proposals, so that it can respond
   to its clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

import structlog

from kvapi.v1 import message_pb2
from kvnode.errors import NoLeader
from kvnode.peer.heartbeats import Heartbeats
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.leaders import Rank
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.runtime.timeouts import wait_for_change
from kvnode.shard.replica import Replica
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)

DRAIN_TIMEOUT: Seconds = 2.0
CATCH_UP_WAIT_MAX: Seconds = 1.0
"""The part of `DRAIN_TIMEOUT` in which a node waits for peers to catch up. The rest is for transfers."""
SUCCESSOR_WAIT_MAX: Seconds = 0.5
"""The longest wait to learn who the new leaders are and what they have committed."""
POLL_INTERVAL: Seconds = 0.02
"""The interval for polling the peers' states, and for repeating a rejected transfer."""

ACTIVE = message_pb2.NODE_STATE_ACTIVE
RECOVERING = message_pb2.NODE_STATE_RECOVERING


@dataclass(eq=False)
class LeadershipTransfer:
    """Chooses successors for this node's leaderships and starts the transfers."""

    driver: Driver
    replicas: Mapping[Shard, Replica]
    detector: FailureDetector
    heartbeats: Heartbeats
    ranks: Callable[[], Mapping[NodeName, Rank]]

    def __post_init__(self) -> None:
        self._loop = self.driver.loop
        self._offered: dict[Shard, NodeName] = {}
        """The successor that was last chosen for each shard."""

    # ---- one shard -----------------------------------------------------------------------------------------

    def offer(
        self, replica: Replica, within: Seconds | None = None, among: Collection[NodeName] | None = None
    ) -> bool:
        """Start to transfer a shard's leadership to the most up-to-date healthy follower.

        ACTIVE followers are preferred to RECOVERING ones, and then those of the best rank. If a follower
        other than the last choice is caught up, that follower is preferred.

        Args:
            replica: The leader.
            within: The timeout of the transfer in seconds, or None for Raft's default.
            among: The only followers to consider, or None for all.

        Returns:
            True if a transfer was started.
        """
        raft = replica.raft
        eligible = [peer for peer in _voting_peers(replica) if among is None or peer in among]
        candidates = self._healthy(eligible, ACTIVE) or self._healthy(eligible, RECOVERING)
        ranks = self.ranks()
        candidates.sort(key=lambda peer: ranks.get(peer, Rank()))
        others = [
            peer
            for peer in candidates
            if peer != self._offered.get(replica.shard) and leader.is_caught_up(raft, peer)
        ]
        chosen = others or candidates
        best = [peer for peer in chosen if ranks.get(peer) == ranks.get(chosen[0])]
        successor = leader.most_advanced_follower(raft, best)
        if successor is None or not leader.start_transfer(raft, successor, self._loop.time(), within):
            return False
        self._offered[replica.shard] = successor
        self.driver.wake(replica.shard)
        return True

    def others_are_a_majority(self, replica: Replica) -> bool:
        """Return True if a successor could commit without this node, whose disk is full.

        Otherwise the successor could not even commit the first entry of its term, and the strong reads that
        this leader still serves would stop. Peers with a full disk are not ACTIVE, so they do not count.
        """
        return len(self._healthy(_voting_peers(replica), ACTIVE)) > len(replica.raft.voters) // 2

    def _healthy(self, peers: Iterable[NodeName], state: message_pb2.NodeState) -> list[NodeName]:
        """Return those of `peers` that are healthy and in `state`."""
        return [peer for peer in peers if self.detector.healthy(peer) and self.detector.state(peer) == state]

    # ---- all shards ----------------------------------------------------------------------------------------

    def transfer_if_unreachable(self) -> None:
        """Transfer each shard whose majority cannot call this node, and delay its campaigns.

        Call this every second.
        """
        reachability = self.detector.reachability
        shards = []
        for shard, replica in self.replicas.items():
            successors = reachability.better_leaders(replica.raft.configuration)
            replica.raft.is_unreachable = bool(successors)
            if successors:
                shards.append(shard)
                if replica.is_leader:
                    self.offer(
                        replica, among=[name for name in successors if self.detector.state(name) == ACTIVE]
                    )
        if shards and not reachability.avoids_leading:
            logger.error(
                "a majority cannot call this node, so it avoids leading: "
                "check its firewall, port mapping and node.advertise",
                address=reachability.address,
                peers=[name for name, link in reachability.links.items() if link.callable_instead],
                shards=shards,
            )
        elif reachability.avoids_leading and not shards:
            logger.info("this node no longer avoids leading", address=reachability.address)
        reachability.avoids_leading = bool(shards)

    async def drain(self, on_stopping: Callable[[], None]) -> None:
        """Prepare the node to stop, in the order that the module's docstring describes.

        `on_stopping` is called at the moment from which the node must report itself as INACTIVE.
        """
        began = self._loop.time()
        until = began + DRAIN_TIMEOUT
        await self._wait_for_peers(began + CATCH_UP_WAIT_MAX)
        on_stopping()
        for shard, replica in self.replicas.items():
            replica.raft.on_leaving(self._loop.time())
            self.driver.wake(shard)
        self.heartbeats.announce_shutdown()
        await self._transfer_all(until)
        # New requests are waiting to learn the leader, and earlier proposals are waiting for their outcome.
        # Only the successors know either, and they cannot reach this node once its server has stopped.
        # Without this wait, those requests would hang for the whole grace period.
        successor_until = min(until, self._loop.time() + SUCCESSOR_WAIT_MAX)
        await self._wait_while(
            lambda replica: not replica.raft.leader or bool(replica.proposals), successor_until
        )
        await self.heartbeats.wait_announced(until)
        led = [
            shard for shard, replica in self.replicas.items() if replica.is_leader and replica.raft.progress
        ]
        if led:
            logger.warning(
                "stopping as leader because no follower took over; writes must wait for an election",
                shards=led,
            )

    async def _wait_for_peers(self, until: Seconds) -> None:
        logged: list[NodeName] = []
        while (lagging := self._catching_up()) and self._loop.time() < until:
            if lagging != logged:
                logged = lagging
                logger.info("delaying shutdown until peers have caught up", peers=lagging)
            await asyncio.sleep(POLL_INTERVAL)

    def _catching_up(self) -> list[NodeName]:
        replicas = self.replicas.values()
        peers = dict.fromkeys(
            voter for replica in replicas for voter in replica.raft.voters if voter != replica.me.node
        )
        return self._healthy(peers, RECOVERING)

    async def _transfer_all(self, until: Seconds) -> None:
        within: Seconds | None = None
        while self._loop.time() < until:
            led = [replica for replica in self.replicas.values() if replica.is_leader]
            offered = [
                replica for replica in led if replica.raft.transfer is not None or self.offer(replica, within)
            ]
            if not offered:
                return
            retry_at = self._loop.time() + POLL_INTERVAL
            await self._wait_while(
                lambda replica: replica.is_leader and replica.raft.transfer is not None, until
            )
            within = 2 * (within or offered[0].raft.settings.transfer_within)
            await asyncio.sleep(max(0.0, min(retry_at, until) - self._loop.time()))

    async def _wait_while(self, predicate: Callable[[Replica], bool], until: Seconds) -> None:
        """Wait until `predicate` is false for every replica, or until the deadline."""
        while self._loop.time() < until and (
            waited_for := [r for r in self.replicas.values() if predicate(r)]
        ):
            shards = [replica.waiters for replica in waited_for]
            future = self._loop.create_future()
            with suppress(NoLeader):  # One of the shards has moved away.
                await wait_for_change(future, until, shards, ShardWaiters.for_leader, ShardWaiters.for_change)


def _voting_peers(replica: Replica) -> list[NodeName]:
    """Return the followers that could succeed the leader. A learner can neither lead nor help to commit."""
    return [peer for peer in replica.raft.progress if peer in replica.raft.configuration.voters]
