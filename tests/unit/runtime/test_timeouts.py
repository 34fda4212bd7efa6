"""Tests of waiting for an outcome or a shard change with a deadline."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.errors import DeadlineExpired, KvnodeError
from kvnode.runtime.timeouts import wait_for_change, wait_for_outcome
from kvnode.runtime.waiters import resolve
from kvnode.shard.waiters import ShardWaiters
from tests.sim.loop import run


async def test_outcome_before_the_deadline_is_returned_without_building_the_error() -> None:
    loop = asyncio.get_running_loop()
    future = loop.create_future()
    loop.call_soon(resolve, future, 7)
    assert await wait_for_outcome(future, loop.time() + 60, lambda: pytest.fail("it was in time")) == 7


def test_missing_outcome_raises_at_the_deadline() -> None:

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        with pytest.raises(DeadlineExpired):
            await wait_for_outcome(loop.create_future(), 5.0, lambda: DeadlineExpired("late"))
        return loop.time()

    assert run(wait(), seed=1) == 5.0


def test_leader_change_on_any_shard_ends_the_wait() -> None:
    """No waiter stays registered on any of the shards afterwards."""

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        shards = [ShardWaiters(0), ShardWaiters(0)]

        def notify() -> None:
            released = [
                *shards[1].released_by_state(1, has_new_pending=False),
                *shards[1].released_by_leader(("n2", 1, False)),
            ]
            for reply in released:
                resolve(reply.token, reply.result)

        loop.call_at(2.0, notify)
        await wait_for_change(loop.create_future(), 9.0, shards, ShardWaiters.for_leader)
        assert not any(waits.released_by_stop(KvnodeError("stop")) for waits in shards)
        return loop.time()

    assert run(wait(), seed=1) == 2.0


def test_wait_for_change_returns_without_error_at_the_deadline() -> None:

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        await wait_for_change(
            loop.create_future(), 3.0, [ShardWaiters(0)], ShardWaiters.for_change, ShardWaiters.for_leader
        )
        return loop.time()

    assert run(wait(), seed=1) == 3.0
