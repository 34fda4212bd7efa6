"""Tests of `Deadlines`, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from kvnode.runtime.deadlines import SWEEP_INTERVAL_MIN, Deadlines, Expiring
from tests.support.virtual_time import in_virtual_time

pytestmark = pytest.mark.interpreted


def watch(
    deadlines: Deadlines, deadline: float, times: list[float], then: Callable[[], object] = lambda: None
) -> Expiring:
    """Add an item that appends the time of its expiry to `times` and calls `then`."""

    class Item(Expiring):
        def expire(self) -> None:
            times.append(asyncio.get_running_loop().time())
            then()

    item = Item(deadline)
    deadlines.add(item)
    return item


@in_virtual_time
async def test_items_expire_once_at_their_deadlines_whatever_the_order_of_adding() -> None:
    deadlines = Deadlines(asyncio.get_running_loop())
    times: list[float] = []
    for deadline in (3.0, 1.0, 4.0, 1.0, 2.0, -1.0):
        watch(deadlines, deadline, times)
    await asyncio.sleep(10)
    watch(deadlines, 11.0, times)
    await asyncio.sleep(10)
    assert (times, len(deadlines)) == ([0.0, 1.0, 1.0, 2.0, 3.0, 4.0, 11.0], 0)


@in_virtual_time
async def test_removed_item_does_not_expire_and_later_ones_do() -> None:
    deadlines = Deadlines(asyncio.get_running_loop())
    times: list[float] = []
    first = watch(deadlines, 1.0, times)
    watch(deadlines, 2.0, times)
    deadlines.remove(first)
    deadlines.remove(first)
    await asyncio.sleep(10)
    assert times == [2.0]


@in_virtual_time
async def test_extended_deadline_applies() -> None:
    deadlines = Deadlines(asyncio.get_running_loop())
    times: list[float] = []
    watch(deadlines, 1.0, times).deadline = 5.0
    await asyncio.sleep(10)
    assert times == [5.0]


@in_virtual_time
async def test_expiring_item_may_remove_and_add_others() -> None:
    deadlines = Deadlines(asyncio.get_running_loop())
    times: list[float] = []

    def replace_second() -> None:
        deadlines.remove(second)
        watch(deadlines, 2.0, times)

    watch(deadlines, 1.0, times, replace_second)
    second = watch(deadlines, 1.0, times)
    watch(deadlines, 3.0, times)
    await asyncio.sleep(10)
    assert times == [1.0, 2.0, 3.0]


@in_virtual_time
async def test_close_deadlines_share_a_sweep_and_none_expires_early() -> None:
    deadlines = Deadlines(asyncio.get_running_loop())
    times: list[float] = []
    due = [1.0 + number * SWEEP_INTERVAL_MIN / 10 for number in range(100)]
    for deadline in due:
        watch(deadlines, deadline, times)
    await asyncio.sleep(10)
    assert len(set(times)) <= 11
    assert all(0 <= at - deadline < 2 * SWEEP_INTERVAL_MIN for at, deadline in zip(times, due, strict=True))
