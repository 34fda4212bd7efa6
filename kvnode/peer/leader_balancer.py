"""Moves leaderships to their preferred replicas, and away from a node that is full or unreachable."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE
from kvnode.peer.leadership_transfer import LeadershipTransfer
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import ClusterMap, receivers
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.space import Space
from kvnode.types import NodeName


@dataclass(frozen=True, kw_only=True)
class LeaderBalancer(Subsystem):
    """Decides which of this node's leaderships another node should have."""

    me: NodeName
    driver: Driver
    detector: FailureDetector
    space: Space
    transfer: LeadershipTransfer
    cluster_map: Callable[[], ClusterMap]

    def every_second(self) -> None:
        """Start the leadership transfers that are due."""
        now = self.driver.time()
        self.transfer.transfer_if_unreachable()
        # A node that receives a shard is busy. It would delay clients as a leader, but not as a follower.
        busy = receivers(self.cluster_map())
        for shard, replica in self.driver.replicas.items():
            if not replica.is_leader:
                continue
            if self.space.has_room(self.me):
                preferred = replica.raft.configuration.voters[0]
                leader.maybe_rebalance(replica.raft, preferred not in busy and self._can_lead(preferred), now)
            elif self.space.should_transfer_leadership(replica) and self.transfer.others_are_a_majority(
                replica
            ):
                self.transfer.offer(replica)
            self.driver.wake(shard)

    def _can_lead(self, name: NodeName) -> bool:
        return (
            name != self.me
            and self.detector.healthy(name)
            and self.detector.state(name) == NODE_STATE_ACTIVE
            and self.space.has_room(name)
        )
