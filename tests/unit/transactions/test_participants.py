"""Tests of how a participant handles a resolve request for a transaction that it has not prepared."""

from __future__ import annotations

import pytest

from kvapi.v1 import two_phase_commit_pb2
from kvnode.errors import InvalidRequest, NotLeader
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.types import Txn
from tests.support.state_machine import txn, txn_to_proto
from tests.support.two_phase_harness import TwoPhaseHarness, simulated

ONE = Txn(1, b"i" * 16)


@simulated
async def test_commit_without_a_prepare_is_rejected_before_the_log(harness: TwoPhaseHarness) -> None:
    """In the log, the entry would violate an invariant on every replica and on every restart."""
    resolve = two_phase_commit_pb2.ResolveRequest(transaction=txn_to_proto(ONE), shard=0, commit=True)
    last = harness.replicas[0].raft.log.last_index
    with pytest.raises(InvalidRequest, match="has not voted"):
        await harness.participate(resolve)
    assert harness.replicas[0].raft.log.last_index == last
    assert harness.state(ONE) is State.INIT


@simulated
async def test_abort_without_a_prepare_leaves_a_tombstone(harness: TwoPhaseHarness) -> None:
    """The tombstone rejects a prepare that arrives late."""
    await harness.participate(two_phase_commit_pb2.ResolveRequest(transaction=txn_to_proto(ONE), shard=0))
    assert harness.state(ONE) is State.ABORTED


@simulated
async def test_follower_refuses_a_step_at_once(harness: TwoPhaseHarness) -> None:
    """Only the coordinator can find the leader. A retry on the follower would keep the keys locked."""
    harness.follow("2", 0)
    began = harness.loop.time()
    with pytest.raises(NotLeader):
        await harness.participate(two_phase_commit_pb2.ResolveRequest(transaction=txn_to_proto(txn(1, 10))))
    assert harness.loop.time() == began
