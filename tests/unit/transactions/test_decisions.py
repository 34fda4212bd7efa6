"""Tests of when the anchor's leader forgets a decision, and of waiting for one, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import Command
from kvnode.transactions.decisions import FORGET_AFTER
from tests.support.state_machine import put, txn
from tests.support.two_phase_harness import TwoPhaseHarness, simulated, yield_to_loop


async def commit(harness: TwoPhaseHarness, anchor: int = 0) -> None:
    """Run a transaction on both shards, and let its second phase finish."""
    writes = [put(harness.key(shard)) for shard in (anchor, 1 - anchor)]
    await harness.serve(kv_pb2.TxnRequest(then=writes))
    await yield_to_loop()


def forgetting(harness: TwoPhaseHarness) -> list[tuple[str, int]]:
    """Return the decide and forget entries of shard 0, with the number of decisions that each forgets."""
    log = harness.replica.raft.log
    found: list[tuple[str, int]] = []
    for index in range(1, log.last_index + 1):
        command = Command.decode(log.entry(index).data)
        if command.decide is not None:
            found.append(("decide", len(command.decide.forget)))
        elif command.forget is not None:
            found.append(("forget", len(command.forget.transactions)))
    return found


def remembered(harness: TwoPhaseHarness) -> int:
    """Return the number of commits that shard 0 does not know to be applied by all participants."""
    return len(harness.replica.machine.transactions.unresolved_commits)


@simulated
async def test_decision_is_forgotten_by_the_next_decide_entry(harness: TwoPhaseHarness) -> None:
    """The timer of the first transaction must not cause an extra entry for a later one."""
    for _ in range(5):
        await commit(harness)
        await asyncio.sleep(0.6 * FORGET_AFTER)
    assert (forgetting(harness), remembered(harness)) == ([("decide", 0), *[("decide", 1)] * 4], 1)


@simulated
async def test_decisions_share_an_entry_of_their_own_if_no_decide_entry_follows(
    harness: TwoPhaseHarness,
) -> None:
    requests = [
        kv_pb2.TxnRequest(then=[put(harness.key(shard, name)) for shard in (0, 1)]) for name in (b"a", b"b")
    ]
    await asyncio.gather(*map(harness.serve, requests))
    await asyncio.sleep(0.8 * FORGET_AFTER)
    assert remembered(harness) == 2
    await asyncio.sleep(0.3 * FORGET_AFTER)
    assert (forgetting(harness), remembered(harness)) == ([("decide", 0), ("decide", 0), ("forget", 2)], 0)
    await commit(harness)
    await asyncio.sleep(10 * FORGET_AFTER)
    assert (forgetting(harness)[3:], remembered(harness)) == ([("decide", 0), ("forget", 1)], 0)


@simulated
async def test_decide_entry_of_another_anchor_does_not_take_the_decision(harness: TwoPhaseHarness) -> None:
    await commit(harness)
    await commit(harness, anchor=1)
    await asyncio.sleep(2 * FORGET_AFTER)
    assert (forgetting(harness), remembered(harness)) == ([("decide", 0), ("forget", 1)], 0)


@simulated
async def test_decision_is_kept_until_every_participant_has_applied_it(harness: TwoPhaseHarness) -> None:
    """The leader of shard 1 changes after its vote, and the new one does not respond."""
    running = asyncio.ensure_future(commit(harness))
    while not harness.replicas[1].machine.transactions.prepared:
        await asyncio.sleep(0)
    harness.follow("2", shard=1)
    await running
    await asyncio.sleep(10)
    assert (forgetting(harness), remembered(harness)) == ([("decide", 0)], 1)


@pytest.mark.parametrize("reason", ["follower", "moved away", "stopped"])
@simulated
async def test_node_that_cannot_propose_drops_the_removal(harness: TwoPhaseHarness, reason: str) -> None:
    """The anchor's leader later resends the decision and forgets it."""
    await commit(harness)
    if reason == "follower":
        harness.follow("2")
    elif reason == "moved away":
        harness.driver.forget(0)
        del harness.replicas[0]
    else:
        await harness.two_phase.stop()
    await asyncio.sleep(2 * FORGET_AFTER)
    assert forgetting(harness) == [("decide", 0)]
    assert harness.two_phase.participants.decisions.take_forgettable(0) == []


@simulated
async def test_waiters_share_a_future_while_a_decision_is_being_committed(harness: TwoPhaseHarness) -> None:
    decisions = harness.two_phase.participants.decisions
    assert decisions.until_ended(txn(1)) is None
    decisions.begin(txn(1))
    ended = decisions.until_ended(txn(1))
    assert ended is not None
    assert (ended.done(), decisions.until_ended(txn(1))) == (False, ended)
    decisions.end(txn(1))
    assert (ended.done(), decisions.until_ended(txn(1))) == (True, None)
