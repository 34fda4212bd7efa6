"""Heartbeats to all peers, for all shards at once: liveness, commit indexes, read-index rounds, check-quorum.

At most one heartbeat to a peer is unanswered. A round is a number: every heartbeat sent after the round started carries it,
or a later one, and a strong read is released when a majority has answered its round. A round that is wanted while every
peer is busy starts with the first heartbeat that can leave: so rounds batch by themselves under load.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import structlog

from kvapi.v1 import failure_detection_pb2, message_pb2
from kvnode.errors import NotAMember, OldCopy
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
"""After this a heartbeat's connection is given up; less than a leader may go without a majority's answers."""
REFUSAL_SAID_AFTER: Final[Seconds] = 1.0
HEARD_WAIT_MAX: Seconds = 0.5
"""How long a node waits for its peers to hear that it is there, or that it goes."""
STAMP_BITS: Final = 44
"""Of a heartbeat's stamp, for milliseconds; above them the node's incarnation, modulo `LIVES`: after a reboot the monotonic
clock begins anew, and a peer still echoes the last stamp of the life before."""
LIVES: Final = 1 << 20


class Heartbeats:
    """Sends to every peer each interval, and at once when a round is wanted; answers the peers' heartbeats."""

    def __init__(
        self,
        driver: Driver,
        replicas: dict[Shard, Replica],
        peers: Mapping[NodeName, str],
        envelopes: PeerHeaders,
        transport: Transport,
        detector: FailureDetector,
        interval: Seconds,
        progress: Callable[[], failure_detection_pb2.Progress],
        own_state: Callable[[], message_pb2.NodeState],
        on_news: Callable[[], None],
        marks: Sequence[int],
        on_space_report: Callable[[NodeName, failure_detection_pb2.SpaceReport], None],
        on_response: Callable[[NodeName, failure_detection_pb2.HeartbeatResponse], None],
    ) -> None:
        """`marks` of this node's latest starts: see `runtime.incarnations`."""
        self._driver = driver
        self._replicas = replicas
        self._envelopes = envelopes
        self._transport = transport
        self._detector = detector
        self._interval = interval
        self._progress = progress
        self._own_state = own_state
        self._on_news = on_news
        self._loop = driver.loop
        self._marks = marks
        self._introduced: dict[NodeName, None] = {}
        """Peers that have taken this start of the node for what it is."""
        self._known: dict[NodeName, None] = {}
        """Those who ever have."""
        self._introduction_stamps: dict[NodeName, int] = {}
        """The stamp of the last answer in which this start introduced itself to each peer."""
        self._on_space_report = on_space_report
        self._round = 0
        self._round_wanted = False
        self._due: dict[NodeName, asyncio.TimerHandle | None] = dict.fromkeys(peers)
        """When each peer hears the next heartbeat at the latest; None: the last one is unanswered."""
        self._sent_round = dict.fromkeys(peers, 0)
        self._echoes: dict[NodeName, int] = {}
        """The stamp of each peer's last answer, to be sent back to it."""
        self._unheard: dict[NodeName, None] = {}
        """Peers that refused a connection, or closed it, since they last answered."""
        self._back: dict[NodeName, None] = {}
        """Those of them that have been heard since: they live, whatever the connection's last attempt said."""
        self._refusals: dict[NodeName, tuple[str, Seconds]] = {}
        """Why the last heartbeats to a peer were refused, by it or by us, and since when."""
        self._refusals_said: dict[NodeName, str] = {}
        self._reached: dict[NodeName, None] = {}
        """Peers whose last heartbeat was answered; the others are tried once an interval, rounds or not."""
        self._leaving = False
        self._to_hear: dict[NodeName, None] = {}
        """Peers that have not heard this node's greeting yet, or its goodbye."""
        self._all_heard = asyncio.Event()
        self._stopped = False
        self._on_response = on_response
        """Receives each answer before it confirms a read, so that newer access rules in it apply to that read."""

    def start(self) -> None:
        """Begins to beat: greets every peer."""
        self._want_heard(self._due)
        for peer in self._due:
            self._beat(peer)

    def set_peers(self, peers: Iterable[NodeName]) -> None:
        """The cluster's members have changed: greets who is new, and forgets who is gone."""
        now = dict.fromkeys(peers)
        for peer in [peer for peer in self._due if peer not in now]:
            timer = self._due.pop(peer)
            if timer is not None:
                timer.cancel()
            self._note_heard(peer)
            for known in (
                self._sent_round,
                self._echoes,
                self._unheard,
                self._back,
                self._refusals,
                self._reached,
            ):
                known.pop(peer, None)
            for table in (self._introduced, self._known, self._introduction_stamps, self._refusals_said):
                table.pop(peer, None)
        for peer in [peer for peer in now if peer not in self._due]:
            self._due[peer] = None
            self._sent_round[peer] = 0
            if not self._stopped:
                self._beat(peer)

    def is_introduced_to(self, voters: Configuration) -> bool:
        """Whether this start of the node is known to a majority of them, itself included: before that it must promise nothing,
        for it may have forgotten an older promise (`runtime.incarnations`)."""
        # (Once is enough: a peer that has forgotten it, since it crashed just then, is told again.)
        return voters.has_won(dict.fromkeys((*self._known, self._envelopes.me), True))

    def stop(self) -> None:
        """Sends nothing more."""
        self._stopped = True
        for timer in self._due.values():
            if timer is not None:
                timer.cancel()

    @property
    def refusing(self) -> Collection[NodeName]:
        """Peers that refuse to talk to this node, or the other way round: one of the two has an old map."""
        return self._refusals.keys()

    def is_rejected(self) -> bool:
        """Whether peers refuse to talk to this node and none does talk: it lost its disk, or is configured for another cluster.

        What it accepted then could never reach anybody.
        """
        return bool(self._refusals) and not self._reached

    def want_round(self) -> None:
        """Strong reads wait: the next `pump` starts a round, or the first heartbeat that can leave."""
        self._round_wanted = True

    def pump(self) -> None:
        """Starts the round that is wanted, if there is a peer to begin it with."""
        if self._round_wanted and any(
            timer is not None and peer in self._reached for peer, timer in self._due.items()
        ):
            self._start_round()

    def say_goodbye(self) -> None:
        """This node stops: recorded here, and told to every peer with the next heartbeat, which leaves at once."""
        self._detector.set_own_state(message_pb2.NODE_STATE_INACTIVE, self._loop.time())
        self._on_news()
        self._leaving = True
        serving = (message_pb2.NODE_STATE_ACTIVE, message_pb2.NODE_STATE_RECOVERING)
        self._want_heard([peer for peer in self._due if self._detector.state(peer) in serving])
        if self._to_hear:
            self.want_round()
            self.pump()

    def wait_heard(self, until: Seconds) -> Coroutine[Any, Any, None]:
        """Waits until the peers that can be reached have heard the greeting, or the goodbye, a little while: they would take
        this node for dead, or not know yet that it catches up."""
        return wait_for_event(self._all_heard, min(until, self._loop.time() + HEARD_WAIT_MAX))

    def _want_heard(self, peers: Iterable[NodeName]) -> None:
        self._to_hear = dict.fromkeys(peers)
        self._all_heard.clear()
        self._note_heard("")

    def _note_heard(self, peer: NodeName) -> None:
        self._to_hear.pop(peer, None)
        if not self._to_hear:
            self._all_heard.set()

    def _start_round(self) -> None:
        """Every peer that has answered its last heartbeat gets one of the new round; the others follow when they have."""
        self._round_wanted = False
        self._round += 1
        for replica in self._replicas.values():
            if replica.is_leader:
                leader.on_round_started(replica.raft, self._round)
        for peer, timer in self._due.items():
            if timer is not None and peer in self._reached:
                self._beat(peer)

    def _beat(self, peer: NodeName) -> None:
        """Sends a heartbeat; the next one is due an interval later."""
        timer = self._due[peer]
        self._due[peer] = None
        if timer is not None:
            timer.cancel()
        now = self._loop.time()
        leads = [
            replica.lead(peer, now)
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
            request.lives.extend(self._marks)
        answered = partial(self._driver.run, self._on_answer, peer, request.state, now)
        self._transport.post(peer, request, HEARTBEAT_TIMEOUT, answered)

    def _on_answer(self, peer: NodeName, told: message_pb2.NodeState, sent_at: Seconds, answer: Any) -> None:
        """The last heartbeat to the peer, sent at `sent_at`, is over; `told`: this node's state as it said."""
        if not self._stopped and not isinstance(answer, Exception):
            self._on_response(peer, answer)
        if self._stopped or peer not in self._due:
            return
        if isinstance(answer, Exception):
            self._detector.reachability.on_failure(peer, sent_at)
            self._on_silence(peer, answer)
        else:
            self._detector.reachability.on_response(peer, answer, sent_at)
            self._on_heard(peer, told, sent_at, answer)
        self._due[peer] = self._loop.call_at(sent_at + self._interval, self._driver.run, self._on_due, peer)
        if peer in self._reached:
            if self._round_wanted:
                self._start_round()
            elif self._sent_round[peer] < self._round:
                self._beat(peer)

    def _on_due(self, peer: NodeName) -> None:
        if self._round_wanted:
            self._start_round()
        if self._due[peer] is not None:
            self._beat(peer)

    def _on_silence(self, peer: NodeName, error: Exception) -> None:
        self._reached.pop(peer, None)
        self._note_heard(peer)
        if isinstance(error, NotAMember):
            return  # It has an empty data directory: that says nothing about this node.
        if not isinstance(error, PeerUnreachable):
            self._on_refused(peer, error)
        elif error.lost or (error.refused and not (error.repeated and peer in self._back)):
            self._unheard[peer] = None
            self._detector.on_connection_lost(peer, self._loop.time(), refused=error.refused)
            self._on_news()

    def _on_heard(
        self,
        peer: NodeName,
        told: message_pb2.NodeState,
        sent_at: Seconds,
        response: failure_detection_pb2.HeartbeatResponse,
    ) -> None:
        self._reached[peer] = self._introduced[peer] = self._known[peer] = None
        if not self._leaving or told == message_pb2.NODE_STATE_INACTIVE:
            self._note_heard(peer)
        for known in (self._refusals, self._refusals_said, self._unheard, self._back):
            known.pop(peer, None)
        heard_at = self._loop.time()
        self._echoes[peer] = response.stamp
        self._detector.on_heard(
            peer, heard_at, response.message.from_incarnation, response.state, response.progress
        )
        for ack in response.acks[:]:
            replica = self._replicas.get(ack.shard)
            if replica is not None:
                replica.raft.on_lead_ack(peer, ack, response.round, sent_at, heard_at)
                self._driver.wake(ack.shard)

    def _on_refused(self, peer: NodeName, error: Exception) -> None:
        """One of us will not talk to the other: said once, since it is asked again every interval, and not at once, since a new
        member, or a new start of an old one, is not known everywhere in the same moment."""
        self._introduced.pop(peer, None)
        if isinstance(error, OldCopy) and error.metadata.get("node") == self._envelopes.me:
            raise error
        why = str(error)
        now = self._loop.time()
        if peer not in self._refusals or self._refusals[peer][0] != why:
            self._refusals[peer] = why, now
        elif now >= self._refusals[peer][1] + REFUSAL_SAID_AFTER and self._refusals_said.get(peer) != why:
            self._refusals_said[peer] = why
            logger.error("heartbeat refused", peer=peer, error=why)

    def on_heartbeat(
        self, request: failure_detection_pb2.HeartbeatRequest
    ) -> failure_detection_pb2.HeartbeatResponse:
        """A peer's heartbeat: its shards' followers here listen, and it is told whether they follow."""
        now = self._loop.time()
        sender = request.message.from_node
        self._detector.on_heard(
            sender, now, request.message.from_incarnation, request.state, request.progress
        )
        if request.progress.HasField("space"):
            self._on_space_report(sender, request.progress.space)
        if sender in self._unheard:
            self._back[sender] = None
        response = failure_detection_pb2.HeartbeatResponse(
            round=request.round, stamp=self._stamp(now), progress=self._progress(), state=self._own_state()
        )
        self._detector.reachability.on_request(request, response, now)
        if sender not in self._introduced:
            response.lives.extend(self._marks)
            # A peer echoes only an answer that it has accepted. Without this, a node could never vote for a peer that it
            # cannot call.
            if request.echo == self._introduction_stamps.get(sender):
                self._known[sender] = None
            self._introduction_stamps[sender] = response.stamp
        if 0 < request.message.map_epoch < self._envelopes.map.epoch:
            response.map.CopyFrom(self._envelopes.map)
        heard_after = self._time_of(request.echo)
        if heard_after is not None and heard_after > now:
            heard_after = None  # A time to come was given out by nobody.
        for lead in request.leads[:]:
            replica = self._replicas.get(lead.shard)
            if replica is not None:
                accepted = replica.on_lead(sender, lead, heard_after, now)
                response.acks.add(shard=lead.shard, term=replica.raft.term, accepted=accepted)
                self._driver.wake(lead.shard)
        return response

    def _stamp(self, now: Seconds) -> int:
        return self._envelopes.incarnation % LIVES << STAMP_BITS | int(now * 1000) % (1 << STAMP_BITS)

    def _time_of(self, echo: int) -> Seconds | None:
        """The local time of a stamp that this life of the node gave out; None for another life's: its clock was another."""
        if echo >> STAMP_BITS != self._envelopes.incarnation % LIVES:
            return None
        return echo % (1 << STAMP_BITS) / 1000
