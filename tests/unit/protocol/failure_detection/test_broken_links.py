"""Tests of which links count as broken, and for how long."""

from __future__ import annotations

from itertools import permutations

from kvnode.codec.messages import HeartbeatRequest, HeartbeatResponse, Message
from kvnode.protocol.failure_detection.degradation import HOLD_MIN
from kvnode.protocol.failure_detection.reachability import Reachability
from kvnode.protocol.placement.leaders import Rank, best_leader

NAMES = ("a", "b", "c")
INTERVAL_S = 0.2


class Nodes:
    def __init__(self) -> None:
        self.now = 0.0
        self.views = {
            me: Reachability(me, [name for name in NAMES if name != me], INTERVAL_S) for me in NAMES
        }

    def run(self, seconds: float, *failing: str) -> list[int]:
        """Exchange heartbeats while calls such as "ab" fail. Return the broken links as `c` sees them."""
        for _ in range(round(seconds / INTERVAL_S)):
            self.now += INTERVAL_S
            for caller, callee in permutations(NAMES, 2):
                if caller + callee in failing:
                    self.views[caller].on_failure(callee, self.now)
                    continue
                request = HeartbeatRequest()
                response = HeartbeatResponse()
                self.views[caller].fill_request(callee, request, self.now)
                self.views[callee].on_request(Message(from_node=caller), request, response, self.now)
                self.views[caller].on_response(callee, 0, response, self.now)
        return [self.views["c"].broken_links(name, self.now) for name in NAMES]

    def recently_broken(self) -> list[int]:
        return [self.views["c"].recently_broken_links(name, self.now) for name in NAMES]


def test_link_that_fails_in_one_direction_is_broken_for_both_ends() -> None:
    assert Nodes().run(4, "ab") == [1, 1, 0]


def test_links_of_a_node_that_nobody_reaches_are_not_broken() -> None:
    assert Nodes().run(10, "ab", "cb") == [0, 0, 0]


def test_short_failures_do_not_add_up() -> None:
    nodes = Nodes()
    for _ in range(3):
        assert nodes.run(2, "ab", "ba") == [0, 0, 0]
        nodes.run(INTERVAL_S)


def test_relapse_doubles_the_time_for_which_a_link_counts_as_recently_broken() -> None:
    nodes = Nodes()
    for hold in (HOLD_MIN, 2 * HOLD_MIN):
        nodes.run(4, "ab", "ba")
        nodes.run(hold - 1)
        assert nodes.recently_broken() == [1, 1, 0]
        nodes.run(2)
        assert nodes.recently_broken() == [0, 0, 0]


def test_repaired_link_is_not_broken_for_either_end_even_if_it_fails_briefly() -> None:
    nodes = Nodes()
    nodes.run(4, "ab")
    assert nodes.run(1) == [0, 0, 0]
    assert nodes.run(2, "ab") == [0, 0, 0]
    assert nodes.recently_broken() == [1, 1, 0]


def test_recently_degraded_node_takes_over_only_while_the_link_is_broken() -> None:
    slow = Rank(was_degraded=True)
    assert best_leader(0, NAMES, {"a": Rank(broken_links=1, recently_broken_links=1), "c": slow}, "a") == "c"
    assert best_leader(0, NAMES, {"a": Rank(recently_broken_links=1), "c": slow}, "c") == "a"


def test_broken_link_outweighs_the_zone_for_leaders() -> None:
    ranks = {"a": Rank(broken_links=1), "c": Rank(is_outside_leader_zone=True)}
    assert best_leader(0, NAMES, ranks, "a") == "c"
