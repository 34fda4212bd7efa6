"""Tests of the failure detector's individual rules, on a manual clock."""

from __future__ import annotations

from random import Random

from kvapi.v1.failure_detection_pb2 import Progress
from kvapi.v1.message_pb2 import (
    NODE_STATE_ACTIVE,
    NODE_STATE_FAILED,
    NODE_STATE_INACTIVE,
    NODE_STATE_RECOVERING,
    NodeState,
)
from kvnode.protocol.failure_detection import FailureDetectionSettings, FailureDetector
from kvnode.protocol.failure_detection.actions import Actions, SuspicionChange, Transition


class Observer:
    """Drives a detector on a manual clock and records its actions."""

    def __init__(self, *peers: str, **settings: float) -> None:
        self.detector = FailureDetector("n1", peers, FailureDetectionSettings(**settings), Random(7))  # type: ignore[arg-type]
        self.peers = peers
        self.now = 100.0
        self.probes: list[tuple[str, str]] = []
        self.transitions: list[Transition] = []
        self.suspicions: list[SuspicionChange] = []
        self.beats = 0
        self.deadline = self.now
        self.step()

    def step(self) -> Actions:
        actions = self.detector.step(self.now)
        self.probes += actions.probe
        self.transitions += actions.transitions
        self.suspicions += actions.suspicions
        assert actions.deadline is not None
        self.deadline = actions.deadline
        return actions

    def hear(
        self, *peers: str, incarnation: int = 1, state: NodeState = NODE_STATE_ACTIVE, wait_ms: int = 0
    ) -> None:
        self.beats += 1
        for peer in peers:
            progress = Progress(
                event_loop=self.beats, disk=0 if wait_ms else self.beats, disk_wait_ms=wait_ms
            )
            self.detector.on_heard(peer, self.now, incarnation, state, progress)

    def run(self, seconds: float, *beating: str) -> None:
        """Advance time, stepping at every deadline and delivering heartbeats from `beating` every 100 ms."""
        end = self.now + seconds
        next_beat = self.now
        while self.now < end - 1e-9:
            if beating and self.now >= next_beat - 1e-9:
                self.hear(*beating)
                next_beat += 0.1
            self.step()
            self.now = min(end, max(self.deadline, self.now + 0.001), next_beat if beating else end)
        self.step()

    def answer(self, alive: bool, target: str) -> None:
        """Deliver a probe result from every helper that was asked about `target`."""
        for helper, probed in self.probes:
            if probed == target:
                self.detector.on_probe_result(helper, target, alive, self.now)
        self.step()

    def to_states(self, peer: str) -> list[NodeState]:
        return [transition.to_state for transition in self.transitions if transition.node == peer]


def test_peer_takes_the_state_that_it_reports() -> None:
    """Every change between ACTIVE, INACTIVE and RECOVERING produces a transition."""
    n1 = Observer("n2")
    assert n1.detector.state("n2") == NODE_STATE_INACTIVE
    for state in (NODE_STATE_RECOVERING, NODE_STATE_ACTIVE, NODE_STATE_ACTIVE, NODE_STATE_INACTIVE):
        n1.now += 0.1
        n1.hear("n2", state=state)
        n1.step()
        assert n1.detector.state("n2") == state
    assert n1.to_states("n2") == [NODE_STATE_RECOVERING, NODE_STATE_ACTIVE, NODE_STATE_INACTIVE]
    assert [round(n1.now - (transition.at or 0), 1) for transition in n1.transitions] == [0.3, 0.2, 0.0], (
        "a transition should carry the time of its heartbeat"
    )


def test_peer_is_suspected_soon_after_the_minimum_timeout() -> None:
    """With heartbeats every 100 ms, 400 ms of silence is tolerated and 600 ms causes suspicion."""
    n1 = Observer("n2", "n3")
    n1.run(10.0, "n2", "n3")
    n1.run(0.300, "n3")
    assert not n1.detector.suspected("n2"), "silent for 400 ms"
    n1.run(0.200, "n3")
    assert n1.detector.suspected("n2"), "silent for 600 ms"
    assert n1.detector.snapshot(n1.now)[0].phi > 5.0
    assert [change.node for change in n1.suspicions] == ["n2"]


def test_silence_below_the_minimum_timeout_is_tolerated_despite_high_phi() -> None:
    n1 = Observer("n2", "n3", timeout_ms_min=2000)
    n1.run(10.0, "n2", "n3")
    n1.run(1.8, "n3")
    assert n1.detector.snapshot(n1.now)[0].phi > 50.0
    assert not n1.detector.suspected("n2")


