"""Tokens: an outcome reaches whoever still waits."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.errors import NoLeader
from kvnode.runtime.waiters import Collector, resolve


async def test_outcome_delivered_is_a_result_or_an_error() -> None:
    """Errors are raised in the waiting task."""
    loop = asyncio.get_running_loop()
    good = loop.create_future()
    bad = loop.create_future()
    resolve(good, 5)
    resolve(bad, NoLeader("none"))
    assert await good == 5
    with pytest.raises(NoLeader):
        await bad


async def test_outcome_for_nobody_is_dropped() -> None:
    """No token, a token that has its outcome, one whose caller went away."""
    future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    resolve(None, 1)
    resolve(future, 1)
    resolve(future, 2)
    assert await future == 1
    gone: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    gone.cancel()
    resolve(gone, 1)
    assert gone.cancelled()


def test_collector_of_several_results_gives_them_together() -> None:
    """In the order of their arrival; an empty one at once."""
    given: list[list[int]] = []
    collector = Collector(2, given.append)
    resolve(collector, 1)
    assert given == []
    resolve(collector, 2)
    assert given == [[1, 2]]
    Collector(0, given.append)
    assert given == [[1, 2], []]
