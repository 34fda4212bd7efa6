"""Exchanges heartbeats with all peers, on behalf of all shards at once.

Heartbeats feed the failure detector, carry commit indexes, and serve ReadIndex and check-quorum.

At most one heartbeat per peer is in flight. ReadIndex rounds are numbered: every heartbeat that is sent after
a round has started carries that number or a higher one, and a strong read is released when a majority has
acknowledged its round. If a round is requested while every peer has a heartbeat in flight, it starts with the
next heartbeat that can be sent. Reads therefore share rounds under load.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import structlog

from kvapi.v1 import failure_detection_pb2, message_pb2
from kvnode.errors import NotAMember, StaleDataDir
from kvnode.peer.header import PeerHeaders
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.configuration import Configuration
from kvnode.runtime.driver import Driver
from kvnode.runtime.timeouts import wait_for_event
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)

HEARTBEAT_TIMEOUT: Final[Seconds] = 1.0
"""The time after which a heartbeat's connection is replaced. It is below the check-quorum timeout."""
REJECTION_LOG_DELAY: Final[Seconds] = 1.0
ANNOUNCE_WAIT_MAX: Seconds = 0.5
"""The longest wait for peers to acknowledge that this node has started or is stopping."""
STAMP_BITS: Final = 44
"""The number of low bits of a heartbeat's stamp that hold monotonic milliseconds.

The high bits hold the incarnation modulo `INCARNATION_MODULUS`. The monotonic clock restarts after a reboot,
while a peer may still echo a stamp of the previous incarnation.
"""
INCARNATION_MODULUS: Final = 1 << 20


