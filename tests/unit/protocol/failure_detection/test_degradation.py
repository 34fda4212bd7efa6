"""Tests the rules by which a node decides that it is degraded."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvapi.v1.failure_detection_pb2 import DelayReport
from kvnode.protocol.failure_detection.degradation import HOLD_MIN, INTERVAL, Cause, Degradation

FAST = 0.001


class Node:
    """The node "a", and its peers' reports."""

    def __init__(self, peers: str = "bc", shards: Sequence[str] = ("abc",), threshold: float = 0.01) -> None:
        self.state = Degradation("a", peers, dict.fromkeys(Cause, threshold))
        self.shards = shards
        self.peer_disks = dict.fromkeys(peers, FAST)
        self.round_trips = dict.fromkeys(peers, FAST)
        self.peer_lag = 0.0
        self.now = 0.0

    def run(self, seconds: float, disk: float = FAST, late: float = 0.0, share: float = 0.0) -> Cause | None:
        """Take samples for some time. Return the first verdict that the node is degraded, if any."""
        found = None
        for _ in range(round(seconds / INTERVAL)):
            self.now += INTERVAL
            self.state.on_disk_writes(1, disk)
            self.state.on_timer(late, share)
            for peer, delay in self.peer_disks.items():
                self.state.on_round_trip(peer, self.round_trips[peer])
                report = DelayReport(disk_us=int(delay * 1e6), event_loop_us=int(self.peer_lag * 1e6))
                self.state.on_report(peer, report, self.now)
            self.state.evaluate(self.now, self.shards, 0.0)
            found = found or self.state.cause
        return found


@pytest.mark.parametrize(("disk", "not_before", "by"), [(0.02, 6.0, 9.0), (0.3, 1.5, 2.0)])
def test_a_slower_disk_is_found_sooner(disk: float, not_before: float, by: float) -> None:
    node = Node()
    node.run(5)
    assert node.run(not_before, disk) is None
    assert node.run(by - not_before, disk) is Cause.DISK
    assert "its disk is slow" in node.state.report.degraded


def test_heartbeats_to_a_peer_that_is_still_starting_are_not_lost() -> None:
    node = Node()
    node.state.on_heartbeat_lost("b")
    node.run(1)
    node.state.on_heartbeat_lost("c")
    assert node.state.lost_heartbeats == {"c": 1}


def test_single_stalls_are_tolerated() -> None:
    node = Node()
    for _ in range(10):
        assert node.run(1, disk=0.5) is None
        assert node.run(8) is None


@pytest.mark.parametrize("peer_disks", [{"b": 0.2, "c": 0.2}, {"b": FAST, "c": 0.2}, {"b": FAST}])
def test_a_node_is_not_degraded_unless_the_others_form_a_fast_majority(peer_disks: dict[str, float]) -> None:
    node = Node()
    node.peer_disks = peer_disks
    assert node.run(20, disk=0.3) is None


def test_idle_nodes_of_other_shards_are_no_standard() -> None:
    node = Node("bcdefg")
    node.peer_disks |= {"b": 0.03, "c": 0.03}
    assert node.run(20, disk=0.03) is None


@pytest.mark.parametrize(("disk", "cause"), [(0.03, None), (0.3, Cause.DISK)])
def test_peers_that_write_nothing_are_no_standard(disk: float, cause: Cause | None) -> None:
    """All writes go to the first shard, so most of the node's shards have idle peers."""
    node = Node("bcdefg", ("abc", "ade", "afg"))
    node.peer_disks = dict.fromkeys("defg", 0.0) | {"b": 0.03, "c": 0.03}
    assert node.run(20, disk=disk) is cause


@pytest.mark.parametrize(("share", "cause"), [(0.1, Cause.EVENT_LOOP), (0.5, None)])
def test_delays_that_the_own_work_causes_do_not_count(share: float, cause: Cause | None) -> None:
    node = Node()
    node.round_trips = {"b": 0.1, "c": 0.1}
    assert node.run(20, disk=0.1, late=0.05, share=share) is cause


@pytest.mark.parametrize(("to_c", "cause"), [(FAST, None), (0.05, Cause.NETWORK)])
def test_one_slow_link_is_no_fault_of_this_node(to_c: float, cause: Cause | None) -> None:
    node = Node()
    node.round_trips = {"b": 0.05, "c": to_c}
    assert node.run(20) is cause


def test_round_trips_that_busy_peers_delay_do_not_count() -> None:
    """Otherwise the only fast node would give its leaderships to the slow ones."""
    node = Node()
    node.round_trips = {"b": 0.1, "c": 0.1}
    node.peer_lag = 0.04
    assert node.run(20) is None


@pytest.mark.parametrize(("lag", "extra"), [(0.002, 0.02), (0.02, 0.1)])
def test_a_slow_disk_is_found_while_all_nodes_are_busy(lag: float, extra: float) -> None:
    node = Node()
    node.peer_lag = lag
    node.peer_disks = dict.fromkeys("bc", FAST + 2 * lag)
    assert node.run(20, disk=FAST + 2 * lag + extra, late=lag, share=1.0) is Cause.DISK


def test_a_busy_node_reports_its_whole_delays() -> None:
    """Otherwise an idle peer with an equally slow disk would be an outlier."""
    node = Node()
    node.run(5, disk=0.03, late=0.02, share=1.0)
    assert node.state.report.disk_us == pytest.approx(30_000, abs=1)
    assert node.state.report.event_loop_us == pytest.approx(20_000, abs=1)


def test_a_threshold_of_zero_disables_the_check() -> None:
    assert Node(threshold=0.0).run(20, disk=1.0) is None


def test_each_relapse_doubles_the_time_without_leaderships() -> None:
    node = Node()
    for factor in (1, 2, 4):
        assert node.run(5, disk=0.3)
        while node.state.cause:
            node.run(INTERVAL)
        node.run(factor * HOLD_MIN - 1)
        assert node.state.report.recently_degraded
        node.run(1)
        assert not node.state.report.recently_degraded
