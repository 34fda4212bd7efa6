"""Tests the queue of large requests on a loop whose iterations the test controls (invariants 15 and 21)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from kvnode.api.large_requests import LargeRequests
from kvnode.errors import DeadlineExpired, KvnodeError
from kvnode.memory_budget import MemoryBudget
from kvnode.observability.rpc import headers_of
from kvnode.runtime.call import Call


class SteppedLoop:
    """A loop that runs every timer in its next iteration, whatever its `delay` in seconds."""

    def __init__(self) -> None:
        self.now = 0.0
        self._ready: list[Callable[[], None]] = []

    def time(self) -> float:
        return self.now

    def call_soon(self, callback: Callable[[], None], context: object = None) -> None:
        self._ready.append(callback)

    def call_later(self, delay: float, callback: Callable[..., None], *arguments: object) -> None:
        self._ready.append(partial(callback, *arguments))

    def iterate(self, seconds: float) -> None:
        self.now += seconds
        ready, self._ready = self._ready, []
        for callback in ready:
            callback()


class RecordedCall(Call):
    def __init__(self, deadline: float | None) -> None:
        super().__init__(headers_of(()), "", deadline)
        self.error: KvnodeError | None = None

    def send_error(self, error: KvnodeError, trailers: object) -> None:
        self.error = error


@pytest.mark.interpreted
@pytest.mark.parametrize(("deadline", "wait_s"), [(5, 5), (None, 10), (600, 30)])
def test_wait_behind_blocked_batches_on_a_busy_loop_is_bounded(deadline: float | None, wait_s: int) -> None:
    """Two batches start about every two seconds, and the others end with a definite error."""
    loop: Any = SteppedLoop()
    queue = LargeRequests(loop, MemoryBudget())
    calls = [RecordedCall(deadline) for _ in range(100)]
    for call in calls:
        queue.add("user", call, 1_000, 1, partial(queue.on_batch_started, call))
    while loop.now <= wait_s + 0.1:
        loop.iterate(0.06)
    assert wait_s / 2 < sum(call.error is None for call in calls) <= wait_s + 2
    assert isinstance(calls[-1].error, DeadlineExpired)
    assert not queue._size_bytes


def test_sender_who_fills_the_queue_leaves_a_reserve() -> None:
    loop: Any = SteppedLoop()
    queue = LargeRequests(loop, MemoryBudget())

    def accepted(sender: str, weight: int) -> int:
        return sum(
            queue.add(sender, Call(headers_of(()), "", None), weight, 1, lambda: None) for _ in range(200)
        )

    assert [accepted("greedy", 8_000), accepted("modest", 64)] == [128, 64]
