"""Exchanges heartbeats with all peers, on behalf of all shards at once.

Heartbeats feed the failure detector, carry commit indexes, and serve ReadIndex and check-quorum.

At most one heartbeat per peer is in flight. ReadIndex rounds are numbered: every heartbeat that is sent after
a round has started carries that number or a higher one, and a strong read is released when a majority has
acknowledged its round. A peer that has a heartbeat in flight gets the latest round as soon as it has
responded. Reads therefore share rounds under load.

Every peer gets a full heartbeat once per interval. Between these, a round for reads uses brief heartbeats,
which name only the shards with waiting reads and carry nothing for the failure detector. They go to the
fastest peers that form a majority, and to the others only if that takes too long. The choice of peers affects
only latency, because Raft counts the acknowledgements itself (invariant 3).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import structlog

from kvapi.v1 import failure_detection_pb2, message_pb2
from kvnode.codec.messages import HeartbeatRequest, HeartbeatResponse, ShardAck
from kvnode.errors import NotAMember, StaleDataDir, Unavailable
from kvnode.peer.header import PeerHeaders, header_of
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.raft import follower, leader
from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.core import Raft
from kvnode.protocol.raft.quorum import majority
from kvnode.runtime.driver import Driver
from kvnode.runtime.incarnations import stale_copy_error
from kvnode.runtime.standing import StandingRecorder
from kvnode.runtime.timeouts import wait_for_event
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)

HEDGE_DELAY: Final[Seconds] = 0.003
"""The interval at which unconfirmed rounds are extended to all peers. It bounds the cost of a slow peer."""
ROUND_TRIP_RISE: Final = 0.125
"""The weight of a longer round trip in a peer's estimate. A shorter one replaces the estimate at once."""
REJECTION_LOG_DELAY: Final[Seconds] = 1.0
ANNOUNCE_WAIT_MAX: Seconds = 0.5
"""The longest wait for peers to acknowledge that this node has started or is stopping."""
STAMP_BITS: Final = 44
"""The number of low bits of a heartbeat's stamp that hold monotonic milliseconds.

The high bits hold the incarnation modulo `INCARNATION_MODULUS`. The monotonic clock restarts after a reboot,
while a peer may still echo a stamp of the previous incarnation.
"""
INCARNATION_MODULUS: Final = 1 << 20


