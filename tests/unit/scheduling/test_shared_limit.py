"""Tests the rule by which flows share a limit (invariant 39)."""

from __future__ import annotations

from contextlib import suppress

import pytest

from kvnode.errors import Overloaded
from kvnode.scheduling.shared_limit import SharedLimit, with_reserve


def flood(shared: SharedLimit, limit: int, flows: int) -> None:
    for number in range(4 * limit):
        with suppress(Overloaded):
            shared.acquire(f"heavy{number % flows}", limit)


@pytest.mark.parametrize("flows", [1, 8, 100])
def test_heavy_flows_get_the_whole_limit_and_leave_the_reserve(flows: int) -> None:
    shared = SharedLimit("things", node="n1")
    flood(shared, 1_000, flows)
    assert shared.total == 1_000
    for _ in range(5):
        shared.acquire("light", 1_000)
    with pytest.raises(Overloaded, match="node n1: 1000 things, which is the maximum; try again in 100 ms"):
        shared.acquire("heavy0", 1_000)


def test_reserve_is_bounded_for_any_number_of_flows() -> None:
    shared = SharedLimit("things")
    flood(shared, 16, 64)
    assert shared.total == 18
    shared.release("heavy0")
    shared.acquire("another", 16)


def test_further_heavy_flows_leave_a_part_of_the_reserve() -> None:
    shared = SharedLimit("things")
    for flow in "abcd":
        while shared.admits(flow, 8_000):
            shared.add(flow)
    assert shared.by_flow == {"a": 8_000, "b": 889, "c": 99, "d": 11}


@pytest.mark.parametrize("limit", [1_000, 100], ids=["same limit", "lower limit"])
def test_flows_that_are_served_alike_come_to_hold_alike(limit: int) -> None:
    """The first flow asks first for every free place. Its requests would wait longest, and expire."""
    shared = SharedLimit("things")
    flood(shared, 1_000, 1)
    for _ in range(2_000):
        for flow in list(shared.by_flow):
            shared.release(flow)
        for number in range(4):
            for _ in range(5):
                if shared.admits(f"heavy{number}", limit):
                    shared.add(f"heavy{number}")
    assert max(shared.by_flow.values()) < 1.6 * min(shared.by_flow.values())
    assert shared.total <= with_reserve(limit)


def test_largest_amount_neither_starves_nor_uses_up_the_reserve() -> None:
    shared = SharedLimit("bytes")
    shared.acquire("other", 100, 1)
    shared.acquire("large", 100, 150)
    assert (shared.admits("large", 100), shared.admits("other", 100)) == (False, True)
    shared.release("large", 150)
    assert shared.by_flow == {"other": 1}
