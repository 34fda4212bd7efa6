"""Runs the failure detector and gossip, and records changes of node state and leadership in the event log.

The detector's results are used to choose routes and to start elections early. No guarantee depends on their
accuracy. The results of gossip are only shown to operators.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import structlog

from kvapi.v1 import failure_detection_pb2, message_pb2
from kvnode.errors import KvnodeError
from kvnode.peer.header import PeerHeaders
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.failure_detection.actions import Transition
from kvnode.protocol.gossip import Gossip
from kvnode.protocol.placement.cluster_map import ClusterMap, peers_in
from kvnode.protocol.raft.leader_history import Leadership
from kvnode.runtime.driver import Driver
from kvnode.runtime.event_log import ClusterEventLog
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.node_status import NodeStatus
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)

FAILED = message_pb2.NODE_STATE_FAILED
GOSSIP_TIMEOUT: Seconds = 1.0


@dataclass(eq=False)
class Liveness(Subsystem):
    """Drives a node's failure detector and gossip, and carries out the actions that they request."""

    driver: Driver
    replicas: Mapping[Shard, Replica]
    headers: PeerHeaders
    transport: Transport
    detector: FailureDetector
    gossip: Gossip
    probe_timeout: Seconds
    event_log: ClusterEventLog
    on_leadership: Callable[[Shard, Leadership], None]

    def __post_init__(self) -> None:
        self._tasks = BackgroundTasks(self.driver.loop)

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Monitor new members and forget removed ones."""
        peers = peers_in(cluster_map, self.headers.me)
        for view in self.detector.snapshot(self.driver.time()):
            if view.node not in peers:
                self.event_log.on_removed(view.node, view.state)
        self.detector.set_peers(list(peers))
        self.gossip.set_peers(list(peers))

    async def stop(self) -> None:
        """Cancel the probes and gossip exchanges in flight."""
        await self._tasks.stop()

    # ---- failure detection ---------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the failure detector and gossip. Lost connections and probe results also call this."""
        now = self.driver.loop.time()
        self.event_log.step(now)
        actions = self.detector.step(now)
        for helper, target in actions.probe:
            self._tasks.start(self._probe(helper, target), f"probe {target} through {helper}")
        for change in actions.suspicions:
            if change.suspected:
                self.gossip.report_suspicion(change.node, self.headers.me)
        for transition in actions.transitions:
            self._record(transition)
            if transition.to_state == FAILED:
                for shard, replica in self.replicas.items():
                    replica.raft.on_node_failed(transition.node, now)
                    self.driver.wake(shard)
        for shard, replica in self.replicas.items():
            if leaderships := replica.raft.out_leaderships:
                for leadership in leaderships:
                    self.event_log.on_leadership(shard, leadership)
                    if leadership.leader == self.headers.me:
                        self.on_leadership(shard, leadership)
                leaderships.clear()
        for peer, request in self.gossip.step(now).exchange:
            self._tasks.start(self._gossip_with(peer, request), f"gossip with {peer}")

    async def _probe(self, helper: NodeName, target: NodeName) -> None:
        request = failure_detection_pb2.ProbeRequest(target=target)
        try:
            response = await self.transport.call(helper, request, self.probe_timeout * 1.5)
        except PeerUnreachable, KvnodeError:
            return
        self.detector.on_probe_result(helper, target, response.alive, self.driver.loop.time())
        self.tick()

    async def on_probe(
        self, request: failure_detection_pb2.ProbeRequest
    ) -> failure_detection_pb2.ProbeResponse:
        """Probe the target on behalf of a peer, or respond directly if this node is the target."""
        me = self.headers.me
        if request.target in ("", me):
            return failure_detection_pb2.ProbeResponse(alive=True)
        if request.target not in self.headers.uids:
            return failure_detection_pb2.ProbeResponse(alive=False)
        probe = failure_detection_pb2.ProbeRequest(target=request.target)
        try:
            response = await self.transport.call(request.target, probe, self.probe_timeout)
        except PeerUnreachable, KvnodeError:
            return failure_detection_pb2.ProbeResponse(alive=False)
        return failure_detection_pb2.ProbeResponse(alive=response.alive)

    def failed_nodes(self) -> list[NodeName]:
        """Return the members that this node considers FAILED."""
        return [name for name in self.headers.uids if self.detector.state(name) == FAILED]

    def _record(self, transition: Transition) -> None:
        self.event_log.on_transition(transition)
        logger.info(
            "node state changed",
            peer=transition.node,
            was=message_pb2.NodeState.Name(transition.from_state),
            now=message_pb2.NodeState.Name(transition.to_state),
            why=transition.reason,
        )

    # ---- gossip --------------------------------------------------------------------------------------------

    async def _gossip_with(self, peer: NodeName, request: Any) -> None:
        try:
            response = await self.transport.call(peer, request, GOSSIP_TIMEOUT)
        except PeerUnreachable, KvnodeError:
            return
        self.gossip.on_exchange_response(peer, response, self.driver.loop.time())


@dataclass(frozen=True)
class StatusPublisher(Subsystem):
    """Passes this node's own state to the failure detector and to gossip."""

    driver: Driver
    detector: FailureDetector
    gossip: Gossip
    status: NodeStatus

    def start(self) -> None:
        """Record the initial state, so that an incarnation's first event is about the node itself."""
        self.tick()

    def tick(self) -> None:
        """Update the node's state in the failure detector."""
        self.detector.set_own_state(self.status.state(), self.driver.time())

    def every_second(self) -> None:
        """Update the node's gossip record."""
        self.gossip.update_self(self.status.state())
