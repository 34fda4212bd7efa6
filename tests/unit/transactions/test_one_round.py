"""Tests what follows from acknowledging a transaction before its decision, on a node with all leaders."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2, two_phase_commit_pb2
from kvnode.codec.messages import DecideRequest, PrepareRequest
from kvnode.errors import DeadlineExpired, NoSpace, OutcomeUnknown
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.transactions.pushes import REQUEST_TIMEOUT
from tests.sim.loop import SimulatedLoop, run
from tests.support.state_machine import get, part, put, txn, txn_to_proto
from tests.support.two_phase_harness import PUSH_AFTER, TwoPhaseHarness, simulated

ONE = txn(1, 10)
REQUEST = kv_pb2.RequestId(session=bytes(16), sequence=1, started=1 << 16)
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL


def puts(harness: TwoPhaseHarness, **fields: Any) -> kv_pb2.TxnRequest:
    """Return a transaction that puts one key in each shard. Its anchor is shard 0."""
    return kv_pb2.TxnRequest(then=[put(harness.key(shard), b"txn") for shard in (0, 1)], **fields)


def lose_responses(harness: TwoPhaseHarness, *kinds: type) -> None:
    """Serve the coordinators' requests of these kinds, but report that their outcome is unknown."""
    leaders = harness.two_phase.coordinators.leaders
    send = leaders.send

    def send_and_lose(node: str, request: Any, deadline: float, span: Any, callback: Any) -> Any:
        if not isinstance(request, kinds):
            return send(node, request, deadline, span, callback)
        return send(node, request, deadline, span, lambda _: callback(OutcomeUnknown("the response is lost")))

    leaders.send = send_and_lose


@pytest.mark.parametrize("shard", [0, 1])
@simulated
async def test_eventual_write_directly_after_a_transaction_is_not_superseded(
    harness: TwoPhaseHarness, shard: int
) -> None:
    await harness.serve(puts(harness))
    await harness.serve(kv_pb2.PutRequest(key=harness.key(shard), value=b"later", consistency=EVENTUAL))
    await asyncio.sleep(1)
    assert (await harness.serve(kv_pb2.GetRequest(key=harness.key(shard)))).value == b"later"


@simulated
async def test_eventual_write_does_not_wait_for_a_stuck_lock(harness: TwoPhaseHarness) -> None:
    await harness.lock(ONE, put(harness.key(0)))
    began = harness.loop.time()
    await harness.serve(kv_pb2.PutRequest(key=harness.key(0), value=b"v", consistency=EVENTUAL))
    assert harness.loop.time() - began == pytest.approx(0, abs=0.01)


@simulated
async def test_retry_gets_the_first_response_although_another_shard_now_rejects_the_request(
    harness: TwoPhaseHarness,
) -> None:
    """Shard 0 is asked first, and its key is no longer a number. The anchor is shard 1."""
    anchor_key = harness.key(1)
    other = next(key for n in range(99) if harness.map.shard_of(key := b"~%d" % n) == 0)
    increments = [kv_pb2.BatchOperation(increment={"key": key}) for key in (anchor_key, other)]
    request = kv_pb2.TxnRequest(then=increments, request=REQUEST)
    first = await harness.serve(request)
    await harness.serve(kv_pb2.PutRequest(key=other, value=b"text"))
    assert await harness.serve(request) == first


@simulated
async def test_stored_response_that_cannot_be_parsed_fails_only_the_retry(harness: TwoPhaseHarness) -> None:
    name = txn_to_proto(ONE)
    await harness.participate(
        two_phase_commit_pb2.PrepareRequest(
            transaction=name, participants=[0], part=part(put(harness.key(0))), request=REQUEST
        )
    )
    await harness.participate(
        two_phase_commit_pb2.DecideRequest(transaction=name, commit=True, response=b"not a message")
    )
    with pytest.raises(OutcomeUnknown, match="was executed"):
        await harness.serve(puts(harness, request=REQUEST))


@simulated
async def test_local_anchor_that_rejects_everything_gives_a_definite_error(harness: TwoPhaseHarness) -> None:
    """The anchor cannot log the abort either, but it has certainly not voted."""
    harness.driver.out_of_space = True
    with pytest.raises(NoSpace):
        await harness.serve(puts(harness))


@simulated
async def test_missing_votes_give_a_definite_error_once_the_abort_is_logged(harness: TwoPhaseHarness) -> None:
    lose_responses(harness, PrepareRequest)
    with pytest.raises(DeadlineExpired, match="nothing was stored"):
        await harness.serve(puts(harness), harness.context(0.5))
    await asyncio.sleep(0.1)
    assert not any(replica.machine.transactions.prepared for replica in harness.replicas.values())


@simulated
async def test_unconfirmed_abort_has_an_unknown_outcome_at_the_deadline(harness: TwoPhaseHarness) -> None:
    lose_responses(harness, PrepareRequest, DecideRequest)
    context = harness.context(0.5)
    with pytest.raises(OutcomeUnknown, match="has not confirmed the abort"):
        await harness.serve(puts(harness), context)
    assert harness.loop.time() == pytest.approx(context.deadline)


@simulated
async def test_transaction_that_only_reads_never_has_an_unknown_outcome(harness: TwoPhaseHarness) -> None:
    """A forwarded read of several shards takes locks."""
    lose_responses(harness, PrepareRequest, DecideRequest)
    context = harness.context(0.5)
    context.hops = 1
    with pytest.raises(DeadlineExpired, match="nothing was stored"):
        await harness.serve(kv_pb2.TxnRequest(then=[get(harness.key(0)), get(harness.key(1))]), context)


@pytest.mark.parametrize(("voters", "state"), [((0,), State.ABORTED), ((0, 1), State.PREPARED)])
def test_push_without_one_shard_aborts_only_if_another_refuses(voters: tuple[int, ...], state: State) -> None:
    """Shard 2 has no leader, so its vote is unknown."""

    async def main(loop: SimulatedLoop) -> None:
        harness = TwoPhaseHarness(loop, 3)
        for shard in voters:
            await harness.prepare(ONE, part(put(harness.key(shard))), shard, 0, (0, 1, 2))
        harness.follow("", 2)
        harness.recovers = True
        await asyncio.sleep(2 * (PUSH_AFTER + REQUEST_TIMEOUT))
        await harness.two_phase.stop()
        assert [harness.state(ONE, shard) for shard in (0, 1)] == [state, state]

    run(main, 1, until=600.0)
