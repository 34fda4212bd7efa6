"""What the shards of a transaction are asked, and how asking may end without an answer."""

from __future__ import annotations

from typing import Any, NamedTuple

from kvapi.v1 import replication_pb2, two_phase_commit_pb2
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.types import Hlc, Shard, Txn

COMMITTED = two_phase_commit_pb2.TRANSACTION_STATE_COMMITTED
ABORTED = two_phase_commit_pb2.TRANSACTION_STATE_ABORTED
PREPARED = two_phase_commit_pb2.TRANSACTION_STATE_PREPARED
FAILED = two_phase_commit_pb2.TRANSACTION_STATE_FAILED
STATES: dict[State, two_phase_commit_pb2.TransactionState] = {
    State.INIT: two_phase_commit_pb2.TRANSACTION_STATE_INIT,
    State.PREPARED: PREPARED,
    State.COMMITTED: COMMITTED,
    State.ABORTED: ABORTED,
}
"""What a shard may know of a transaction."""


class ShardRequest(NamedTuple):
    """A request to whoever leads the shard. It may be repeated, and is until it is answered or the time is over."""

    shard: Shard
    request: Any


class NotSent(Exception):
    """Time is over, and no attempt can have reached a log."""

    def __init__(self, why: str) -> None:
        super().__init__(why)
        self.why = why


class InDoubt(NotSent):
    """Time is over; an attempt may have reached a log, or may yet."""


def id_of(txn: Txn) -> two_phase_commit_pb2.TransactionId:
    """As messages name the transaction."""
    return two_phase_commit_pb2.TransactionId(start=txn.start, id=txn.id)


def txn_of(pb: two_phase_commit_pb2.TransactionId) -> Txn:
    """The transaction that the message names."""
    return Txn(pb.start, pb.id)


def forget(txn: Txn, anchor: Shard) -> ShardRequest:
    """Tells the anchor that every participant has applied its decision. Nobody waits for an answer: whoever leads the anchor
    finds out again if this gets lost."""
    return ShardRequest(anchor, replication_pb2.ForgetCommand(transactions=[id_of(txn)]))


def resolve(txn: Txn, shard: Shard, commit: bool, succeeded: bool, committed_at: Hlc) -> ShardRequest:
    """Tells a participant the end."""
    return ShardRequest(
        shard,
        two_phase_commit_pb2.ResolveRequest(
            transaction=id_of(txn), shard=shard, commit=commit, succeeded=succeeded, committed_at=committed_at
        ),
    )
