"""Tests the batcher, which combines queued operations into batch RPCs."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvclient._batcher import (
    OPERATIONS_MAX,
    QUEUED,
    RECLAIM_S,
    REQUEST_SIZE_BYTES_MAX,
    SENT,
    WITHDRAWN,
    Batcher,
    QueuedCall,
)
from kvclient._requests import get_call, put_call
from kvclient.types import Consistency


def queued_call(size_bytes: int = 10) -> QueuedCall:
    """Return a queued write with the given size."""
    call = put_call("k", b"", Consistency.STRONG, None, None)
    call.size_bytes = size_bytes
    return QueuedCall(call)


def test_calls_are_sent_alone_while_slots_are_free_and_then_batched() -> None:
    batcher = Batcher(max_inflight=2)
    calls = [queued_call() for _ in range(5)]
    assert [batcher.offer([entry]) for entry in calls] == [[[calls[0]]], [[calls[1]]], [], [], []]
    assert (batcher.in_flight, batcher.queued) == (2, 3)
    assert batcher.release(calls[0]) == [calls[2:]]
    assert batcher.release(calls[0]) == []
    assert (batcher.in_flight, batcher.queued) == (2, 0)
    assert batcher.release(calls[1]) == batcher.release(calls[2]) == []
    assert batcher.in_flight == 0


def test_calls_offered_together_are_sent_together() -> None:
    calls = [queued_call() for _ in range(10)]
    assert Batcher(max_inflight=2).offer(calls) == [calls]


def test_only_a_queued_call_can_be_withdrawn() -> None:
    """A withdrawn call is never sent, and the other queued calls are unaffected."""
    batcher = Batcher(max_inflight=1)
    first = queued_call()
    second = queued_call()
    third = queued_call()
    batcher.offer([first])
    batcher.offer([second])
    batcher.offer([third])
    assert batcher.withdraw(first) is False
    assert batcher.withdraw(second) is True
    assert batcher.withdraw(second) is False
    assert batcher.release(first) == [[third]]


def test_held_batch_keeps_its_slot_and_drops_withdrawn_calls() -> None:
    batcher = Batcher(max_inflight=1)
    first, second, third = (queued_call() for _ in range(3))
    [batch] = batcher.offer([first, second])
    batcher.hold(batch)
    assert batcher.withdraw(first)
    assert batcher.resume(batch) == [second]
    assert not batcher.withdraw(second)
    assert batcher.offer([third]) == []
    assert batcher.release(second) == [[third]]


def test_read_batches_shrink_after_a_large_value() -> None:
    """The batcher limits the expected response size. Small values gradually restore the batch size."""
    batcher = Batcher(max_inflight=1)
    batcher.on_value(1024 * 1024)
    reads = [QueuedCall(get_call("k", Consistency.STRONG, None)) for _ in range(100)]
    assert [len(batch) for batch in batcher.offer(reads)] == [3]
    for _ in range(1_000):
        batcher.on_value(100)
    assert [len(batch) for batch in batcher.release(reads[0])] == [97]


def test_interrupted_caller_does_not_leak_a_slot() -> None:
    """A signal handler can raise between any two steps.

    A slot that is never released is reclaimed after its deadline, or at once by `release_all`.
    """
    batcher = Batcher(max_inflight=1)
    lost = queued_call()
    following = queued_call()
    lost.call.attempt_deadline = 5.0
    batcher.offer([lost])
    batcher.offer([following])
    assert batcher.reclaim(5.0 + RECLAIM_S) == []
    assert batcher.reclaim(5.1 + RECLAIM_S) == [[following]]
    queued = queued_call()
    batcher.offer([queued])
    assert batcher.release_all() == [[queued]]
    assert (batcher.in_flight, batcher.queued) == (1, 0)


@given(
    max_inflight=st.integers(1, 3),
    steps=st.lists(
        st.one_of(
            st.tuples(
                st.just("offer"),
                st.lists(st.sampled_from([1, 500, 1 << 20, 5 << 20]), min_size=1, max_size=20),
            ),
            st.tuples(st.just("release"), st.just([])),
            st.tuples(st.just("withdraw"), st.lists(st.integers(0, 200), max_size=3)),
        ),
        max_size=60,
    ),
)
def test_any_history_sends_each_call_once_in_order_and_within_limits(
    max_inflight: int, steps: list[tuple[str, list[int]]]
) -> None:
    """No slot stays idle while calls are queued."""
    batcher = Batcher(max_inflight)
    offered: list[QueuedCall] = []
    sent: list[QueuedCall] = []
    in_flight_batches: list[QueuedCall] = []

    def send(batches: list[list[QueuedCall]]) -> None:
        for batch in batches:
            in_flight_batches.append(batch[0])
            assert 1 <= len(batch) <= OPERATIONS_MAX
            assert len(batch) == 1 or sum(entry.call.size_bytes for entry in batch) <= REQUEST_SIZE_BYTES_MAX
            sent.extend(batch)

    for step, arguments in steps:
        if step == "offer":
            calls = [queued_call(size) for size in arguments]
            offered += calls
            send(batcher.offer(calls))
        elif step == "release" and batcher.in_flight:
            send(batcher.release(in_flight_batches.pop(0)))
        elif step == "withdraw":
            for number in arguments:
                if number < len(offered):
                    batcher.withdraw(offered[number])
        assert batcher.in_flight <= max_inflight
        assert batcher.queued == sum(entry.state == QUEUED for entry in offered)
        assert batcher.in_flight == max_inflight or not batcher.queued
    while batcher.in_flight:
        send(batcher.release(in_flight_batches.pop(0)))
    assert sent == [entry for entry in offered if entry.state == SENT]
    assert all(entry.state in (SENT, WITHDRAWN) for entry in offered)
