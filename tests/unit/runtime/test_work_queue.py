"""Tests of the queue that spreads expensive requests over iterations of the event loop."""

from __future__ import annotations

import asyncio
from functools import partial

from kvnode import limits
from kvnode.invariant import InvariantViolated, invariant
from kvnode.runtime.work_queue import WorkQueue
from kvnode.shard.budget import WorkMeter


async def test_expensive_requests_run_one_per_iteration_and_users_take_turns() -> None:
    meter = WorkMeter()
    queue = WorkQueue(asyncio.get_running_loop(), meter, lambda _: None)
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
    queue = WorkQueue(asyncio.get_running_loop(), WorkMeter(), lambda _: None)
    tasks = [queue.reserve("", "list", limits.REQUESTS_WORK_MAX // 2) for _ in range(6)]
    await tasks[0]
    assert not tasks[-1].done()
    await asyncio.gather(*tasks)


async def test_violated_invariant_halts_the_node_and_no_failure_strands_later_calls() -> None:
    """With mypyc 2.4.1, this also needs different names for the two errors in the queue's handlers."""
    loop = asyncio.get_running_loop()
    fatal: list[BaseException] = []
    logged: list[BaseException] = []
    loop.set_exception_handler(lambda _, context: logged.append(context["exception"]))
    queue = WorkQueue(loop, WorkMeter(), fatal.append)

    def fail() -> None:
        raise ValueError("a bug")

    queue.defer("", "get", partial(invariant, False, "broken"))
    queue.defer("", "get", fail)
    await queue.reserve("", "get", 1)
    assert [type(error) for error in fatal + logged] == [InvariantViolated, ValueError]
    assert len(fatal) == 1