class _Schedule:
    """The heartbeat in flight to one peer, and the heartbeats that are due next."""

    def __init__(self, peer: NodeName, timeout: Seconds) -> None:
        self.peer = peer
        self.timer: asyncio.TimerHandle | None = None
        """The timer for the next full heartbeat."""
        self.is_full_due = False
        self.round_due = 0
        """The latest round in which the peer takes part."""
        self.is_in_flight = False
        self.sent_round = 0
        self.sent_at: Seconds = 0.0
        self.timed_from: Seconds = 0.0
        """The send time on the precise clock. The event loop's clock may count whole milliseconds."""
        self.sent_state: int | None = None
        """The node state that the last heartbeat reported, or None if it was brief."""
        self.is_reached = False
        """True if the peer responded to the last heartbeat. Otherwise it gets only one per interval."""
        self.round_trip: Seconds = timeout
        self.echo = 0
        """The stamp of the peer's last response, which the next heartbeat echoes."""

    def expected_delay(self, now: Seconds) -> Seconds:
        """Return the value by which peers are ranked for a round. `now` is on the precise clock."""
        if not self.is_in_flight:
            return self.round_trip
        age = now - self.timed_from
        # Favour a busy peer over an equally fast one, because the reads that wait for it share a heartbeat.
        return age if age > self.round_trip + HEDGE_DELAY else self.round_trip / 2

    def cancel_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None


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
        timeout: Seconds,
        progress: Callable[[], failure_detection_pb2.Progress],
        own_state: Callable[[], message_pb2.NodeState],
        on_liveness_change: Callable[[], None],
        boot_ids: Sequence[int],
        standing: StandingRecorder,
        on_space_report: Callable[[NodeName, failure_detection_pb2.SpaceReport], None],
        on_response: Callable[[NodeName, HeartbeatResponse], None],
        precise_clock: Callable[[], Seconds],
    ) -> None:
        """Create the sender. `boot_ids` identify this node's latest starts (see `runtime.incarnations`)."""
        self._driver = driver
        self._replicas = replicas
        self._headers = headers
        self._transport = transport
        self._detector = detector
        self._interval = interval
        self._timeout = timeout
        """The time after which an unanswered heartbeat's connection is replaced."""
        self._progress = progress
        self._own_state = own_state
        self._on_liveness_change = on_liveness_change
        self._loop = driver.loop
        self._precise_clock = precise_clock
        self._boot_ids = boot_ids
        self._standing = standing
        self._introduced: dict[NodeName, None] = {}
        """The peers that have accepted this incarnation, and have not rejected a heartbeat since."""
        self._ever_introduced: dict[NodeName, None] = {}
        """The peers that have ever accepted this incarnation."""
        self._introduction_stamps: dict[NodeName, int] = {}
        """The stamp of the last response in which this incarnation introduced itself to each peer."""
        self._on_space_report = on_space_report
        self._round = 0
        self._round_wanted = False
        self._schedules = {peer: _Schedule(peer, self._timeout) for peer in peers}
        self._is_hedge_scheduled = False
        self._disconnected: dict[NodeName, None] = {}
        """The peers that have refused or closed a connection since their last response."""
        self._seen_alive: dict[NodeName, None] = {}
        """The disconnected peers that have since sent a heartbeat, and so are known to be alive."""
        self._rejections: dict[NodeName, tuple[str, Seconds]] = {}
        """The error with which either side rejects a peer's heartbeats, and when it first occurred."""
        self._logged_rejections: dict[NodeName, str] = {}
        self._leaving = False
        self._unannounced: dict[NodeName, None] = {}
        """The peers that have not yet acknowledged that this node has started or is stopping."""
        self._all_announced = asyncio.Event()
        self._stopped = False
        self._on_response = on_response
        """Receives full responses and those with a cluster map before they confirm a read (invariant 58)."""

    def start(self) -> None:
        """Send the first heartbeat to every peer."""
        self._announce_to(self._schedules)
        for schedule in list(self._schedules.values()):
            self._on_due(schedule)

    def set_peers(self, peers: Iterable[NodeName]) -> None:
        """Start to send heartbeats to new members, and forget removed ones."""
        members = dict.fromkeys(peers)
        for peer in [peer for peer in self._schedules if peer not in members]:
            self._schedules.pop(peer).cancel_timer()
            self._mark_announced(peer)
            for table in (self._disconnected, self._seen_alive, self._rejections):
                table.pop(peer, None)
            for records in (
                self._introduced,
                self._ever_introduced,
                self._introduction_stamps,
                self._logged_rejections,
            ):
                records.pop(peer, None)
        for peer in [peer for peer in members if peer not in self._schedules]:
            self._schedules[peer] = _Schedule(peer, self._timeout)
            self._on_due(self._schedules[peer])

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
        for schedule in self._schedules.values():
            schedule.cancel_timer()

    @property
    def rejecting_peers(self) -> Collection[NodeName]:
        """The peers whose heartbeats are rejected by either side, as when one has an old cluster map."""
        return self._rejections.keys()

    def is_rejected(self) -> bool:
        """Return True if at least one peer rejects this node and no peer accepts it.

        The node has then probably lost its disk or is configured for another cluster. A write that it
        accepted could never be replicated.
        """
        return bool(self._rejections) and not any(each.is_reached for each in self._schedules.values())

    def want_round(self) -> None:
        """Request a round, which starts at the next `pump`."""
        self._round_wanted = True

    def pump(self) -> None:
        """Start the requested round."""
        if self._round_wanted:
            self._start_round()

    def announce_shutdown(self) -> None:
        """Record that this node is stopping, and send the peers a heartbeat that reports it."""
        self._detector.set_own_state(message_pb2.NODE_STATE_INACTIVE, self._loop.time())
        self._on_liveness_change()
        self._leaving = True
        serving = (message_pb2.NODE_STATE_ACTIVE, message_pb2.NODE_STATE_RECOVERING)
        self._announce_to([peer for peer in self._schedules if self._detector.state(peer) in serving])
        if self._unannounced:
            self._send_full_to_all()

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
        self._round_wanted = False
        self._round += 1
        now = self._precise_clock()
        has_new_leader = False
        for replica in self._replicas.values():
            raft = replica.raft
            if replica.is_leader and raft.round_wanted:
                leader.on_round_started(raft, self._round)
                if raft.reads:
                    self._choose_peers(raft, now)
                else:
                    has_new_leader = True
        if has_new_leader:
            self._send_full_to_all()
        for schedule in self._schedules.values():
            self._maybe_send(schedule)
        self._schedule_hedge()

    def _choose_peers(self, raft: Raft, now: Seconds) -> None:
        """Include a majority of the shard in the current round, and the followers that lack its commit index.

        Such a follower may have asked for this round, and cannot serve its read without the commit index.
        """
        for peer, progress in raft.progress.items():
            if progress.lacks_commit(raft.commit) and peer in self._schedules:
                self._schedules[peer].round_due = self._round
        for side in raft.sides:
            chosen = [raft.me] if raft.me in side else []
            while len(chosen) < majority(len(side)):
                fastest = self._fastest(side, chosen, now)
                if fastest is None:
                    break
                fastest.round_due = self._round
                chosen.append(fastest.peer)

    def _fastest(
        self, voters: tuple[NodeName, ...], chosen: list[NodeName], now: Seconds
    ) -> _Schedule | None:
        """Return the fastest reachable voter that is not in `chosen`."""
        fastest: _Schedule | None = None
        for name in voters:
            schedule = self._schedules.get(name)
            if schedule is None or not schedule.is_reached or name in chosen:
                continue
            if fastest is None or schedule.expected_delay(now) < fastest.expected_delay(now):
                fastest = schedule
        return fastest

    def _schedule_hedge(self) -> None:
        if not self._is_hedge_scheduled:
            self._is_hedge_scheduled = True
            self._loop.call_later(HEDGE_DELAY, self._driver.run, self._hedge, self._round)

    def _hedge(self, round_: int) -> None:
        """Extend the rounds up to `round_` to all followers of the shards that still wait for one of them."""
        self._is_hedge_scheduled = False
        for replica in self._replicas.values():
            waiting = replica.raft.reads[0].round if replica.raft.reads else None
            if waiting is not None and waiting <= round_:
                for peer in replica.raft.progress:
                    if peer in self._schedules:
                        self._schedules[peer].round_due = max(self._schedules[peer].round_due, round_)
        for schedule in self._schedules.values():
            self._maybe_send(schedule)
        if self._round > round_:
            self._schedule_hedge()

    def _send_full_to_all(self) -> None:
        """Send a full heartbeat to every reachable peer, without waiting for the interval."""
        for schedule in self._schedules.values():
            if schedule.is_reached or schedule.is_in_flight:
                self._on_due(schedule)

    def probe(self, peers: Iterable[NodeName]) -> None:
        """Send these peers a full heartbeat now if they are reachable, to measure the round trip."""
        for peer in peers:
            schedule = self._schedules.get(peer)
            if schedule is not None and schedule.is_reached:
                self._on_due(schedule)

    def _on_due(self, schedule: _Schedule) -> None:
        schedule.is_full_due = True
        self._maybe_send(schedule)

    def _maybe_send(self, schedule: _Schedule) -> None:
        """Send the heartbeat that is due, unless one is in flight or the peer has been removed."""
        if schedule.is_in_flight or self._stopped or self._schedules.get(schedule.peer) is not schedule:
            return
        is_full = schedule.is_full_due
        if not is_full and not (schedule.is_reached and schedule.sent_round < schedule.round_due):
            return
        peer = schedule.peer
        now = self._driver.time()
        request = HeartbeatRequest(round=self._round, echo=schedule.echo)
        for replica in self._replicas.values():
            raft = replica.raft
            progress = raft.progress.get(peer) if replica.is_leader else None
            if progress is not None and (is_full or raft.reads or progress.lacks_commit(raft.commit)):
                request.leads.append(replica.make_heartbeat(peer, now))
        schedule.sent_round = self._round
        if is_full:
            self._add_node_status(peer, request)
            schedule.is_full_due = False
            schedule.cancel_timer()
            schedule.timer = self._loop.call_at(
                now + self._interval, self._driver.run, self._on_due, schedule
            )
        elif not request.leads:
            return
        schedule.is_in_flight = True
        schedule.sent_at = now
        schedule.timed_from = self._precise_clock()
        schedule.sent_state = request.state if is_full else None
        callback = partial(self._driver.run, self._on_outcome, schedule)
        self._transport.post(peer, request, self._timeout, callback)

    def _add_node_status(self, peer: NodeName, request: HeartbeatRequest) -> None:
        """Add the fields that only a full heartbeat has."""
        request.progress = self._progress()
        request.state = self._own_state()
        self._detector.reachability.fill_request(peer, request, self._driver.time())
        request.accepted_incarnation = self._standing.accepted
        if peer not in self._introduced:
            request.lives.extend(self._boot_ids)

    def _on_outcome(self, schedule: _Schedule, outcome: Any) -> None:
        """Handle the response to the heartbeat in flight, or its error."""
        peer = schedule.peer
        is_response = isinstance(outcome, HeartbeatResponse)
        if is_response and not self._stopped and (outcome.progress is not None or outcome.map is not None):
            self._on_response(peer, outcome)
        if self._stopped or self._schedules.get(peer) is not schedule:
            return
        schedule.is_reached = is_response
        if is_response:
            self._on_success(schedule, outcome)
        else:
            self._detector.reachability.on_failure(peer, schedule.sent_at)
            self._on_failure(peer, outcome)
        schedule.is_in_flight = False
        if is_response:
            self._maybe_send(schedule)
        else:  # The transport first has to replace a connection that has timed out.
            self._loop.call_soon(self._driver.run, self._maybe_send, schedule)

    def _on_failure(self, peer: NodeName, error: Exception) -> None:
        self._mark_announced(peer)
        if isinstance(error, NotAMember):
            return  # The peer has an empty data directory, which does not mean that it rejects this node.
        if not isinstance(error, PeerUnreachable):
            self._on_rejected(peer, error)
        elif error.lost or (error.refused and not (error.repeated and peer in self._seen_alive)):
            self._disconnected[peer] = None
            self._detector.on_connection_lost(peer, self._loop.time(), refused=error.refused)
            self._on_liveness_change()
        elif not error.refused:
            self._detector.degradation.on_heartbeat_lost(peer)

    def _on_success(self, schedule: _Schedule, response: HeartbeatResponse) -> None:
        now = self._driver.time()
        took = self._precise_clock() - schedule.timed_from
        schedule.round_trip = min(took, schedule.round_trip + (took - schedule.round_trip) * ROUND_TRIP_RISE)
        self._detector.degradation.on_round_trip(schedule.peer, took)
        schedule.echo = response.stamp
        if schedule.sent_state is not None:
            self._on_full_response(schedule, response, now)
        for ack in response.acks:
            replica = self._replicas.get(ack.shard)
            if replica is not None:
                replica.raft.on_heartbeat_ack(schedule.peer, ack, response.round, schedule.sent_at, now)
                self._driver.wake(ack.shard)

    def _on_full_response(self, schedule: _Schedule, response: HeartbeatResponse, now: Seconds) -> None:
        peer = schedule.peer
        incarnation = header_of(response).from_incarnation
        self._detector.reachability.on_response(peer, incarnation, response, schedule.sent_at)
        self._introduced[peer] = None
        self._on_accepted_by(peer)
        if not self._leaving or schedule.sent_state == message_pb2.NODE_STATE_INACTIVE:
            self._mark_announced(peer)
        for table in (self._rejections, self._logged_rejections, self._disconnected, self._seen_alive):
            table.pop(peer, None)
        if response.progress is not None:
            state: Any = response.state
            self._detector.on_heard(peer, now, incarnation, state, response.progress)

    def _on_accepted_by(self, peer: NodeName) -> None:
        self._ever_introduced[peer] = None
        self._standing.on_accepted()

    def _on_rejected(self, peer: NodeName, error: Exception) -> None:
        """Record that a heartbeat was rejected by either side, and log the error if it persists.

        The error is logged only once, because it repeats every interval. It is logged after a delay, because
        nodes do not all learn of a new member or incarnation at the same moment.
        """
        self._introduced.pop(peer, None)
        if isinstance(error, StaleDataDir) and error.metadata.get("node") == self._headers.me:
            self._standing.on_stale(error)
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

    def on_heartbeat(self, request: HeartbeatRequest) -> HeartbeatResponse:
        """Pass a peer's heartbeat to the local followers of its shards, and return their responses."""
        self._check_not_stale(request)
        now = self._driver.time()
        header = header_of(request)
        sender: NodeName = header.from_node
        response = HeartbeatResponse(round=request.round, stamp=self._stamp(now))
        response.accepted_incarnation = self._standing.accepted
        if request.progress is not None:
            self._on_full_heartbeat(request, request.progress, response, now)
        if sender not in self._introduced:
            response.lives.extend(self._boot_ids)
            response.address = self._detector.reachability.address
            # A peer echoes only a response that it has accepted. Without this rule, a node could never vote
            # for a peer that it cannot call.
            if request.echo == self._introduction_stamps.get(sender):
                self._on_accepted_by(sender)
            self._introduction_stamps[sender] = response.stamp
        if 0 < header.map_epoch < self._headers.map_epoch:
            response.map = self._headers.map
        heard_after = self._time_of(request.echo)
        if heard_after is not None and heard_after > now:
            heard_after = None  # This node cannot have issued a stamp from the future.
        for lead in request.leads:
            replica = self._replicas.get(lead.shard)
            if replica is not None:
                raft = replica.raft
                has_news = lead.term != raft.term or sender != raft.leader or lead.commit > raft.commit
                accepted = replica.on_heartbeat(sender, lead, heard_after, now)
                ack = ShardAck(shard=lead.shard, term=raft.term, accepted=accepted)
                ack.has_lost_log = follower.has_discarded(raft, lead.match)
                response.acks.append(ack)
                if has_news or request.progress is not None:
                    self._driver.wake(lead.shard)
        return response

    def _check_not_stale(self, request: HeartbeatRequest) -> None:
        """Stop the node if the heartbeat proves a loss of entries. Raise `Unavailable` from then on."""
        for lead in request.leads:
            replica = self._replicas.get(lead.shard)
            if replica is not None and follower.has_lost_entry(replica.raft, lead):
                loss = (
                    f"lacks entry {min(lead.commit, lead.match)} of shard {lead.shard}, although the node "
                    f"has acknowledged it to {header_of(request).from_node}"
                )
                self._standing.on_stale(stale_copy_error(self._headers.me, loss))
        if self._standing.is_stale:
            raise Unavailable(f"{self._headers.me} is stopping, because its data directory is stale")

    def _on_full_heartbeat(
        self,
        request: HeartbeatRequest,
        progress: failure_detection_pb2.Progress,
        response: HeartbeatResponse,
        now: Seconds,
    ) -> None:
        """Record the sender's status, and add this node's status to `response`."""
        header = header_of(request)
        sender = header.from_node
        state: Any = request.state
        self._detector.on_heard(sender, now, header.from_incarnation, state, progress)
        if progress.HasField("space"):
            self._on_space_report(sender, progress.space)
        if sender in self._disconnected:
            self._seen_alive[sender] = None
        response.progress = self._progress()
        response.state = self._own_state()
        self._detector.reachability.on_request(header, request, response, now)

    def _stamp(self, now: Seconds) -> int:
        milliseconds = int(now * 1000) % (1 << STAMP_BITS)
        return (self._headers.incarnation % INCARNATION_MODULUS) << STAMP_BITS | milliseconds

    def _time_of(self, echo: int) -> Seconds | None:
        """Return the local time of a stamp, or None if it is from another incarnation's clock."""
        if echo >> STAMP_BITS != self._headers.incarnation % INCARNATION_MODULUS:
            return None
        return echo % (1 << STAMP_BITS) / 1000
