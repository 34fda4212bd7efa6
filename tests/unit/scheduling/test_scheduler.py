"""Tests the order in which flows get turns and seats (invariants 15 and 38)."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from kvnode import limits
from kvnode.invariant import InvariantViolated, invariant
from kvnode.observability.stages import QUEUE, UNTIMED, Timeline
from kvnode.scheduling.fair_queue import FairQueue, Job
from kvnode.scheduling.scheduler import SEAT_TIMEOUT, Scheduler
from kvnode.shard.budget import WorkMeter
from tests.support.virtual_time import in_virtual_time


async def test_expensive_requests_run_one_per_iteration_and_flows_take_turns() -> None:
    meter = WorkMeter()
    queue = Scheduler(asyncio.get_running_loop(), meter, lambda _: None)
    served: list[str] = []

    def serve(name: str, work: int) -> None:
        assert queue.has_work_budget
        served.append(name)
        meter.total += work

    meter.total += limits.REQUESTS_WORK_MAX
    assert not queue.has_work_budget
    for _ in range(3):
        queue.defer("hostile", "range", partial(serve, "range", limits.REQUESTS_WORK_MAX))
    queue.defer("hostile", "get", partial(serve, "get", 1))
    queue.defer("other", "range", partial(serve, "other", 1))
    iterations = []
    for _ in range(3):
        await asyncio.sleep(0)
        iterations.append(served.copy())
        served.clear()
    assert iterations == [["range"], ["other", "get", "range"], ["range"]]


async def test_coroutines_do_not_reserve_more_than_one_iteration_allows() -> None:
    queue = Scheduler(asyncio.get_running_loop(), WorkMeter(), lambda _: None)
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
    queue = Scheduler(loop, WorkMeter(), fatal.append)

    def fail() -> None:
        raise ValueError("a bug")

    queue.defer("", "get", partial(invariant, False, "broken"))
    queue.defer("", "get", fail)
    await queue.reserve("", "get", 1)
    assert [type(error) for error in fatal + logged] == [InvariantViolated, ValueError]
    assert len(fatal) == 1


def push(queue: FairQueue, flow: str, count: int) -> None:
    for _ in range(count):
        queue.push("", Job(flow, lambda: None, UNTIMED, QUEUE))


def serve_next(queue: FairQueue, costs: dict[str, int], count: int) -> list[str]:
    served = []
    for _ in range(count):
        served.append(queue.pop().flow)
        queue.charge(served[-1], costs[served[-1]])
    return served


def test_flows_get_equal_work_whatever_their_backlog_and_costs() -> None:
    queue = FairQueue()
    push(queue, "expensive", 1_000)
    push(queue, "cheap", 200)
    served = serve_next(queue, {"expensive": 100, "cheap": 10}, 110)
    assert (served.count("expensive"), served.count("cheap")) == (10, 100)


def test_new_flow_goes_next_but_gets_no_credit_for_its_absence() -> None:
    queue = FairQueue()
    costs = {"old": 10, "new": 10}
    push(queue, "old", 100)
    serve_next(queue, costs, 50)
    push(queue, "new", 100)
    assert serve_next(queue, costs, 4) == ["new", "old", "new", "old"]


def test_flow_cannot_escape_its_cost_by_queueing_one_job_at_a_time() -> None:
    queue = FairQueue()
    costs = {"steady": 10, "expensive": 1_000}
    push(queue, "steady", 1_000)
    push(queue, "expensive", 1)
    assert serve_next(queue, costs, 2) == ["steady", "expensive"]
    push(queue, "expensive", 1)
    assert set(serve_next(queue, costs, 90)) == {"steady"}


@pytest.mark.interpreted
def test_flows_that_have_left_are_forgotten_under_sustained_load() -> None:
    queue = FairQueue()
    push(queue, "steady", 10_000)
    for number in range(2_000):
        push(queue, str(number), 1)
        serve_next(queue, {"steady": 10, str(number): 10}, 2)
    assert len(queue._flows) < 100


async def test_expensive_start_is_followed_by_short_iterations() -> None:
    """Sixty large batches that started together left a real cluster without leaders."""
    scheduler = Scheduler(asyncio.get_running_loop(), WorkMeter(), lambda _: None)
    assert scheduler.may_start()
    scheduler.charge_request("", 4 * limits.TURN_WORK)
    for _ in range(4):
        assert not scheduler.may_start()
        await asyncio.sleep(0)
    assert scheduler.may_start()


async def test_wait_is_a_stage_of_its_own_unless_the_request_has_ended() -> None:
    scheduler = Scheduler(asyncio.get_running_loop(), WorkMeter(), lambda _: None)
    waiting, ended = (Timeline(lambda: 0.0, "put", 0, None, None) for _ in range(2))
    for timeline in (waiting, ended):
        timeline.enter("reply")
        scheduler.defer("", "put", lambda: None, timeline)
    ended.finish()
    await asyncio.sleep(0)
    waiting.finish()
    assert [stage.name for stage in waiting.stages] == ["admission", "reply", "queue", "reply"]
    assert [stage.name for stage in ended.stages] == ["admission", "reply", "queue"]


@in_virtual_time
async def test_flows_share_the_seats_and_a_hung_disk_loses_them() -> None:
    scheduler = Scheduler(asyncio.get_running_loop(), WorkMeter(), lambda _: None)
    written: list[str] = []

    def write(flow: str, seats: int) -> None:
        if scheduler.take_seats(seats):
            written.append(flow)
        else:
            scheduler.wait_for_seats(flow, partial(write, flow, seats), UNTIMED)

    for _ in range(40):
        write("heavy", limits.WRITE_SEATS)
    await asyncio.sleep(0.1)
    scheduler.free_seats(limits.WRITE_SEATS, 0.0)
    await asyncio.sleep(0.1)
    write("light", 1)
    scheduler.free_seats(limits.WRITE_SEATS, 0.0)
    await asyncio.sleep(0.1)
    assert written == ["heavy", "heavy", "light", "heavy"]
    await asyncio.sleep(SEAT_TIMEOUT)
    assert written.count("heavy") == 40


@pytest.mark.parametrize(("sync_s", "factor"), [(0.0005, 1), (0.01, 4), (0.5, 8)])
async def test_disk_with_slow_syncs_gets_more_seats(sync_s: float, factor: int) -> None:
    scheduler = Scheduler(asyncio.get_running_loop(), WorkMeter(), lambda _: None)
    for _ in range(30):
        scheduler.free_seats(0, sync_s)
    assert [scheduler.take_seats(limits.WRITE_SEATS) for _ in range(20)].count(True) == factor
