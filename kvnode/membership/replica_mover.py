"""Makes the shards that this node leads have the replicas that the cluster's map wants, a step at a time, and reports when they
do."""

from __future__ import annotations

import structlog

from kvapi.v1 import members_pb2
from kvnode.membership.controller import ClusterMapController
from kvnode.membership.replica_manager import ReplicaSet
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import is_in_vain, wanted
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.reconfiguration import is_reached, next_configuration
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.shard.replica import Replica
from kvnode.types import NodeName

logger = structlog.get_logger(__name__)


class ReplicaMover(Subsystem):
    """Reconfigures the shards that this node leads, and reports finished moves to the leader of shard 0."""

    def __init__(
        self,
        driver: Driver,
        replica_set: ReplicaSet,
        detector: FailureDetector,
        controller: ClusterMapController,
    ) -> None:
        self._driver = driver
        self._replica_set = replica_set
        self._detector = detector
        self._controller = controller

    def tick(self) -> None:
        """Take the next step of each move. Reports are repeated until the cluster map reflects them."""
        cluster_map = self._controller.map
        for shard, replica in self._replica_set.replicas.items():
            if replica.is_leader and leader.may_configure(replica.raft):
                place = cluster_map.shards[shard]
                known = replica.raft.configuration
                if (
                    is_in_vain(cluster_map, shard)
                    and known.voters == tuple(place.now.voters)
                    and not known.outgoing
                ):
                    # (Once it has new voters it is finished first: they may be needed to know what was committed.)
                    self._controller.report_moved(
                        members_pb2.Moved(shard=shard, replicas=place.next, abandoned=True)
                    )
                else:
                    self._move(replica, place)
        if self._replica_set.is_empty:
            self._controller.report_departed()

    def _move(self, replica: Replica, place: members_pb2.MapShard) -> None:
        raft = replica.raft
        now = self._driver.loop.time()
        goal = wanted(place)
        known = raft.configuration

        def is_close(name: NodeName) -> bool:
            return leader.is_close(raft, name) and self._detector.healthy(name)

        if known.outgoing and raft.me not in known.voters:
            self._hand_over(replica)
            return
        serving = [*place.now.voters, *place.now.followers]
        following = next_configuration(known, goal.voters, goal.followers, serving, is_close)
        if following is not None:
            logger.info("replicas change", shard=replica.shard, voters=following.voters, outgoing=following.outgoing,
                        learners=following.learners)  # fmt: skip
            replica.configure(following, now)
            self._driver.wake(replica.shard)
        elif place.HasField("next") and is_reached(known, goal.voters, goal.followers, is_close):
            self._controller.report_moved(members_pb2.Moved(shard=replica.shard, replicas=place.next))

    def _hand_over(self, replica: Replica) -> None:
        """This node leaves the shard: who stays must lead it before the change can end."""
        raft = replica.raft
        successors = [name for name in raft.configuration.voters if self._detector.healthy(name)]
        successor = leader.most_advanced_follower(raft, successors)
        if successor is not None and leader.start_transfer(raft, successor, self._driver.loop.time()):
            self._driver.wake(replica.shard)