class Heartbeats:
    """Sends heartbeats every interval and whenever a read needs a round, and responds to those of peers."""

    def __init__(
        self,
        driver: Driver,
        replicas: dict[Shard, Replica],
        peers: Mapping[NodeName, str],
        headers: PeerHeaders,
        transport: Transport,
        detector: FailureDetector,
        interval: Seconds,
        progress: Callable[[], failure_detection_pb2.Progress],
        own_state: Callable[[], message_pb2.NodeState],
        on_liveness_change: Callable[[], None],
        boot_ids: Sequence[int],
        on_space_report: Callable[[NodeName, failure_detection_pb2.SpaceReport], None],
        on_response: Callable[[NodeName, failure_detection_pb2.HeartbeatResponse], None],
    ) -> None:
        """Create the sender. `boot_ids` identify this node's latest starts (see `runtime.incarnations`)."""
        self._driver = driver
        self._replicas = replicas
        self._headers = headers
        self._transport = transport
        self._detector = detector
        self._interval = interval
        self._progress = progress
        self._own_state = own_state
        self._on_liveness_change = on_liveness_change
        self._loop = driver.loop
        self._boot_ids = boot_ids
        self._introduced: dict[NodeName, None] = {}
        """The peers that have accepted this incarnation, and have not rejected a heartbeat since."""
        self._ever_introduced: dict[NodeName, None] = {}
        """The peers that have ever accepted this incarnation."""
        self._introduction_stamps: dict[NodeName, int] = {}
        """The stamp of the last response in which this incarnation introduced itself to each peer."""
        self._on_space_report = on_space_report
        self._round = 0
        self._round_wanted = False
        self._due: dict[NodeName, asyncio.TimerHandle | None] = dict.fromkeys(peers)
        """The timer for each peer's next heartbeat, or None while one is in flight."""
        self._sent_round = dict.fromkeys(peers, 0)
        self._echoes: dict[NodeName, int] = {}
        """The stamp of each peer's last response, which the next heartbeat echoes."""
        self._disconnected: dict[NodeName, None] = {}
        """The peers that have refused or closed a connection since their last response."""
        self._seen_alive: dict[NodeName, None] = {}
        """The disconnected peers that have since sent a heartbeat, and so are known to be alive."""
        self._rejections: dict[NodeName, tuple[str, Seconds]] = {}
        """The error with which either side rejects a peer's heartbeats, and when it first occurred."""
        self._logged_rejections: dict[NodeName, str] = {}
        self._reached: dict[NodeName, None] = {}
        """The peers that responded to the last heartbeat. The others get only one per interval."""
        self._leaving = False
        self._unannounced: dict[NodeName, None] = {}
        """The peers that have not yet acknowledged that this node has started or is stopping."""
        self._all_announced = asyncio.Event()
        self._stopped = False
        self._on_response = on_response
        """Receives each response before it confirms a read, so that newer access rules apply to the read."""

    def start(self) -> None:
        """Send the first heartbeat to every peer."""
        self._announce_to(self._due)
        for peer in self._due:
            self._send_heartbeat(peer)

    def set_peers(self, peers: Iterable[NodeName]) -> None:
        """Start to send heartbeats to new members, and forget removed ones."""
        members = dict.fromkeys(peers)
        for peer in [peer for peer in self._due if peer not in members]:
            timer = self._due.pop(peer)
            if timer is not None:
                timer.cancel()
            self._mark_announced(peer)
            for table in (
                self._sent_round,
                self._echoes,
                self._disconnected,
                self._seen_alive,
                self._rejections,
                self._reached,
            ):
                table.pop(peer, None)
            for records in (
                self._introduced,
                self._ever_introduced,
                self._introduction_stamps,
                self._logged_rejections,
            ):
                records.pop(peer, None)
        for peer in [peer for peer in members if peer not in self._due]:
            self._due[peer] = None
            self._sent_round[peer] = 0
            if not self._stopped:
                self._send_heartbeat(peer)

    def is_introduced_to(self, voters: Configuration) -> bool:
        """Return True if a majority of `voters`, counting this node, has accepted this incarnation.

        Until then the node must not vote, because it may be running on a stale data directory that lacks an
        earlier vote (see `runtime.incarnations`).
        """
        # One acceptance is enough. If a peer crashes and forgets it, this node introduces itself again.
        return voters.has_won(dict.fromkeys((*self._ever_introduced, self._headers.me), True))

    def stop(self) -> None:
        """Stop sending heartbeats."""
        self._stopped = True
        for timer in self._due.values():
            if timer is not None:
                timer.cancel()

    @property
    def rejecting_peers(self) -> Collection[NodeName]:
        """The peers whose heartbeats are rejected by either side, as when one has an old cluster map."""
        return self._rejections.keys()

    def is_rejected(self) -> bool:
        """Return True if at least one peer rejects this node and no peer accepts it.

        The node has then probably lost its disk or is configured for another cluster. A write that it
        accepted could never be replicated.
        """
        return bool(self._rejections) and not self._reached

    def want_round(self) -> None:
        """Request a ReadIndex round. It starts at the next `pump`, or as soon as a heartbeat can be sent."""
        self._round_wanted = True

    def pump(self) -> None:
        """Start the requested round if a reachable peer has no heartbeat in flight."""
        if self._round_wanted and any(
            timer is not None and peer in self._reached for peer, timer in self._due.items()
        ):
            self._start_round()

    def announce_shutdown(self) -> None:
        """Record that this node is stopping, and send the peers a heartbeat that reports it."""
        self._detector.set_own_state(message_pb2.NODE_STATE_INACTIVE, self._loop.time())
        self._on_liveness_change()
        self._leaving = True
        serving = (message_pb2.NODE_STATE_ACTIVE, message_pb2.NODE_STATE_RECOVERING)
        self._announce_to([peer for peer in self._due if self._detector.state(peer) in serving])
        if self._unannounced:
            self.want_round()
            self.pump()

    def wait_announced(self, until: Seconds) -> Coroutine[Any, Any, None]:
        """Wait briefly until the reachable peers have acknowledged this node's start or shutdown.

        Otherwise they would consider the node failed, or would not know yet that it is catching up.
        """
        return wait_for_event(self._all_announced, min(until, self._loop.time() + ANNOUNCE_WAIT_MAX))

    def _announce_to(self, peers: Iterable[NodeName]) -> None:
        self._unannounced = dict.fromkeys(peers)
        self._all_announced.clear()
        self._mark_announced("")

    def _mark_announced(self, peer: NodeName) -> None:
        self._unannounced.pop(peer, None)
        if not self._unannounced:
            self._all_announced.set()

    def _start_round(self) -> None:
        """Start a round. A peer with a heartbeat in flight is included as soon as it has responded."""
        self._round_wanted = False
        self._round += 1
        for replica in self._replicas.values():
            if replica.is_leader:
                leader.on_round_started(replica.raft, self._round)
        for peer, timer in self._due.items():
            if timer is not None and peer in self._reached:
                self._send_heartbeat(peer)

    def _send_heartbeat(self, peer: NodeName) -> None:
        """Send a heartbeat to the peer. The next one is scheduled when this one completes."""
        timer = self._due[peer]
        self._due[peer] = None
        if timer is not None:
            timer.cancel()
        now = self._loop.time()
        leads = [
            replica.make_heartbeat(peer, now)
            for replica in self._replicas.values()
            if replica.is_leader and peer in replica.raft.progress
        ]
        self._sent_round[peer] = self._round
        request = failure_detection_pb2.HeartbeatRequest(
            round=self._round,
            leads=leads,
            echo=self._echoes.get(peer, 0),
            progress=self._progress(),
            state=self._own_state(),
        )
        self._detector.reachability.fill_request(peer, request)
        if peer not in self._introduced:
            request.lives.extend(self._boot_ids)
        callback = partial(self._driver.run, self._on_outcome, peer, request.state, now)
        self._transport.post(peer, request, HEARTBEAT_TIMEOUT, callback)

    def _on_outcome(
        self, peer: NodeName, sent_state: message_pb2.NodeState, sent_at: Seconds, outcome: Any
    ) -> None:
        """Handle a heartbeat's response or error. `sent_state` is the state that the heartbeat reported."""
        if not self._stopped and not isinstance(outcome, Exception):
            self._on_response(peer, outcome)
        if self._stopped or peer not in self._due:
            return
        if isinstance(outcome, Exception):
            self._detector.reachability.on_failure(peer, sent_at)
            self._on_failure(peer, outcome)
        else:
            self._detector.reachability.on_response(peer, outcome, sent_at)
            self._on_success(peer, sent_state, sent_at, outcome)
        self._due[peer] = self._loop.call_at(sent_at + self._interval, self._driver.run, self._on_due, peer)
        if peer in self._reached:
            if self._round_wanted:
                self._start_round()
            elif self._sent_round[peer] < self._round:
                self._send_heartbeat(peer)

    def _on_due(self, peer: NodeName) -> None:
        if self._round_wanted:
            self._start_round()
        if self._due[peer] is not None:
            self._send_heartbeat(peer)

    def _on_failure(self, peer: NodeName, error: Exception) -> None:
        self._reached.pop(peer, None)
        self._mark_announced(peer)
        if isinstance(error, NotAMember):
            return  # The peer has an empty data directory, which does not mean that it rejects this node.
        if not isinstance(error, PeerUnreachable):
            self._on_rejected(peer, error)
        elif error.lost or (error.refused and not (error.repeated and peer in self._seen_alive)):
            self._disconnected[peer] = None
            self._detector.on_connection_lost(peer, self._loop.time(), refused=error.refused)
            self._on_liveness_change()

    def _on_success(
        self,
        peer: NodeName,
        sent_state: message_pb2.NodeState,
        sent_at: Seconds,
        response: failure_detection_pb2.HeartbeatResponse,
    ) -> None:
        self._reached[peer] = None
        self._introduced[peer] = None
        self._ever_introduced[peer] = None
        if not self._leaving or sent_state == message_pb2.NODE_STATE_INACTIVE:
            self._mark_announced(peer)
        for table in (self._rejections, self._logged_rejections, self._disconnected, self._seen_alive):
            table.pop(peer, None)
        heard_at = self._loop.time()
        self._echoes[peer] = response.stamp
        self._detector.on_heard(
            peer, heard_at, response.message.from_incarnation, response.state, response.progress
        )
        for ack in response.acks[:]:
            replica = self._replicas.get(ack.shard)
            if replica is not None:
                replica.raft.on_heartbeat_ack(peer, ack, response.round, sent_at, heard_at)
                self._driver.wake(ack.shard)

    def _on_rejected(self, peer: NodeName, error: Exception) -> None:
        """Record that a heartbeat was rejected by either side, and log the error if it persists.

        The error is logged only once, because it repeats every interval. It is logged after a delay, because
        nodes do not all learn of a new member or incarnation at the same moment.
        """
        self._introduced.pop(peer, None)
        if isinstance(error, StaleDataDir) and error.metadata.get("node") == self._headers.me:
            raise error
        reason = str(error)
        now = self._loop.time()
        if peer not in self._rejections or self._rejections[peer][0] != reason:
            self._rejections[peer] = reason, now
        elif (
            now >= self._rejections[peer][1] + REJECTION_LOG_DELAY
            and self._logged_rejections.get(peer) != reason
        ):
            self._logged_rejections[peer] = reason
            logger.error("heartbeat rejected", peer=peer, error=reason)

    def on_heartbeat(
        self, request: failure_detection_pb2.HeartbeatRequest
    ) -> failure_detection_pb2.HeartbeatResponse:
        """Pass a peer's heartbeat to the local followers of its shards, and return their responses."""
        now = self._loop.time()
        sender = request.message.from_node
        self._detector.on_heard(
            sender, now, request.message.from_incarnation, request.state, request.progress
        )
        if request.progress.HasField("space"):
            self._on_space_report(sender, request.progress.space)
        if sender in self._disconnected:
            self._seen_alive[sender] = None
        response = failure_detection_pb2.HeartbeatResponse(
            round=request.round, stamp=self._stamp(now), progress=self._progress(), state=self._own_state()
        )
        self._detector.reachability.on_request(request, response, now)
        if sender not in self._introduced:
            response.lives.extend(self._boot_ids)
            # A peer echoes only a response that it has accepted. Without this rule, a node could never vote
            # for a peer that it cannot call.
            if request.echo == self._introduction_stamps.get(sender):
                self._ever_introduced[sender] = None
            self._introduction_stamps[sender] = response.stamp
        if 0 < request.message.map_epoch < self._headers.map.epoch:
            response.map.CopyFrom(self._headers.map)
        heard_after = self._time_of(request.echo)
        if heard_after is not None and heard_after > now:
            heard_after = None  # This node cannot have issued a stamp from the future.
        for lead in request.leads[:]:
            replica = self._replicas.get(lead.shard)
            if replica is not None:
                accepted = replica.on_heartbeat(sender, lead, heard_after, now)
                response.acks.add(shard=lead.shard, term=replica.raft.term, accepted=accepted)
                self._driver.wake(lead.shard)
        return response

    def _stamp(self, now: Seconds) -> int:
        milliseconds = int(now * 1000) % (1 << STAMP_BITS)
        return (self._headers.incarnation % INCARNATION_MODULUS) << STAMP_BITS | milliseconds

    def _time_of(self, echo: int) -> Seconds | None:
        """Return the local time of a stamp, or None if it is from another incarnation's clock."""
        if echo >> STAMP_BITS != self._headers.incarnation % INCARNATION_MODULUS:
            return None
        return echo % (1 << STAMP_BITS) / 1000