def test_suspect_is_failed_once_all_helpers_confirm() -> None:
    n1 = Observer("n2", "n3", "n4")
    n1.run(10.0, "n2", "n3", "n4")
    n1.run(0.6, "n3", "n4")
    assert sorted(n1.probes) == [("n3", "n2"), ("n4", "n2")]
    assert n1.detector.state("n2") == NODE_STATE_ACTIVE
    n1.answer(alive=False, target="n2")
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    failed = n1.transitions[-1]
    assert "confirmed by" in failed.reason
    assert (failed.incarnation, failed.silent_ms) == (1, 700), (
        "the last heartbeat was 100 ms before the 600 ms run"
    )
    assert failed.at == n1.now


def test_suspect_is_failed_after_the_probe_timeout_if_one_helper_is_silent() -> None:
    """A helper that never responds delays the verdict by at most 1.5 * probe_timeout_ms."""
    n1 = Observer("n2", "n3", "n4")
    n1.run(10.0, "n2", "n3", "n4")
    n1.run(0.6, "n3", "n4")
    n1.detector.on_probe_result("n3", "n2", False, n1.now)
    n1.run(0.2, "n3", "n4")
    assert n1.detector.state("n2") == NODE_STATE_ACTIVE
    n1.run(0.3, "n3", "n4")
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    assert n1.transitions[-1].reason.endswith("confirmed by n3")


def test_suspect_reached_by_a_helper_is_not_failed_and_is_probed_again() -> None:
    """A peer behind a broken link is not routable, but it is not FAILED even after the maximum timeout."""
    n1 = Observer("n2", "n3", "n4")
    n1.run(10.0, "n2", "n3", "n4")
    n1.run(0.6, "n3", "n4")
    n1.detector.on_probe_result("n3", "n2", True, n1.now)
    n1.detector.on_probe_result("n4", "n2", False, n1.now)
    n1.step()
    assert not n1.detector.suspected("n2")
    assert not n1.detector.routable("n2")
    assert not n1.detector.suspected("n2")
    assert not n1.detector.routable("n2")
    assert "n3 reached it" in n1.detector.snapshot(n1.now)[0].reason
    asked = len(n1.probes)
    n1.run(1.4, "n3", "n4")
    assert len(n1.probes) == asked
    n1.run(0.2, "n3", "n4")
    assert len(n1.probes) == asked + 2
    n1.run(0.1, "n3", "n4")
    n1.answer(alive=True, target="n2")
    n1.run(1.2, "n3", "n4")
    assert n1.now - (n1.detector.last_heard("n2") or 0.0) > 3.0
    assert n1.detector.state("n2") == NODE_STATE_ACTIVE


def test_lost_connection_causes_immediate_suspicion_that_helpers_confirm() -> None:
    n1 = Observer("n2", "n3")
    n1.run(5.0, "n2", "n3")
    n1.detector.on_connection_lost("n2", n1.now)
    assert n1.step().probe == (("n3", "n2"),)
    assert n1.detector.suspected("n2")
    n1.answer(alive=False, target="n2")
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    assert "closed the connection" in n1.transitions[-1].reason


def test_lost_connection_without_helpers_needs_two_refused_reconnects() -> None:
    """One refusal may come from a listener that is restarting.

    Two confirm the failure before a timeout would.
    """
    n1 = Observer("n2")
    n1.run(5.0, "n2")
    n1.detector.on_connection_lost("n2", n1.now)
    n1.run(0.05)
    n1.detector.on_connection_lost("n2", n1.now, refused=True)
    n1.run(0.05)
    assert n1.detector.suspected("n2")
    assert n1.detector.state("n2") == NODE_STATE_ACTIVE
    n1.detector.on_connection_lost("n2", n1.now, refused=True)
    n1.step()
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    assert "may itself be cut off" in n1.transitions[-1].reason


def test_heartbeat_after_a_lost_connection_clears_suspicion_and_refusals() -> None:
    n1 = Observer("n2")
    n1.run(5.0, "n2")
    n1.detector.on_connection_lost("n2", n1.now)
    n1.detector.on_connection_lost("n2", n1.now, refused=True)
    n1.run(0.05)
    n1.hear("n2")
    n1.detector.on_connection_lost("n2", n1.now, refused=True)
    n1.run(0.05)
    assert n1.detector.state("n2") == NODE_STATE_ACTIVE
    n1.hear("n2")
    n1.step()
    assert not n1.detector.suspected("n2")


def test_silent_peer_without_helpers_is_failed_at_the_higher_threshold() -> None:
    """`phi_failed` decides alone, and the reason says that this node may be partitioned."""
    n1 = Observer("n2")
    n1.run(10.0, "n2")
    n1.run(0.5)
    assert n1.detector.suspected("n2")
    assert n1.detector.state("n2") == NODE_STATE_ACTIVE
    n1.run(0.2)
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    assert n1.transitions[-1].reason.endswith("no other node could be asked: this node may itself be cut off")


