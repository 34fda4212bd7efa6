"""Tests the order of the fair queue (invariant 38)."""

from __future__ import annotations

from kvnode.observability.stages import QUEUE, UNTIMED
from kvnode.scheduling.fair_queue import FairQueue, Job


def push(queue: FairQueue, flow: str, count: int) -> None:
    for _ in range(count):
        queue.push("", Job(flow, lambda: None, UNTIMED, QUEUE))


def serve(queue: FairQueue, count: int) -> str:
    flows = ""
    for _ in range(count):
        flows += queue.pop().flow
        queue.charge(flows[-1], 1)
    return flows


def test_flow_that_was_away_catches_up_by_at_most_the_credit() -> None:
    queue = FairQueue(credit=4)
    push(queue, "a", 100)
    serve(queue, 50)
    push(queue, "b", 100)
    assert serve(queue, 5) == "bbbbb"
    assert serve(queue, 20).count("b") == 10


def test_new_flow_waits_for_one_quantum_of_a_flow_that_is_catching_up() -> None:
    queue = FairQueue(credit=40)
    push(queue, "a", 100)
    serve(queue, 50)
    push(queue, "b", 100)
    push(queue, "c", 1)
    assert serve(queue, 3) == "bbc"


def test_a_stream_of_new_flows_neither_starves_a_lasting_one_nor_is_remembered() -> None:
    """Without authentication, a client that connects for each request is a new flow each time."""
    queue = FairQueue(credit=10_000)
    for flow in ["lasting", *map(str, range(8))]:
        push(queue, flow, 1)
    served = 0
    for number in range(8, 2_000):
        flow = queue.pop().flow
        is_lasting = flow == "lasting"
        served += is_lasting
        queue.charge(flow, 75 if is_lasting else 1_000)
        push(queue, flow if is_lasting else str(number), 1)
    assert served > 150
    assert len(queue._flows) < 200
