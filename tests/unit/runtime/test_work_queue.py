"""Tests of the queue that spreads expensive requests over iterations of the event loop."""

from __future__ import annotations

import asyncio
from functools import partial

from kvnode import limits
from kvnode.runtime.work_queue import WorkQueue
from kvnode.shard.budget import WorkMeter


async def test_expensive_requests_run_one_per_iteration_and_users_take_turns() -> None:
    meter = WorkMeter()
    queue = WorkQueue(asyncio.get_running_loop(), meter)
    served: list[str] = []

    def serve(name: str, work: int) -> None:
        assert queue.has_room
        served.append(name)
        meter.total += work

    meter.total += limits.REQUESTS_WORK_MAX
    assert not queue.has_room
    for _ in range(3):
        queue.defer("hostile", "range", partial(serve, "range", limits.REQUESTS_WORK_MAX))
    queue.defer("hostile", "get", partial(serve, "get", 1))
    queue.defer("other", "range", partial(serve, "other", 1))
    iterations = []
    for _ in range(3):
        await asyncio.sleep(0)
        iterations.append(served.copy())
        served.clear()
    assert iterations == [["range"], ["get", "other", "range"], ["range"]]


async def test_coroutines_do_not_reserve_more_than_one_iteration_allows() -> None:
    queue = WorkQueue(asyncio.get_running_loop(), WorkMeter())
    tasks = [queue.reserve("", "list", limits.REQUESTS_WORK_MAX // 2) for _ in range(6)]
    await tasks[0]
    assert not tasks[-1].done()
    await asyncio.gather(*tasks)
