"""Whose turn it is with a hot key; on the real driver, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import kv_pb2
from kvapi.v1.two_phase_commit_pb2 import PrepareRequest
from kvnode.concurrency.contention_queue import TURN, WAIT
from kvnode.errors import Conflict, NoLeader, Overloaded
from tests.support.state_machine import named, part, put, txn
from tests.support.two_phase_harness import TwoPhaseHarness, simulated, turns

STRONG = kv_pb2.CONSISTENCY_STRONG
A, B, C, D = (name * 16 for name in (b"a", b"b", b"c", b"d"))


def read(
    harness: TwoPhaseHarness, transaction: bytes, *, wait: bool = True, **how: int
) -> asyncio.Task[kv_pb2.GetResponse]:
    """A transaction reads the hot key."""
    turn = kv_pb2.Turn(transaction=transaction, wait=wait, **how)  # type: ignore[arg-type]
    request = kv_pb2.GetRequest(key=harness.key(0), consistency=STRONG, turn=turn)
    return asyncio.ensure_future(harness.router.get(request, harness.context()))


async def settled(*reading: asyncio.Task[kv_pb2.GetResponse]) -> list[bool]:
    """Which of them have their answers now."""
    await turns()
    return [one.done() for one in reading]


@simulated
async def test_first_attempts_go_on_as_long_as_nobody_stands_in_line(harness: TwoPhaseHarness) -> None:
    """Most transactions meet nobody: a turn costs them nothing, and leaves nothing behind."""
    await asyncio.gather(*(read(harness, one, wait=False) for one in (A, B, C)))
    assert harness.local.turns.lines() == []


@simulated
async def test_transactions_in_line_read_one_after_the_other(harness: TwoPhaseHarness) -> None:
    """Each when the one before has ended; who does not want to wait hears that others do."""
    await read(harness, A)
    second = read(harness, B)
    third = read(harness, C)
    assert await settled(second, third) == [False, False]
    with pytest.raises(Conflict, match="are queued"):
        await read(harness, D, wait=False)
    assert [(shard, count) for shard, _, count, _ in harness.local.turns.lines()] == [(0, 2)]
    harness.local.turns.end(A)
    assert await settled(second, third) == [True, False]
    harness.local.turns.end(B)
    await third
    harness.local.turns.end(C)
    assert harness.local.turns.lines() == []


@simulated
async def test_who_has_waited_longest_comes_first(harness: TwoPhaseHarness) -> None:
    """Also who asks again: it says how long ago it began."""
    await read(harness, A)
    young = read(harness, B)
    old = read(harness, C, waited_ms=900)
    await turns()
    harness.local.turns.end(A)
    assert await settled(young, old) == [False, True]
    harness.local.turns.end(C)
    await young


@simulated
async def test_turn_of_a_dead_client_ends(harness: TwoPhaseHarness) -> None:
    """After half a second, which is all that it costs the others."""
    await read(harness, A)
    begun = harness.loop.time()
    await read(harness, B)
    assert harness.loop.time() == pytest.approx(begun + TURN)


@simulated
async def test_commit_that_names_the_transaction_ends_its_turn(harness: TwoPhaseHarness) -> None:
    """Inside one shard, and over several."""
    keys = [harness.key(shard) for shard in (0, 1)]
    for count, one, following in ((1, A, B), (2, B, C)):
        begun = harness.loop.time()
        await read(harness, one)
        waiting = read(harness, following)
        await turns()
        puts = [kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=key)) for key in keys[:count]]
        await harness.two_phase.router.txn(kv_pb2.TxnRequest(then=puts, turn=one), harness.context())
        await waiting
        assert harness.loop.time() < begun + TURN


@simulated
async def test_vote_in_another_shard_ends_no_turn(harness: TwoPhaseHarness) -> None:
    """The key is not locked yet: who read it now would read in vain."""
    await read(harness, A)
    waiting = read(harness, B)
    await turns()
    for shard, goes_on in ((1, False), (0, True)):
        work = part(put(harness.key(shard)))
        prepare = PrepareRequest(
            transaction=named(txn(1)), shard=shard, anchor=1, participants=[0, 1], part=work, turn=A
        )
        await harness.two_phase.participants.serve(prepare)
        await harness.decide(txn(1), shard=shard)
        assert await settled(waiting) == [goes_on]


@simulated
async def test_transaction_that_ends_without_a_commit_says_so(harness: TwoPhaseHarness) -> None:
    """And the next one goes on at once."""
    await read(harness, A)
    waiting = read(harness, B)
    await turns()
    await read(harness, A, wait=False, over=True)
    assert await settled(waiting) == [True]


@simulated
async def test_line_that_is_longer_than_the_callers_time_is_refused_at_once(harness: TwoPhaseHarness) -> None:
    """With a time to come back: the latest turns say what a turn takes."""
    await read(harness, A)
    others = [read(harness, one) for one in (B, C)]
    await asyncio.sleep(0.4)
    harness.local.turns.end(A)
    await turns()
    with pytest.raises(Overloaded, match=r"2 transactions are queued for key .* wait of 0\.8 s") as refused:
        await read(harness, D, within_ms=700)
    assert refused.value.retry_after_ms == pytest.approx(800, abs=5)
    patient = read(harness, D, within_ms=900)
    for one in (B, C):
        await turns()
        harness.local.turns.end(one)
    await asyncio.gather(patient, *others)


@simulated
async def test_caller_in_line_asks_again_after_a_while(harness: TwoPhaseHarness) -> None:
    """So it finds out when the node is frozen, and another one leads."""
    await read(harness, A)
    begun = harness.loop.time()
    waiting = read(harness, B)
    while not waiting.done():
        await asyncio.sleep(TURN / 2)
        harness.local.turns.prolong(harness.key(0), A)
    with pytest.raises(Conflict):
        await waiting
    assert harness.loop.time() == pytest.approx(begun + WAIT, abs=TURN)


@simulated
async def test_who_stands_in_line_at_a_node_that_leads_no_more_is_sent_away(harness: TwoPhaseHarness) -> None:
    """At once: the new leader has a line of its own."""
    await read(harness, A)
    waiting = read(harness, B)
    await turns()
    harness.follow("2")
    with pytest.raises(NoLeader):
        await waiting


@simulated
async def test_caller_that_leaves_as_its_turn_comes_keeps_nobody_waiting(harness: TwoPhaseHarness) -> None:
    """And neither does one that leaves before."""
    await read(harness, A)
    leaving = read(harness, B)
    also = read(harness, C)
    waiting = read(harness, D)
    await turns()
    also.cancel()
    await turns()
    harness.local.turns.end(A)
    leaving.cancel()
    assert await settled(waiting) == [True]
