"""Tests of the contention queue for hot keys, on a real driver in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import kv_pb2
from kvapi.v1.two_phase_commit_pb2 import PrepareRequest
from kvnode.concurrency.contention_queue import RESERVATION_TTL, WAIT_MAX
from kvnode.errors import Conflict, NoLeader, Overloaded
from tests.support.state_machine import part, put, txn, txn_to_proto
from tests.support.two_phase_harness import TwoPhaseHarness, simulated, yield_to_loop

STRONG = kv_pb2.CONSISTENCY_STRONG
A, B, C, D = (name * 16 for name in (b"a", b"b", b"c", b"d"))


def read(
    harness: TwoPhaseHarness, transaction: bytes, *, wait: bool = True, **fields: int
) -> asyncio.Task[kv_pb2.GetResponse]:
    """Start a read of the hot key on behalf of `transaction`."""
    turn = kv_pb2.Turn(transaction=transaction, wait=wait, **fields)  # type: ignore[arg-type]
    request = kv_pb2.GetRequest(key=harness.key(0), consistency=STRONG, turn=turn)
    return asyncio.ensure_future(harness.serve(request, harness.context()))


async def completed(*reading: asyncio.Task[kv_pb2.GetResponse]) -> list[bool]:
    """Run the event loop briefly and return which of the reads have completed."""
    await yield_to_loop()
    return [each.done() for each in reading]


@simulated
async def test_first_attempts_do_not_wait_or_create_a_queue(harness: TwoPhaseHarness) -> None:
    """Most transactions are uncontended and must not pay for the queue."""
    await asyncio.gather(*(read(harness, each, wait=False) for each in (A, B, C)))
    assert harness.contention.queues() == []


@simulated
async def test_queued_transactions_read_one_at_a_time(harness: TwoPhaseHarness) -> None:
    """A read that does not want to wait fails with `Conflict` while others are queued."""
    await read(harness, A)
    second = read(harness, B)
    third = read(harness, C)
    assert await completed(second, third) == [False, False]
    with pytest.raises(Conflict, match="are queued"):
        await read(harness, D, wait=False)
    assert [(shard, count) for shard, _, count, _ in harness.contention.queues()] == [(0, 2)]
    harness.contention.release(A)
    assert await completed(second, third) == [True, False]
    harness.contention.release(B)
    await third
    harness.contention.release(C)
    assert harness.contention.queues() == []


@simulated
async def test_longest_waiting_transaction_goes_first(harness: TwoPhaseHarness) -> None:
    """A retry keeps its priority by reporting how long it has already waited."""
    await read(harness, A)
    young = read(harness, B)
    old = read(harness, C, waited_ms=900)
    await yield_to_loop()
    harness.contention.release(A)
    assert await completed(young, old) == [False, True]
    harness.contention.release(C)
    await young


@simulated
async def test_reservation_of_a_dead_client_expires(harness: TwoPhaseHarness) -> None:
    await read(harness, A)
    begun = harness.loop.time()
    await read(harness, B)
    assert harness.loop.time() == pytest.approx(begun + RESERVATION_TTL)


@simulated
async def test_commit_releases_the_reservation(harness: TwoPhaseHarness) -> None:
    """The test covers both a single-shard and a cross-shard commit."""
    keys = [harness.key(shard) for shard in (0, 1)]
    for count, each, following in ((1, A, B), (2, B, C)):
        begun = harness.loop.time()
        await read(harness, each)
        waiting = read(harness, following)
        await yield_to_loop()
        puts = [kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=key)) for key in keys[:count]]
        await harness.serve(kv_pb2.TxnRequest(then=puts, turn=each), harness.context())
        await waiting
        assert harness.loop.time() < begun + RESERVATION_TTL


@simulated
async def test_prepare_in_another_shard_keeps_the_reservation(harness: TwoPhaseHarness) -> None:
    """The hot key is not locked yet, so the next transaction would read a value that is about to change."""
    await read(harness, A)
    waiting = read(harness, B)
    await yield_to_loop()
    for shard, proceeds in ((1, False), (0, True)):
        work = part(put(harness.key(shard)))
        prepare = PrepareRequest(
            transaction=txn_to_proto(txn(1)), shard=shard, anchor=1, participants=[0, 1], part=work, turn=A
        )
        await harness.participate(prepare)
        await harness.decide(txn(1), shard=shard)
        assert await completed(waiting) == [proceeds]


@simulated
async def test_transaction_can_release_its_reservation_without_committing(harness: TwoPhaseHarness) -> None:
    await read(harness, A)
    waiting = read(harness, B)
    await yield_to_loop()
    await read(harness, A, wait=False, over=True)
    assert await completed(waiting) == [True]


@simulated
async def test_read_is_rejected_if_the_estimated_wait_exceeds_its_budget(harness: TwoPhaseHarness) -> None:
    """The estimate comes from recent reservations and is returned as the retry delay."""
    await read(harness, A)
    others = [read(harness, each) for each in (B, C)]
    await asyncio.sleep(0.4)
    harness.contention.release(A)
    await yield_to_loop()
    with pytest.raises(Overloaded, match=r"2 transactions are queued for key .* wait of 0\.8 s") as refused:
        await read(harness, D, within_ms=700)
    assert refused.value.retry_after_ms == pytest.approx(800, abs=5)
    patient = read(harness, D, within_ms=900)
    for each in (B, C):
        await yield_to_loop()
        harness.contention.release(each)
    await asyncio.gather(patient, *others)


@simulated
async def test_queued_read_returns_conflict_after_the_maximum_wait(harness: TwoPhaseHarness) -> None:
    """The client then retries, which lets it notice a frozen node and find the new leader."""
    await read(harness, A)
    begun = harness.loop.time()
    waiting = read(harness, B)
    while not waiting.done():
        await asyncio.sleep(RESERVATION_TTL / 2)
        harness.contention.prolong(harness.key(0), A)
    with pytest.raises(Conflict):
        await waiting
    assert harness.loop.time() == pytest.approx(begun + WAIT_MAX, abs=RESERVATION_TTL)


@simulated
async def test_queued_read_fails_immediately_when_leadership_is_lost(harness: TwoPhaseHarness) -> None:
    await read(harness, A)
    waiting = read(harness, B)
    await yield_to_loop()
    harness.follow("2")
    with pytest.raises(NoLeader):
        await waiting


@simulated
async def test_cancelled_waiters_do_not_block_the_queue(harness: TwoPhaseHarness) -> None:
    """One waiter is cancelled while it is queued, and another just as it gets the reservation."""
    await read(harness, A)
    leaving = read(harness, B)
    also = read(harness, C)
    waiting = read(harness, D)
    await yield_to_loop()
    also.cancel()
    await yield_to_loop()
    harness.contention.release(A)
    leaving.cancel()
    assert await completed(waiting) == [True]


@simulated
async def test_release_of_one_key_keeps_the_other_reservations(harness: TwoPhaseHarness) -> None:
    """A transaction's next attempt releases its later keys, and must not lose its first one."""
    await read(harness, A)
    for turn in (kv_pb2.Turn(transaction=A, wait=True), kv_pb2.Turn(transaction=A, over=True)):
        request = kv_pb2.GetRequest(key=harness.key(1), consistency=STRONG, turn=turn)
        await harness.serve(request, harness.context())
    assert [key for _, key, _, _ in harness.contention.queues()] == [harness.key(0)]
