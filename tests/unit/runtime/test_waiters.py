"""Tests of how results are delivered to waiters."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.errors import NoLeader
from kvnode.runtime.waiters import Collector, resolve


async def test_resolve_sets_a_result_or_an_exception() -> None:
    loop = asyncio.get_running_loop()
    good = loop.create_future()
    bad = loop.create_future()
    resolve(good, 5)
    resolve(bad, NoLeader("none"))
    assert await good == 5
    with pytest.raises(NoLeader):
        await bad


async def test_resolve_ignores_missing_completed_and_cancelled_waiters() -> None:
    future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    resolve(None, 1)
    resolve(future, 1)
    resolve(future, 2)
    assert await future == 1
    gone: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    gone.cancel()
    resolve(gone, 1)
    assert gone.cancelled()


def test_collector_delivers_all_results_together() -> None:
    """A collector of zero results completes immediately."""
    given: list[list[int]] = []
    collector = Collector(2, given.append)
    resolve(collector, 1)
    assert given == []
    resolve(collector, 2)
    assert given == [[1, 2]]
    Collector(0, given.append)
    assert given == [[1, 2], []]
