"""Moves the shards that this node leads to the replicas in the cluster map, one Raft change at a time."""

from __future__ import annotations

from dataclasses import dataclass, field

import structlog

from kvapi.v1 import members_pb2
from kvnode.membership.controller import ClusterMapController
from kvnode.membership.replica_manager import ReplicaSet
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import is_move_obsolete, names_in, wanted
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.reconfiguration import is_reached, next_configuration
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)


@dataclass(eq=False, repr=False)
class ReplicaMover(Subsystem):
    """Reconfigures the shards that this node leads, and reports finished moves to the leader of shard 0."""

    driver: Driver
    replica_set: ReplicaSet
    detector: FailureDetector
    controller: ClusterMapController
    _transfer_at: dict[Shard, Seconds] = field(default_factory=dict, init=False)
    """The earliest time of each shard's next transfer. Writes wait during one, so they need a pause."""

    def on_cluster_map(self, cluster_map: members_pb2.ClusterMap) -> None:
        """Probe the learners of moving shards. An earlier map may have made them delete their replicas."""
        for shard, replica in self.replica_set.replicas.items():
            if replica.is_leader and cluster_map.shards[shard].HasField("next"):
                leader.probe_learners(replica.raft)
                self.driver.wake(shard)

    def tick(self) -> None:
        """Take the next step of each move. Reports are repeated until the cluster map reflects them."""
        cluster_map = self.controller.map
        for shard, replica in self.replica_set.replicas.items():
            if replica.is_leader and leader.may_configure(replica.raft):
                placement = cluster_map.shards[shard]
                current = replica.raft.configuration
                if _is_at_rest(placement, current):
                    continue
                if (
                    is_move_obsolete(cluster_map, shard)
                    and current.voters == tuple(placement.now.voters)
                    and not current.outgoing
                ):
                    # A move that has already added voters is completed instead of abandoned, because the new
                    # voters may be needed to determine what was committed.
                    self.controller.report_moved(
                        members_pb2.Moved(shard=shard, replicas=placement.next, abandoned=True)
                    )
                else:
                    self._move(replica, placement)
        if self.replica_set.is_empty:
            self.controller.report_departed()

    def _move(self, replica: Replica, placement: members_pb2.MapShard) -> None:
        raft = replica.raft
        now = self.driver.loop.time()
        goal = wanted(placement)
        current = raft.configuration

        def is_caught_up(name: NodeName) -> bool:
            return leader.is_caught_up(raft, name) and self.detector.healthy(name)

        if current.outgoing and raft.me not in current.voters:
            self._transfer_leadership(replica)
            return
        serving = names_in(placement.now)
        next_step = next_configuration(current, goal.voters, goal.followers, serving, is_caught_up)
        if next_step is not None:
            logger.info(
                "changing replicas",
                shard=replica.shard,
                voters=next_step.voters,
                outgoing=next_step.outgoing,
                learners=next_step.learners,
            )
            replica.configure(next_step, now)
            self.driver.wake(replica.shard)
        elif placement.HasField("next") and is_reached(current, goal.voters, goal.followers, is_caught_up):
            self.controller.report_moved(members_pb2.Moved(shard=replica.shard, replicas=placement.next))

    def _transfer_leadership(self, replica: Replica) -> None:
        """Transfer leadership to a remaining voter, which must complete a change that removes this node."""
        raft = replica.raft
        now = self.driver.loop.time()
        if now < self._transfer_at.get(replica.shard, now):
            return
        successors = [name for name in raft.configuration.voters if self.detector.healthy(name)]
        successor = leader.most_advanced_follower(raft, successors)
        within = raft.settings.election_timeout_max  # A busy successor needs two syncs to catch up.
        if successor is not None and leader.start_transfer(raft, successor, now, within):
            self._transfer_at[replica.shard] = now + 2 * within
            self.driver.wake(replica.shard)


def _is_at_rest(placement: members_pb2.MapShard, current: Configuration) -> bool:
    """Return True if the shard is not moving, and has exactly the replicas that the cluster map lists."""
    now = placement.now
    return (
        not placement.HasField("next")
        and not current.outgoing
        and current.voters == tuple(now.voters)
        and current.learners == tuple(now.followers)
    )
