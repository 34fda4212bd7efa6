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
