"""Drives one attempt at a cross-shard transaction, from the prepare requests to the client's outcome.

This module translates shards' responses into events for the `Coordinator`, and its actions into requests. It
does no I/O: the caller sends the requests and passes in the responses. Late and duplicate responses are
ignored.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from kvnode.codec.messages import (
    DecideRequest,
    DecideResponse,
    PrepareRequest,
    PrepareResponse,
    RequestId,
    TransactionPart,
    TxnResponse,
)
from kvnode.errors import DeadlineExpired, InvalidRequest, KvnodeError, OutcomeUnknown, SessionExpired
from kvnode.protocol.two_phase_commit.coordinator import Action, Coordinator, Decide, Forget, Prepare
from kvnode.protocol.two_phase_commit.messages import (
    COMMITTED,
    FAILED,
    PREPARED,
    InDoubt,
    NotSent,
    ShardRequest,
    forget,
    id_of,
    resolve,
)
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.types import Hlc, Shard, Txn

Votes = dict[Shard, PrepareResponse]


class Aborted(NamedTuple):
    """An aborted attempt. A retry must start above `horizon`, up to which a shard has evicted outcomes."""

    reason: str
    horizon: Hlc = 0


Outcome = TxnResponse | KvnodeError | Aborted


class Attempt:
    """One attempt at a transaction. `begin` and `on_answer` return the requests to send next."""

    def __init__(
        self,
        txn: Txn,
        anchor: Shard,
        parts: dict[Shard, TransactionPart],
        client: RequestId | None,
        join: Callable[[bool, Votes], TxnResponse],
        turn: bytes = b"",
    ) -> None:
        """Create an attempt.

        Args:
            client: The request id, which makes the transaction execute at most once.
            join: Builds the client's response from the branch taken and the votes. It raises `InvalidRequest`
                if the response is too large.
            turn: The client's reservation of a contended key (`TxnRequest.turn`).
        """
        self.machine = Coordinator(txn, anchor, list(parts))
        self.outcome: Outcome | None = None
        """The result for the client, once it is known."""
        self._parts = parts
        self._client = client
        self._join = join
        self._turn = turn
        self._votes: dict[Shard, PrepareResponse] = {}
        self._response = TxnResponse()

    def begin(self) -> tuple[ShardRequest, ...]:
        """Start phase one, and return a prepare request for every shard."""
        return self._requests(self.machine.begin())

    def on_answer(self, sent: ShardRequest, answer: Any) -> tuple[ShardRequest, ...]:
        """Handle a shard's response to a request, or the error with which the request failed."""
        if isinstance(sent.request, PrepareRequest):
            return self._on_vote(sent.shard, answer) if self.machine.state is State.PREPARING else ()
        if isinstance(sent.request, DecideRequest) and sent.request.commit:
            return self._on_decided(answer) if self.machine.state is State.PREPARED else ()
        # A participant that misses the outcome asks the anchor for it, or the anchor resends it (`push.py`).
        return () if isinstance(answer, Exception) else self._requests(self.machine.on_resolved(sent.shard))

    def abort(self, reason: str, outcome: Outcome | None = None) -> tuple[ShardRequest, ...]:
        """Abort the attempt. Call this only if no COMMIT has reached the anchor's log or still can."""
        self.outcome = outcome or Aborted(reason)
        return self._requests(self.machine.on_out_of_time(reason))

    def _on_vote(
        self, shard: Shard, answer: PrepareResponse | KvnodeError | NotSent
    ) -> tuple[ShardRequest, ...]:
        if isinstance(answer, NotSent):
            return self.abort(f"not all votes came in time: {answer.reason}")
        if isinstance(answer, KvnodeError):
            self.outcome = answer
            return self._requests(self.machine.on_no(answer.message))
        if answer.state != PREPARED:
            self.outcome = Aborted(answer.why, answer.horizon)
            return self._requests(self.machine.on_no(answer.why))
        self._votes[shard] = answer
        try:
            return self._requests(self.machine.on_yes(shard, answer.matched))
        except InvalidRequest as too_large:
            return self.abort("the response is too large", too_large)

    def _on_decided(self, answer: DecideResponse | KvnodeError | NotSent) -> tuple[ShardRequest, ...]:
        txn = self.machine.txn
        if isinstance(answer, InDoubt):
            return self._lose_decision(
                f"transaction {txn}: the anchor shard did not answer the commit request in time "
                f"({answer.reason}); it may or may not take effect"
            )
        if isinstance(answer, NotSent):
            late = f"transaction {txn}: the deadline passed before it was decided: {answer.reason}"
            return self.abort(answer.reason, DeadlineExpired(late))
        if isinstance(answer, KvnodeError):
            return self.abort(answer.message, answer)
        if answer.state == FAILED:
            return self._lose_decision(
                f"transaction {txn} is too old for the anchor shard to know its outcome; "
                "it may or may not have taken effect"
            )
        committed = answer.state == COMMITTED
        reason = "aborted by another transaction that was waiting for its locks"
        if answer.expired_clock is not None:
            self.outcome = SessionExpired(
                "cannot tell whether the request was already executed: it is too old, or the client's clock "
                "is too far ahead; this attempt was not executed",
                clock=answer.expired_clock,
            )
        elif committed or answer.executed is not None:
            response = answer.executed or self._response
            self.outcome = response
            served = [vote.served for shard, vote in self._votes.items() if shard != self.machine.anchor]
            # Use the anchor's position from the decide response, which includes the decision.
            response.served.extend([item for item in (*served, answer.served) if item is not None])
        else:
            self.outcome = Aborted(reason)
        return self._requests(self.machine.on_decided(committed, answer.committed_at, reason))

    def _lose_decision(self, reason: str) -> tuple[ShardRequest, ...]:
        self.outcome = OutcomeUnknown(reason, transaction_id=self.machine.txn)
        return self._requests(self.machine.on_decision_lost())

    def _requests(self, actions: tuple[Action, ...]) -> tuple[ShardRequest, ...]:
        return tuple([self._request(action) for action in actions])

    def _request(self, action: Action) -> ShardRequest:
        txn = self.machine.txn
        anchor = self.machine.anchor
        if isinstance(action, Prepare):
            prepare = PrepareRequest(
                transaction=id_of(txn),
                shard=action.shard,
                anchor=anchor,
                participants=list(self._parts),
                part=self._parts[action.shard],
                turn=self._turn,
            )
            return ShardRequest(action.shard, prepare)
        if isinstance(action, Decide):
            self._response = self._join(action.succeeded, self._votes)
            decide = DecideRequest(
                transaction=id_of(txn),
                anchor=anchor,
                commit=True,
                succeeded=action.succeeded,
                # The anchor stores the response only for a client that can retry.
                response=None if self._client is None else self._response,
                request=self._client,
            )
            return ShardRequest(anchor, decide)
        if isinstance(action, Forget):
            return forget(txn, anchor)
        if action.shard == anchor:
            return ShardRequest(anchor, DecideRequest(transaction=id_of(txn), anchor=anchor, commit=False))
        return resolve(txn, action.shard, action.commit, action.succeeded, action.committed_at)
