"""Waiting: it ends with an outcome, with news or with the time, and leaves nothing behind."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.errors import DeadlineExpired, KvnodeError
from kvnode.runtime.timeouts import wait_for_change, wait_for_outcome
from kvnode.runtime.waiters import resolve
from kvnode.shard.waiters import ShardWaiters
from tests.sim.loop import run


async def test_outcome_in_time_is_the_result_and_the_timer_is_gone() -> None:
    """What is late is never made."""
    loop = asyncio.get_running_loop()
    future = loop.create_future()
    loop.call_soon(resolve, future, 7)
    assert await wait_for_outcome(future, loop.time() + 60, lambda: pytest.fail("it was in time")) == 7


def test_outcome_that_does_not_come_is_what_is_late() -> None:
    """At the time, and not before."""

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        with pytest.raises(DeadlineExpired):
            await wait_for_outcome(loop.create_future(), 5.0, lambda: DeadlineExpired("late"))
        return loop.time()

    assert run(wait(), seed=1) == 5.0


def test_news_wake_who_waits_for_their_kind() -> None:
    """A new leader of any of the shards; an entry that is applied is another kind of news. Nothing is waited for afterwards."""

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        shards = [ShardWaiters(0), ShardWaiters(0)]

        def tell() -> None:
            released = [
                *shards[1].released_by_state(1, has_new_pending=False),
                *shards[1].released_by_leader(("n2", 1, False)),
            ]
            for reply in released:
                resolve(reply.token, reply.result)

        loop.call_at(2.0, tell)
        await wait_for_change(loop.create_future(), 9.0, shards, ShardWaiters.for_leader)
        assert not any(waits.released_by_stop(KvnodeError("stop")) for waits in shards)
        return loop.time()

    assert run(wait(), seed=1) == 2.0


def test_news_that_do_not_come_end_the_wait_at_its_time() -> None:
    """Without an error: whoever waited looks for itself."""

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        await wait_for_change(
            loop.create_future(), 3.0, [ShardWaiters(0)], ShardWaiters.for_change, ShardWaiters.for_leader
        )
        return loop.time()

    assert run(wait(), seed=1) == 3.0
