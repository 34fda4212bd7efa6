"""Handles two-phase commit requests on a shard's leader by turning them into log entries.

Each handler is a generator. The caller performs each step that it yields and sends back the result. The
handlers decide nothing, since the state machine does that at apply time. A request may arrive twice or late,
and then gets the recorded outcome (invariant 9).
"""

from __future__ import annotations

from collections.abc import Generator

from kvnode.codec.messages import (
    Command,
    DecideCommand,
    DecideRequest,
    DecideResponse,
    PrepareCommand,
    PrepareRequest,
    PrepareResponse,
    ResolveCommand,
    ResolveRequest,
    ResolveResponse,
    TransactionStatusRequest,
    TransactionStatusResponse,
)
from kvnode.errors import InvalidRequest, SessionExpired
from kvnode.invariant import invariant
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.protocol.two_phase_commit.messages import (
    ABORTED,
    COMMITTED,
    FAILED,
    PREPARED,
    STATES,
    StepRequest,
    StepResponse,
    txn_of,
)
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.shard.apply_result import ApplyResult, Decision
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.prepared_transactions import vote_of
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_table import AlreadyResolved, Locked, Vote

type Steps[Answer] = Generator[Locks | Command | None, ApplyResult, Answer]
"""The steps of a handler.

- `Locks`: wait until no other transaction holds a conflicting lock, and the shard has prepare capacity.
- `Command`: propose the command and send back its result.
- None: wait until every entry that may be committed by now has been applied.
"""


def prepare(request: PrepareRequest, machine: StateMachine) -> Steps[PrepareResponse]:
    """Take the transaction's locks and return this shard's vote."""
    txn = txn_of(request.transaction)
    result: ApplyResult = None
    command = PrepareCommand(
        transaction=request.transaction,
        anchor=request.anchor,
        participants=request.participants,
        part=request.part,
        request=request.request,
        layout=request.layout,
    )
    while result is None or isinstance(result, Locked):
        yield machine.locks_for(request.part)
        transactions = machine.transactions
        end = transactions.outcome_of(txn)
        if end is not None:
            result = AlreadyResolved(end, transactions.horizon)
        else:
            result = yield Command(prepare=command)
    if isinstance(result, AlreadyResolved):
        state = COMMITTED if result.outcome.committed else ABORTED
        return PrepareResponse(
            state=state, why=f"shard {request.shard}: the transaction was aborted", horizon=result.horizon
        )
    if isinstance(result, TxnResult):
        return PrepareResponse(
            state=ABORTED, why="the request was already executed", executed=result.response
        )
    return _yes(_expect(result, Vote))


def _yes(vote: Vote) -> PrepareResponse:
    return PrepareResponse(
        state=PREPARED, index=vote.index, matched=vote.matched, then=vote.then, otherwise=vote.otherwise
    )


def decide(request: DecideRequest, machine: StateMachine) -> Steps[DecideResponse]:
    """Propose a decision to the anchor's log and return the recorded one, which may differ.

    The state FAILED means that the anchor no longer knows the outcome.
    """
    txn = txn_of(request.transaction)
    transactions = machine.transactions
    ended = transactions.recorded(txn)
    command = DecideCommand(
        transaction=request.transaction,
        commit=request.commit,
        succeeded=request.succeeded,
        response=request.response,
        committed_at=request.committed_at,
    )
    decision = Decision(ended) if ended else _expect((yield Command(decide=command)), Decision)
    if decision.forgotten:
        return DecideResponse(state=FAILED)
    end = decision.outcome
    response = DecideResponse(
        state=COMMITTED if end.committed else ABORTED, succeeded=end.succeeded, committed_at=end.committed_at
    )
    if request.request is not None:
        # An abort says nothing about the other transactions with this request id (invariant 12).
        known = machine.clients.look_up(request.request)
        if isinstance(known, TxnResult):
            response.executed = known.response
        elif machine.transactions.prepared_for(request.request) is not None:
            response.executed = b""
        elif isinstance(known, SessionExpired):
            response.expired_clock = int(known.metadata["clock"])
    return response


def status(request: TransactionStatusRequest, machine: StateMachine) -> Steps[TransactionStatusResponse]:
    """Return the transaction's state in this shard. With `push`, abort it first unless it has a vote."""
    txn = txn_of(request.transaction)
    if request.push and machine.transactions.state_of(txn) is State.INIT:
        yield Command(resolve=ResolveCommand(transaction=request.transaction, unless_voted=True))
    transactions = machine.transactions
    prepared = transactions.prepared.get(txn)
    if prepared is not None:
        try:
            vote = vote_of(machine.rows, prepared)
        except InvalidRequest:  # A range has grown, because the tombstones that limited it were collected.
            vote = Vote(prepared.index, prepared.matched, [], [])
        command = prepared.command
        return TransactionStatusResponse(
            state=PREPARED, vote=_yes(vote), participants=command.participants, layout=command.layout
        )
    end = transactions.outcome_of(txn)
    if end is None or transactions.is_forgotten(txn):
        return TransactionStatusResponse(state=STATES[State.INIT] if end is None else FAILED)
    return TransactionStatusResponse(
        state=COMMITTED if end.committed else ABORTED,
        succeeded=end.succeeded,
        committed_at=end.committed_at,
        response=b"" if end.early is None else end.early.response,
    )


def resolve(request: ResolveRequest, machine: StateMachine) -> Steps[ResolveResponse]:
    """Apply the transaction's outcome in this shard, and respond once it is committed in this shard's log."""
    txn = txn_of(request.transaction)
    if request.commit and machine.transactions.state_of(txn) is State.INIT:
        # The vote may be in an entry of an earlier leader that is not applied here yet. A commit without a
        # vote must never reach the log, because applying it would halt every replica.
        yield None
        if machine.transactions.state_of(txn) is State.INIT:
            raise InvalidRequest(
                "transaction",
                f"cannot commit transaction {txn}: shard {request.shard} has not voted for it",
            )
    if machine.transactions.recorded(txn) is None:
        command = ResolveCommand(
            transaction=request.transaction,
            commit=request.commit,
            succeeded=request.succeeded,
            committed_at=request.committed_at,
            early=request.early,
        )
        end = _expect((yield Command(resolve=command)), Decision).outcome
        # A late push asks for an abort if the anchor has forgotten a commit that every shard has applied.
        invariant(
            end.committed or not request.commit,
            "transaction %s has conflicting outcomes in shard %s; the first was %s",
            txn,
            request.shard,
            end,
        )
    return ResolveResponse()


def _expect[Answer](result: ApplyResult, kind: type[Answer]) -> Answer:
    """Return an entry's result after checking that it has the expected type."""
    invariant(isinstance(result, kind), "expected %s, got %s", kind, type(result))
    assert isinstance(result, kind)
    return result


def steps_of(request: StepRequest, machine: StateMachine) -> Steps[StepResponse]:
    """Return the steps of the request's handler."""
    if isinstance(request, PrepareRequest):
        return prepare(request, machine)
    if isinstance(request, DecideRequest):
        return decide(request, machine)
    if isinstance(request, ResolveRequest):
        return resolve(request, machine)
    return status(request, machine)