def test_erratic_peer_is_failed_at_the_maximum_timeout() -> None:
    """Irregular heartbeats keep phi low, so the maximum timeout of 3 s decides."""
    n1 = Observer("n2", "n3")
    for step in range(120):
        n1.run(0.05, "n3")
        n1.hear("n2")
        n1.run(min(1.9, 0.2 * 1.03**step), "n3")
        n1.hear("n2")
    assert all(state != NODE_STATE_FAILED for state in n1.to_states("n2"))
    n1.run(2.5, "n3")
    assert not n1.detector.suspected("n2")
    n1.run(0.51, "n3")
    assert n1.detector.snapshot(n1.now)[0].phi < 8.0
    assert n1.detector.state("n2") == NODE_STATE_FAILED


def test_isolated_node_fails_all_peers_without_probes() -> None:
    """Suspected peers are not used as helpers, and the reason says that this node may be partitioned."""
    n1 = Observer("n2", "n3", "n4")
    n1.run(10.0, "n2", "n3", "n4")
    n1.run(1.0)
    assert n1.probes == []
    assert [n1.detector.state(peer) for peer in n1.peers] == [NODE_STATE_FAILED] * 3
    assert all("may itself be cut off" in transition.reason for transition in n1.transitions[-3:])


def test_failed_peer_recovers_on_its_next_heartbeat() -> None:
    """The outage is not added to the arrival window, so the next failure is detected just as quickly."""
    n1 = Observer("n2")
    n1.run(10.0, "n2")
    n1.run(2.0)
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    n1.hear("n2", state=NODE_STATE_RECOVERING)
    n1.step()
    assert n1.to_states("n2") == [NODE_STATE_ACTIVE, NODE_STATE_FAILED, NODE_STATE_RECOVERING]
    assert "heard again" in n1.transitions[-1].reason
    assert [change.suspected for change in n1.suspicions] == [True, False]
    n1.run(0.7)
    assert n1.detector.state("n2") == NODE_STATE_FAILED


def test_heartbeat_from_a_stale_incarnation_is_ignored() -> None:
    n1 = Observer("n2")
    n1.hear("n2", incarnation=2)
    n1.run(2.0)
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    n1.hear("n2", incarnation=1)
    n1.step()
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    assert n1.detector.snapshot(n1.now)[0].incarnation == 2
    n1.hear("n2", incarnation=3, state=NODE_STATE_RECOVERING)
    n1.step()
    assert n1.detector.state("n2") == NODE_STATE_RECOVERING


def test_peer_with_a_stalled_disk_is_suspected_but_stays_active() -> None:
    """The peer still sends heartbeats, so it is only avoided, and the reason names the disk."""
    n1 = Observer("n2", "n3")
    n1.run(5.0, "n2", "n3")
    n1.hear("n2", wait_ms=1_500)
    n1.step()
    assert n1.detector.state("n2") == NODE_STATE_ACTIVE
    assert n1.detector.suspected("n2")
    assert not n1.detector.healthy("n2")
    assert not n1.detector.routable("n2")
    assert "disk" in n1.suspicions[-1].reason
    assert n1.probes == []
    n1.run(0.1, "n2", "n3")
    assert n1.detector.routable("n2")
    assert not n1.suspicions[-1].suspected


def test_local_stall_causes_no_suspicion() -> None:
    """A pause of this node does not count as a peer's silence, but real failures are still detected later."""
    n1 = Observer("n2", "n3")
    n1.run(10.0, "n2", "n3")
    n1.now += 10.0
    n1.run(0.29)
    assert n1.suspicions == []
    n1.run(5.0, "n2")
    assert n1.to_states("n2") == [NODE_STATE_ACTIVE]
    assert "n3" in [target for _, target in n1.probes]
    assert n1.detector.state("n3") == NODE_STATE_FAILED


def test_local_stall_is_detected_when_a_message_arrives_before_the_timer() -> None:
    """After a stall, sockets may be read before timers run. The stall must not be recorded as an interval."""
    n1 = Observer("n2", "n3")
    n1.run(10.0, "n2", "n3")
    n1.now += 2.0
    n1.hear("n2")
    n1.step()
    assert n1.suspicions == []
    n1.run(0.6, "n3")
    assert n1.detector.suspected("n2"), "the stall should not delay later suspicion"


def test_local_stall_leaves_time_to_read_queued_heartbeats() -> None:
    """The peer was almost suspected when the stall began, and its heartbeats may be waiting in the socket."""
    n1 = Observer("n2", "n3")
    n1.run(10.0, "n2", "n3")
    n1.run(0.4, "n3")
    n1.now += 5.0
    n1.run(0.15, "n3")
    assert n1.suspicions == []
    n1.run(0.2, "n3")
    assert n1.detector.suspected("n2")


