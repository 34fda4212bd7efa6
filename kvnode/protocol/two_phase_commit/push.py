"""Recovery steps with which a shard's leader resolves a transaction that its coordinator has not resolved.

Each function is a generator, and the caller decides when to run it. It yields either one request and receives
the response, or a list of requests and receives a list with the response or the exception of each.

Invariant 10: a push commits a transaction if all its participants have voted, because the client may have
its response, or if one of them has committed it. It aborts the transaction only after one participant has
durably refused its vote. See Taft et al. 2020, section 3.1.1.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any

from kvnode.codec.messages import (
    DecideRequest,
    DecideResponse,
    PrepareResponse,
    ResponseLayout,
    TransactionStatusRequest,
)
from kvnode.errors import InvalidRequest
from kvnode.protocol.two_phase_commit.messages import (
    COMMITTED,
    PREPARED,
    ShardRequest,
    forget,
    id_of,
    resolve,
)
from kvnode.protocol.two_phase_commit.participant import branch_of_votes
from kvnode.protocol.two_phase_commit.results import merge_votes
from kvnode.types import Hlc, Shard, Txn

type Steps[Result] = Generator[ShardRequest | list[ShardRequest], Any, Result]


def force_decision(txn: Txn, anchor: Shard) -> Steps[DecideResponse]:
    """Make the anchor decide, unless it has done so, and return its decision."""
    status = yield _push_request(txn, anchor)
    if status.state != PREPARED:
        return DecideResponse(
            state=status.state, succeeded=status.succeeded, committed_at=status.committed_at
        )
    others = [shard for shard in status.participants if shard != anchor]
    answers = yield [_push_request(txn, shard) for shard in others]
    request = DecideRequest(transaction=id_of(txn), anchor=anchor)
    received = [answer for answer in answers if not isinstance(answer, Exception)]
    early = next((answer for answer in received if answer.state == COMMITTED), None)
    # One commit or one refusal suffices, even if other shards are unreachable. A participant forgets a commit
    # only after the anchor has recorded it, and the anchor then ignores the abort.
    if early is not None:
        request.commit = True
        request.succeeded = early.succeeded
        request.committed_at = early.committed_at
        request.response = early.response
    elif all(answer.state == PREPARED for answer in received):
        _raise_first(answers)
        statuses = dict(zip([anchor, *others], [status, *answers], strict=True))
        votes = {shard: each.vote or PrepareResponse() for shard, each in statuses.items()}
        succeeded = branch_of_votes([vote.matched for vote in votes.values()], len(statuses))
        request.commit = succeeded is not None
        request.succeeded = bool(succeeded)
        request.response = _response_to_store(txn, status.layout, votes)
    decision: DecideResponse = yield ShardRequest(anchor, request)
    return decision


def _raise_first(answers: list[Any]) -> None:
    for answer in answers:
        if isinstance(answer, Exception):
            raise answer


def _push_request(txn: Txn, shard: Shard) -> ShardRequest:
    return ShardRequest(shard, TransactionStatusRequest(transaction=id_of(txn), shard=shard, push=True))


def _response_to_store(txn: Txn, layout: ResponseLayout | None, votes: dict[Shard, PrepareResponse]) -> bytes:
    """Return the response for a retry of the client's request, or b"" if there is none.

    A response that is too large is no reason to abort. The coordinator may have built a smaller one, because
    a range ends earlier while it has to skip tombstones.
    """
    try:
        return b"" if layout is None else merge_votes(txn, layout, votes).encode()
    except InvalidRequest, LookupError:
        return b""


def push(txn: Txn, anchor: Shard, shards: Iterable[Shard]) -> Steps[bool]:
    """Get a final decision from the anchor and send it to `shards`. Return True if the transaction committed.

    The anchor keeps a commit until all participants have applied it. If it has forgotten the transaction, a
    shard that still holds locks must therefore abort.
    """
    end = yield from force_decision(txn, anchor)
    committed: bool = end.state == COMMITTED
    answers = yield [
        resolve(txn, shard, committed, end.succeeded, end.committed_at) for shard in shards if shard != anchor
    ]
    _raise_first(answers)
    return committed


def resend_commit(
    txn: Txn, anchor: Shard, shards: Iterable[Shard], succeeded: bool, committed_at: Hlc
) -> Steps[None]:
    """Resend the anchor's commit decision to the participants that may have missed it."""
    answers = yield [resolve(txn, shard, True, succeeded, committed_at) for shard in shards]
    _raise_first(answers)
    yield forget(txn, anchor)
