"""The requests that two-phase commit sends to shards, and the errors for requests without a response."""

from __future__ import annotations

from typing import Any, Final

from kvapi.v1 import two_phase_commit_pb2
from kvnode.codec.messages import (
    CollectRequest,
    CollectResponse,
    DecideRequest,
    DecideResponse,
    EarlyCommit,
    ForgetCommand,
    PrepareRequest,
    PrepareResponse,
    ResolveRequest,
    ResolveResponse,
    TransactionId,
    TransactionStatusRequest,
    TransactionStatusResponse,
)
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.types import Hlc, Shard, Txn, Value

COMMITTED: Final = two_phase_commit_pb2.TRANSACTION_STATE_COMMITTED
ABORTED: Final = two_phase_commit_pb2.TRANSACTION_STATE_ABORTED
PREPARED: Final = two_phase_commit_pb2.TRANSACTION_STATE_PREPARED
FAILED: Final = two_phase_commit_pb2.TRANSACTION_STATE_FAILED
STATES: Final[dict[State, two_phase_commit_pb2.TransactionState]] = {
    State.INIT: two_phase_commit_pb2.TRANSACTION_STATE_INIT,
    State.PREPARED: PREPARED,
    State.COMMITTED: COMMITTED,
    State.ABORTED: ABORTED,
}
"""The protobuf value of each state that a transaction can have in a shard."""
_new_tuple: Final[Any] = tuple.__new__

StepRequest = PrepareRequest | DecideRequest | ResolveRequest | TransactionStatusRequest
StepResponse = PrepareResponse | DecideResponse | ResolveResponse | TransactionStatusResponse
Request = StepRequest | CollectRequest
"""A request of the service `TwoPhaseCommit`."""
Response = StepResponse | CollectResponse


class ShardRequest(Value):
    """An idempotent request to a shard's leader, which is retried until it gets a response or times out."""

    __slots__ = ("request", "shard")

    def __init__(self, shard: Shard, request: Request | ForgetCommand) -> None:
        self.shard = shard
        self.request = request

    def _fields(self) -> tuple[object, ...]:
        return self.shard, self.request


class NotSent(Exception):
    """The request timed out, and no attempt can have reached a log."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class InDoubt(NotSent):
    """The request timed out, and an attempt may have reached a log or may still reach one."""


def id_of(txn: Txn) -> TransactionId:
    """Convert a transaction id to its protobuf message."""
    return TransactionId(start=txn.start, id=txn.id)


def txn_of(message: TransactionId | None) -> Txn:
    """Convert a protobuf message to a transaction id. An absent message counts as an empty one."""
    if message is None:
        return Txn(0, b"")
    txn: Txn = _new_tuple(Txn, (message.start, message.id))  # The constructor of a NamedTuple is interpreted.
    return txn


def forget(txn: Txn, anchor: Shard) -> ShardRequest:
    """Return the request that notifies the anchor that every participant has applied its decision.

    No response is awaited. If the request is lost, the anchor's leader checks the participants again.
    """
    return ShardRequest(anchor, ForgetCommand(transactions=[id_of(txn)]))


def resolve(
    txn: Txn, shard: Shard, commit: bool, succeeded: bool, committed_at: Hlc, early: EarlyCommit | None = None
) -> ShardRequest:
    """Return the request that sends a transaction's outcome to a participant."""
    return ShardRequest(
        shard,
        ResolveRequest(
            transaction=id_of(txn),
            shard=shard,
            commit=commit,
            succeeded=succeeded,
            committed_at=committed_at,
            early=early,
        ),
    )