def test_local_stall_extends_the_probe_timeout() -> None:
    """Probe results that arrived during the stall must be read before the verdict."""
    n1 = Observer("n2", "n3", "n4")
    n1.run(10.0, "n2", "n3", "n4")
    n1.run(0.6, "n3", "n4")
    n1.detector.on_probe_result("n3", "n2", False, n1.now)
    n1.now += 5.0
    n1.step()
    n1.detector.on_probe_result("n4", "n2", True, n1.now)
    n1.step()
    assert not n1.detector.suspected("n2")
    assert not n1.detector.routable("n2")


def test_peer_never_heard_is_inactive_until_the_maximum_timeout() -> None:
    """Peers get 3 s to start, and refused connections before the first heartbeat are ignored."""
    n1 = Observer("n2", "n3")
    n1.detector.on_connection_lost("n2", n1.now, refused=True)
    n1.run(2.4, "n3")
    assert n1.detector.state("n2") == NODE_STATE_INACTIVE
    assert not n1.detector.suspected("n2")
    n1.run(0.7, "n3")
    assert n1.detector.state("n2") == NODE_STATE_FAILED
    assert "never heard" in n1.transitions[-1].reason


def test_peer_that_announced_its_shutdown_stays_inactive() -> None:
    """A planned stop is not a failure, even though the connection closes and the heartbeats end."""
    n1 = Observer("n2", "n3")
    n1.run(5.0, "n2", "n3")
    n1.hear("n2", state=NODE_STATE_INACTIVE)
    n1.detector.on_connection_lost("n2", n1.now)
    n1.run(10.0, "n3")
    assert n1.to_states("n2") == [NODE_STATE_ACTIVE, NODE_STATE_INACTIVE]
    assert n1.probes == []
    n1.hear("n2", incarnation=2, state=NODE_STATE_RECOVERING)
    n1.run(1.2, "n3")
    assert n1.to_states("n2")[2:] == [NODE_STATE_RECOVERING, NODE_STATE_FAILED]


def test_new_incarnation_resets_the_peers_history() -> None:
    """The old intervals, progress counters and shutdown announcement do not apply to the new incarnation."""
    n1 = Observer("n2", "n3")
    n1.run(5.0, "n2", "n3")
    for _ in range(20):
        n1.run(0.45, "n3")
        n1.hear("n2")
    n1.hear("n2", state=NODE_STATE_INACTIVE)
    n1.run(2.0, "n3")
    for disk in (1, 2):
        n1.detector.on_heard(
            "n2", n1.now, 2, NODE_STATE_INACTIVE, Progress(event_loop=disk, disk=disk, disk_wait_ms=5_000)
        )
        assert n1.detector.healthy("n2")
    n1.run(0.6, "n3")
    assert n1.detector.suspected("n2")
    n1.run(0.5, "n3")
    assert n1.detector.state("n2") == NODE_STATE_FAILED


def test_unsolicited_probe_result_is_ignored() -> None:
    n1 = Observer("n2", "n3")
    n1.run(5.0, "n2", "n3")
    n1.detector.on_probe_result("n3", "n2", False, n1.now)
    n1.detector.on_probe_result("n9", "n8", False, n1.now)
    n1.hear("n9")
    n1.step()
    assert n1.detector.state("n2") == NODE_STATE_ACTIVE
    assert not n1.detector.suspected("n2")


def test_own_state_change_is_reported_once() -> None:
    n1 = Observer("n2")
    for state in (NODE_STATE_RECOVERING, NODE_STATE_RECOVERING, NODE_STATE_ACTIVE):
        n1.detector.set_own_state(state, 7.0)
        n1.step()
    assert n1.to_states("n1") == [NODE_STATE_RECOVERING, NODE_STATE_ACTIVE]
    assert n1.detector.state("n1") == NODE_STATE_ACTIVE
    assert n1.detector.routable("n1")


def test_snapshot_shows_every_peer() -> None:
    """The snapshot is sorted by name and provides the data for the Members RPC."""
    n1 = Observer("n3", "n2")
    n1.run(5.0, "n3")
    n2, n3 = n1.detector.snapshot(n1.now)
    assert (n2.node, n2.state, n2.last_heard, n2.phi) == ("n2", NODE_STATE_FAILED, None, 0.0)
    assert (n3.node, n3.state, n3.suspected) == ("n3", NODE_STATE_ACTIVE, False)
    assert n3.last_heard is not None


def test_detector_without_peers_has_no_deadline() -> None:
    detector = FailureDetector("n1", ["n1"], FailureDetectionSettings(), Random(1))
    assert detector.step(0.0).deadline is None
