"""Tests the rule by which flows share a limit (invariant 39)."""

from __future__ import annotations

from contextlib import suppress

import pytest

from kvnode.errors import Overloaded
from kvnode.scheduling.shared_limit import SharedLimit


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


def test_largest_amount_neither_starves_nor_uses_up_the_reserve() -> None:
    shared = SharedLimit("bytes")
    shared.acquire("other", 100, 1)
    shared.acquire("large", 100, 150)
    assert (shared.admits("large", 100), shared.admits("other", 100)) == (False, True)
    shared.release("large", 150)
    assert shared.by_flow == {"other": 1}
