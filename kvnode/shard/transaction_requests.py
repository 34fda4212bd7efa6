"""Two-phase commit's requests to a shard that is led here: which entry each becomes, and what its outcome answers.

Generators: whoever serves a request does what they yield, and sends the outcome of each command. Never decides: the state
machine does, at apply. Every request may come twice, or late; its answer is then what stands (invariant 9).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from typing import Any, TypeVar

from kvapi.v1.replication_pb2 import Command, DecideCommand, PrepareCommand, ResolveCommand
from kvapi.v1.two_phase_commit_pb2 import (
    DecideRequest,
    DecideResponse,
    PrepareRequest,
    PrepareResponse,
    ResolveRequest,
    ResolveResponse,
    TransactionStatusRequest,
    TransactionStatusResponse,
)
from kvnode.errors import InvalidRequest, Overloaded
from kvnode.invariant import invariant
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.protocol.two_phase_commit.messages import ABORTED, COMMITTED, FAILED, PREPARED, STATES, txn_of
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.shard.apply_result import Decision
from kvnode.shard.evaluate import locks_of
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_table import AlreadyResolved, Locked, Vote

Answer = TypeVar("Answer")
Steps = Generator[Locks | Command | None, Any, Answer]
"""Locks: wait until nobody else holds any that exclude them. A command: propose it, and send what it answered at its apply.
None: wait until everything is applied that may be committed by now."""


def prepare(request: PrepareRequest, machine: StateMachine) -> Steps[PrepareResponse]:
    """Takes the locks and votes."""
    txn = txn_of(request.transaction)
    result = None
    command = PrepareCommand(
        transaction=request.transaction,
        anchor=request.anchor,
        participants=request.participants,
        part=request.part,
    )
    while result is None or isinstance(result, Locked):
        yield locks_of(request.part, machine.sequence_suffix)
        transactions = machine.transactions
        end = transactions.end_of(txn)
        if end is not None:
            result = AlreadyResolved(end, transactions.horizon)
        elif transactions.is_full and txn not in transactions.prepared:
            raise Overloaded(
                f"shard {request.shard} has as many transactions under way as it may", shard=request.shard
            )
        else:
            result = yield Command(prepare=command)
    if isinstance(result, AlreadyResolved):
        state = COMMITTED if result.end.committed else ABORTED
        return PrepareResponse(
            state=state, why=f"shard {request.shard}: it was aborted", horizon=result.horizon
        )
    vote = _expect(result, Vote)
    return PrepareResponse(
        state=PREPARED, index=vote.index, matched=vote.matched, then=vote.then, otherwise=vote.otherwise
    )


def decide(request: DecideRequest, machine: StateMachine) -> Steps[DecideResponse]:
    """Asks the anchor's log to decide; what it says may differ. FAILED: nobody knows any more how it was decided."""
    txn = txn_of(request.transaction)
    transactions = machine.transactions
    ended = transactions.ended.get(txn) or transactions.spreading.get(txn)
    client = request.request if request.HasField("request") else None
    command = DecideCommand(
        transaction=request.transaction,
        commit=request.commit,
        succeeded=request.succeeded,
        response=request.response.SerializeToString() if client else b"",
    )
    decision = (
        Decision(ended) if ended else _expect((yield Command(decide=command, request=client)), Decision)
    )
    end = decision.end
    refused = decision.refused
    if isinstance(refused, InvalidRequest):
        raise refused
    if decision.forgotten:
        return DecideResponse(state=FAILED if request.commit else ABORTED)
    response = DecideResponse(
        state=COMMITTED if end.committed else ABORTED, succeeded=end.succeeded, committed_at=end.committed_at
    )
    if decision.executed is not None:
        response.executed.ParseFromString(decision.executed)
    if refused is not None:
        response.expired_clock = int(refused.metadata["clock"])
    return response


def status(request: TransactionStatusRequest, machine: StateMachine) -> Steps[TransactionStatusResponse]:
    """What the anchor's log says; with `push` it says something final."""
    txn = txn_of(request.transaction)
    end = machine.transactions.end_of(txn)
    if request.push and end is None:
        abort = DecideCommand(transaction=request.transaction, commit=False)
        end = _expect((yield Command(decide=abort)), Decision).end
    if end is None:
        return TransactionStatusResponse(state=STATES[machine.transactions.state_of(txn)])
    return TransactionStatusResponse(
        state=COMMITTED if end.committed else ABORTED, succeeded=end.succeeded, committed_at=end.committed_at
    )


def resolve(request: ResolveRequest, machine: StateMachine) -> Steps[ResolveResponse]:
    """Applies what was decided; answered once that is committed in this shard's log, too."""
    txn = txn_of(request.transaction)
    if request.commit and machine.transactions.state_of(txn) is State.INIT:
        # The vote may be in the log of an earlier leader, and not be applied here yet. A commit where there was none must not
        # reach the log: it would halt every replica at its apply.
        yield None
        if machine.transactions.state_of(txn) is State.INIT:
            raise InvalidRequest(
                "transaction",
                f"shard {request.shard} has not voted for {txn}: nothing of it can be committed",
            )
    if txn not in machine.transactions.ended:
        command = ResolveCommand(
            transaction=request.transaction,
            commit=request.commit,
            succeeded=request.succeeded,
            committed_at=request.committed_at,
        )
        end = _expect((yield Command(resolve=command)), Decision).end
        invariant(
            end.committed == request.commit,
            f"transaction {txn} ended twice in shard {request.shard}, as {end}",
        )
    return ResolveResponse()


def _expect(result: object, kind: type[Answer]) -> Answer:
    """The entry's outcome, which is of this kind."""
    invariant(isinstance(result, kind), f"{kind.__name__} expected, and not {type(result).__name__}")
    assert isinstance(result, kind)
    return result


STEPS: Mapping[type, Callable[[Any, StateMachine], Steps[Any]]] = {
    PrepareRequest: prepare,
    DecideRequest: decide,
    TransactionStatusRequest: status,
    ResolveRequest: resolve,
}
