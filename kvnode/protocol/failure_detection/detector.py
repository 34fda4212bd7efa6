"""The failure detector, which tracks the state of every peer from heartbeats and indirect probes.

A peer becomes suspected when it is silent for unusually long or its connection is lost. Before declaring it
FAILED, the detector asks other nodes to probe it. The detector does no I/O and reads no clock. Its output
steers routing and starts elections early, but the safety of votes, leases and commits does not depend on it.

Invariants:

- A peer becomes FAILED only after suspicion and then confirmation (docs/protocols/failure_detection.md).
- Silence shorter than `timeout_ms_min` never causes suspicion. Only a lost connection does so sooner.
- Time during which this node was stalled never counts as a peer's silence.
- Only messages from a peer's latest incarnation are believed.

Sources: Hayashibara et al. 2004 for phi, SWIM 2002, section 3.1, for probes, and Lifeguard (Dadgar, Phillips
and Currey 2017) for local health awareness.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from kvapi.v1.failure_detection_pb2 import Progress
from kvapi.v1.message_pb2 import (
    NODE_STATE_ACTIVE,
    NODE_STATE_FAILED,
    NODE_STATE_INACTIVE,
    NODE_STATE_RECOVERING,
    NodeState,
)
from kvnode.protocol.failure_detection.actions import Actions, MemberView, Phase, SuspicionChange, Transition
from kvnode.protocol.failure_detection.confirmation import Confirmation, Verdict, choose_helpers
from kvnode.protocol.failure_detection.degradation import Cause, Degradation
from kvnode.protocol.failure_detection.health import Health
from kvnode.protocol.failure_detection.phi import ArrivalWindow, deviations_at, phi
from kvnode.protocol.failure_detection.reachability import Reachability
from kvnode.protocol.failure_detection.settings import FailureDetectionSettings
from kvnode.types import NodeName, Seconds, Shard

INTERVALS_KEPT: Final = 100
"""The intervals kept per peer. At two arrivals per 100 ms, an outlier is forgotten within 5 to 10 s."""
REFUSALS_MIN: Final = 2
"""The number of refused connections that replaces a confirmation when no helper responds.

One is not enough, because the peer's listener may be restarting.
"""
PROBE_WAIT_FACTOR: Final = 1.5
"""A helper reports failure after `probe_timeout_ms`, so the detector waits this multiple for its response."""
GRACE_INTERVALS: Final = 2
"""The heartbeat intervals after a local stall in which silence is ignored, since responses may be unread."""


@dataclass(slots=True)
class _Peer:
    name: NodeName
    arrivals: ArrivalWindow
    silent_since: Seconds
    """The time of the last contact, shifted by local stalls. Initially, the time at which tracking started.
    """
    state: NodeState = NODE_STATE_INACTIVE
    phase: Phase = Phase.TRUSTED
    incarnation: int = 0
    heard_at: Seconds | None = None
    health: Health = field(default_factory=Health)
    left: bool = False
    """True if the peer itself reported a change from serving to INACTIVE. Its silence is then not a failure.
    """
    refusals: int = 0
    reason: str = ""
    confirmation: Confirmation | None = None
    vouched_until: Seconds = 0.0
    reported_suspected: bool = False


class FailureDetector:
    """The failure detector of one node. Call `step` after events, and no later than the deadline it returned.

    `now` is always in monotonic seconds, and a value older than the latest one is raised to it. Events about
    nodes that are not peers are ignored, and queries report such nodes as INACTIVE and unhealthy.
    """

    def __init__(
        self, me: NodeName, peers: Sequence[NodeName], config: FailureDetectionSettings, rng: Random
    ) -> None:
        self._me = me
        self._own_state: NodeState = NODE_STATE_INACTIVE
        self._config = config
        self._rng = rng
        self._interval: Seconds = config.heartbeat_interval_ms / 1000.0
        self._floor: Seconds = config.timeout_ms_min / 1000.0
        self._ceiling: Seconds = config.timeout_ms_max / 1000.0
        self._probe_wait: Seconds = PROBE_WAIT_FACTOR * config.probe_timeout_ms / 1000.0
        self._suspected_deviations = deviations_at(config.phi_suspected)
        self._failed_deviations = deviations_at(config.phi_failed)
        self._peers = {name: _Peer(name, self._new_window(), 0.0) for name in sorted(peers) if name != me}
        self.reachability = Reachability(me, self._peers, self._interval)
        thresholds = {
            Cause.DISK: config.degraded_disk_ms / 1000.0,
            Cause.EVENT_LOOP: config.degraded_event_loop_ms / 1000.0,
            Cause.NETWORK: config.degraded_network_ms / 1000.0,
        }
        self.degradation = Degradation(me, self._peers, thresholds)
        self._now: Seconds | None = None
        self._deadline: Seconds | None = None
        self._grace_until: Seconds = 0.0
        self._transitions: list[Transition] = []

    def set_peers(self, peers: Sequence[NodeName]) -> None:
        """Update the set of peers, keeping the state of those that remain."""
        silent_since = self._now or 0.0
        self._peers = {
            name: self._peers.get(name) or _Peer(name, self._new_window(), silent_since)
            for name in sorted(peers)
            if name != self._me
        }
        self.reachability.set_peers(self._peers)
        self.degradation.set_peers(self._peers)

    # Events.

    def on_heard(
        self, peer: NodeName, now: Seconds, incarnation: int, state: NodeState, progress: Progress
    ) -> None:
        """Handle a heartbeat or heartbeat response from `peer`, which reports its own `state`."""
        now = self._observe_time(now)
        known = self._peers.get(peer)
        if known is None or incarnation < known.incarnation:
            # A message from an old incarnation must neither revive the peer nor hide the new one's silence.
            return
        if incarnation > known.incarnation:
            known.incarnation = incarnation
            known.heard_at = None
            known.left = False
            known.arrivals = self._new_window()
            known.health = Health()
        silence = now - known.silent_since
        was_outage = known.phase not in (Phase.TRUSTED, Phase.SUSPECTED) or silence > self._ceiling
        if known.heard_at is not None and not was_outage:
            # Keep the intervals of false suspicions, so that the detector learns how slow this peer can be.
            # Skip outages, because a single one would slow down detection for the whole window.
            known.arrivals.add(silence)
        known.heard_at = now
        known.silent_since = now
        known.refusals = 0
        known.health.on_progress(progress, now)
        self.degradation.on_report(peer, progress.delays, now)
        was_failed = known.phase is Phase.FAILED
        known.phase = Phase.TRUSTED
        known.reason = known.health.reason
        reason = f"heard again after {silence * 1000:.0f} ms" if was_failed else "self-reported"
        self._adopt_reported_state(known, state, reason)

    def on_connection_lost(self, peer: NodeName, now: Seconds, refused: bool = False) -> None:
        """Handle a connection that the peer closed or, if `refused` is set, a refused connection attempt.

        The kernel closes a dead process's connections, so the peer is suspected at once. A proxy or a
        restarting listener closes them too, so FAILED still needs helpers or, without them, `REFUSALS_MIN`
        refusals. The event is ignored for a peer that was never heard, which may not have started yet.
        """
        now = self._observe_time(now)
        known = self._peers.get(peer)
        if known is None or known.heard_at is None or known.left:
            return
        known.refusals += refused
        if known.phase is Phase.TRUSTED:
            self._suspect(known, "it refuses connections" if refused else "it closed the connection")

    def on_probe_result(self, helper: NodeName, target: NodeName, alive: bool, now: Seconds) -> None:
        """Handle a helper's response. Late, duplicate and unsolicited responses are ignored."""
        self._observe_time(now)
        known = self._peers.get(target)
        if known is not None and known.confirmation is not None:
            known.confirmation.on_answer(helper, alive)

    def set_own_state(self, state: NodeState, now: Seconds | None = None) -> None:
        """Set this node's own state. The next `step` reports the change as a transition at `now`."""
        if state != self._own_state:
            self._transitions.append(Transition(self._me, self._own_state, state, "self-reported", 0, now))
            self._own_state = state

    # Evaluation.

    def step(self, now: Seconds) -> Actions:
        """Evaluate every peer's silence and every open round of probes, and return the due actions."""
        now = self._observe_time(now)
        for peer in self._peers.values():
            self._check_silence(peer, now)
        # Choose helpers only after all new suspects are known, so that no suspect is used as a helper.
        probe = tuple(pair for peer in self._peers.values() for pair in self._open_confirmation(peer, now))
        for peer in self._peers.values():
            self._check_confirmation(peer, now)
        transitions = tuple(self._transitions)
        self._transitions = []
        self._deadline = self._next_deadline(now)
        return Actions(probe, transitions, self._suspicion_changes(), self._deadline)

    def _check_silence(self, peer: _Peer, now: Seconds) -> None:
        if peer.left:
            return
        if peer.phase is Phase.TRUSTED and now >= self._suspected_at(peer):
            self._suspect(peer, "no heartbeat" if peer.heard_at is not None else "never heard")
        elif peer.phase is Phase.VOUCHED and now >= peer.vouched_until:
            self._suspect(peer, "still no heartbeat here")

    def _suspect(self, peer: _Peer, reason: str) -> None:
        peer.phase = Phase.SUSPECTED
        peer.reason = reason
        peer.confirmation = None

    def _open_confirmation(self, peer: _Peer, now: Seconds) -> tuple[tuple[NodeName, NodeName], ...]:
        if peer.phase is not Phase.SUSPECTED or peer.confirmation is not None:
            return ()
        candidates = [
            other.name
            for other in self._peers.values()
            if other.phase is Phase.TRUSTED and other.heard_at is not None and not other.left
        ]
        helpers = choose_helpers(candidates, self._config.indirect_probes, self._rng)
        peer.confirmation = Confirmation(helpers, now + self._probe_wait)
        return tuple((helper, peer.name) for helper in helpers)

    def _check_confirmation(self, peer: _Peer, now: Seconds) -> None:
        if peer.phase is not Phase.SUSPECTED or peer.confirmation is None:
            return
        verdict = peer.confirmation.verdict(now)
        if verdict is Verdict.ALIVE:
            peer.phase = Phase.VOUCHED
            # Keep this short, because a peer that dies in this phase is detected only afterwards.
            peer.vouched_until = now + self._ceiling / 2.0
            reached_by = peer.confirmation.helpers_reporting(alive=True)
            peer.reason = f"{peer.reason}, but {reached_by} reached it: the link from here is bad"
            peer.confirmation = None
        elif verdict is Verdict.DEAD:
            self._fail(peer, now, f"confirmed by {peer.confirmation.helpers_reporting(alive=False)}")
        elif verdict is Verdict.UNANSWERED and now >= self._failed_alone_at(peer):
            was_asked = bool(peer.confirmation.asked)
            detail = "the nodes asked did not answer" if was_asked else "no other node could be asked"
            self._fail(peer, now, f"unconfirmed, as {detail}: this node may itself be cut off")

    def _fail(self, peer: _Peer, now: Seconds, confirmed: str) -> None:
        silence_ms = (now - peer.silent_since) * 1000.0
        peer.reason = (
            f"{peer.reason}; silent for {silence_ms:.0f} ms, phi {self._phi_of(peer, now):.1f}; {confirmed}"
        )
        peer.phase = Phase.FAILED
        peer.confirmation = None
        self._change_state(peer, NODE_STATE_FAILED, peer.reason, round(silence_ms))

    # Deadlines.

    def _suspected_at(self, peer: _Peer) -> Seconds:
        """Return when the peer becomes suspected, early enough for a confirmation before `timeout_ms_max`."""
        latest = max(self._floor, self._ceiling - self._probe_wait)
        return self._silent_until(peer, self._suspected_deviations, latest)

    def _failed_alone_at(self, peer: _Peer) -> Seconds:
        """Return when the peer is declared FAILED without a confirmation."""
        if peer.refusals >= REFUSALS_MIN:
            return peer.silent_since
        return self._silent_until(peer, self._failed_deviations, self._ceiling)

    def _silent_until(self, peer: _Peer, deviations: float, latest: Seconds) -> Seconds:
        silence = latest
        if peer.heard_at is not None:
            silence = min(max(peer.arrivals.mean + deviations * peer.arrivals.std, self._floor), latest)
        return max(peer.silent_since + silence, self._grace_until)

    def _next_deadline(self, now: Seconds) -> Seconds | None:
        """Return the next deadline, at most one heartbeat interval ahead so that local stalls are noticed."""
        if not self._peers:
            return None
        due = now + self._interval
        for peer in self._peers.values():
            if peer.left or peer.phase is Phase.FAILED:
                continue
            if peer.phase is Phase.TRUSTED:
                at = self._suspected_at(peer)
            elif peer.phase is Phase.VOUCHED:
                at = peer.vouched_until
            elif peer.confirmation is not None and now < peer.confirmation.until:
                at = peer.confirmation.until
            else:
                at = self._failed_alone_at(peer)
            due = min(due, at)
        return max(due, now)

    # Local stalls.

    def _observe_time(self, now: Seconds) -> Seconds:
        """Return `now` made monotonic, and discount any time during which this node was stalled.

        A call long after the deadline means that this node was stopped, swapped out or busy, and could not
        receive heartbeats. Lifeguard shows that such a slow member would blame the others. The timers are
        shifted and not reset, so a node that stalls now and then still detects dead peers.
        """
        if self._now is None:
            self._now = now
            for peer in self._peers.values():
                peer.silent_since = now
        now = max(now, self._now)
        self._now = now
        if self._deadline is not None and now - self._deadline > self._interval:
            late = now - self._deadline
            for peer in self._peers.values():
                peer.silent_since = min(now, peer.silent_since + late)
                peer.vouched_until += late
                if peer.confirmation is not None:
                    peer.confirmation.until += late
            self._grace_until = now + GRACE_INTERVALS * self._interval
            self._deadline = now  # Discount each stall only once.
        return now

    # State changes.

    def _adopt_reported_state(self, peer: _Peer, state: NodeState, reason: str) -> None:
        """Adopt the state that a peer reports. Anything but ACTIVE or RECOVERING counts as INACTIVE."""
        serving = state in (NODE_STATE_ACTIVE, NODE_STATE_RECOVERING)
        if serving:
            peer.left = False
        elif peer.state in (NODE_STATE_ACTIVE, NODE_STATE_RECOVERING):
            peer.left = True
        self._change_state(peer, state if serving else NODE_STATE_INACTIVE, reason)

    def _change_state(self, peer: _Peer, state: NodeState, reason: str, silent_ms: int = 0) -> None:
        if state != peer.state:
            self._transitions.append(
                Transition(peer.name, peer.state, state, reason, peer.incarnation, self._now, silent_ms)
            )
            peer.state = state

    def _suspicion_changes(self) -> tuple[SuspicionChange, ...]:
        changes = []
        for peer in self._peers.values():
            suspected = self.suspected(peer.name)
            if suspected != peer.reported_suspected:
                peer.reported_suspected = suspected
                changes.append(SuspicionChange(peer.name, suspected, peer.reason or "heard again"))
        return tuple(changes)

    # Queries.

    def state(self, peer: NodeName) -> NodeState:
        """Return a node's public state, which is INACTIVE until it is first heard."""
        if peer == self._me:
            return self._own_state
        known = self._peers.get(peer)
        return NODE_STATE_INACTIVE if known is None else known.state

    def last_heard(self, peer: NodeName) -> Seconds | None:
        """Return the monotonic time of the last contact with the peer, or None if there was none."""
        return self._peers[peer].heard_at

    def suspected(self, peer: NodeName) -> bool:
        """Return True if the peer is suspected or FAILED, or if its disk or event loop is stalled.

        Silence does not count while a helper can reach the peer.
        """
        known = self._peers.get(peer)
        return known is None or known.phase in (Phase.SUSPECTED, Phase.FAILED) or bool(known.health.reason)

    def healthy(self, peer: NodeName) -> bool:
        """Return True if the peer is fit to lead: it is not stalled and can be called. Silence is ignored."""
        known = self._peers.get(peer)
        if known is None or known.health.reason:
            return False
        return not self.reachability.links[peer].avoids_leading and not self._cannot_call(peer)

    def peers_storing(self, shard: Shard) -> list[NodeName]:
        """Return the peers that last reported a replica of the shard, which may be a removed one."""
        return [name for name, known in self._peers.items() if shard in (known.health.stored_shards or ())]

    def peers_unreported(self) -> list[NodeName]:
        """Return the peers whose replicas are unknown, because they have not reported to this process."""
        return [name for name, known in self._peers.items() if known.health.stored_shards is None]

    def is_silent(self, peer: NodeName) -> bool:
        """Return True if this node's calls to the peer probably get no response."""
        known = self._peers.get(peer)
        return known is None or known.phase is not Phase.TRUSTED or self.reachability.links[peer].is_failing

    def is_stopping(self, peer: NodeName) -> bool:
        """Return True if the peer has announced its stop. It then rejects heartbeats, but finishes calls."""
        return peer in self._peers and self._peers[peer].left

    def _cannot_call(self, peer: NodeName) -> bool:
        return self.reachability.cannot_call(peer, self._now or 0.0)

    def routable(self, peer: NodeName) -> bool:
        """Return True if requests may be sent to the node: it is ACTIVE, healthy, callable and recently
        heard.
        """
        if peer == self._me:
            return self._own_state == NODE_STATE_ACTIVE
        known = self._peers.get(peer)
        if known is None or known.health.reason or self._cannot_call(peer):
            return False
        return known.state == NODE_STATE_ACTIVE and known.phase is Phase.TRUSTED

    def snapshot(self, now: Seconds) -> tuple[MemberView, ...]:
        """Return the views of all peers, sorted by name."""
        return tuple(
            MemberView(
                peer.name,
                peer.state,
                peer.incarnation,
                self._phi_of(peer, now),
                peer.heard_at,
                self.suspected(peer.name),
                peer.reason,
            )
            for peer in self._peers.values()
        )

    def _phi_of(self, peer: _Peer, now: Seconds) -> float:
        if peer.heard_at is None:
            return 0.0
        return phi(max(0.0, now - peer.silent_since), peer.arrivals.mean, peer.arrivals.std)

    def _new_window(self) -> ArrivalWindow:
        return ArrivalWindow(self._interval, INTERVALS_KEPT)
