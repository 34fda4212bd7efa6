"""Drives one attempt at a cross-shard transaction, from the prepare requests to the client's outcome.

This module translates shards' responses into events for the `Coordinator`, and its actions into requests. It
does no I/O: the caller sends the requests and passes in the responses. Late and duplicate responses are
ignored.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from google.protobuf.message import DecodeError

from kvnode import limits
from kvnode.codec.messages import (
    DecideRequest,
    DecideResponse,
    EarlyCommit,
    PrepareRequest,
    PrepareResponse,
    RequestId,
    ResponseLayout,
    TransactionPart,
    TxnResponse,
)
from kvnode.errors import InvalidRequest, KvnodeError, OutcomeUnknown, SessionExpired
from kvnode.protocol.two_phase_commit.coordinator import Action, Coordinator, Decide, Forget, Prepare
from kvnode.protocol.two_phase_commit.messages import (
    COMMITTED,
    FAILED,
    PREPARED,
    NotSent,
    Response,
    ShardRequest,
    forget,
    id_of,
    resolve,
)
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.protocol.two_phase_commit.results import merge_votes
from kvnode.types import Hlc, Index, Shard, Txn


class Aborted(NamedTuple):
    """An aborted attempt. A retry must start above `horizon`, up to which a shard has evicted outcomes."""

    reason: str
    horizon: Hlc = 0
    is_conflict: bool = False
    """True if an older transaction has aborted it. Otherwise a shard was slow or unavailable."""


Outcome = TxnResponse | KvnodeError | Aborted


class Attempt:
    """One attempt at a transaction. `begin` and `on_answer` return the requests to send next."""

    def __init__(
        self,
        txn: Txn,
        anchor: Shard,
        parts: dict[Shard, TransactionPart],
        layout: ResponseLayout,
        client: RequestId | None,
        clock: Callable[[], Hlc],
        decided_up_to: Callable[[], Index],
        shards: int,
        turn: bytes = b"",
    ) -> None:
        """Create an attempt.

        Args:
            layout: Says how the votes form the client's response.
            client: The request id, which makes the transaction execute at most once.
            clock: Returns the timestamp for the writes of an early commit.
            decided_up_to: Returns `TransactionTable.decided_up_to` of any replica of the anchor.
            shards: The number of shards in the cluster.
            turn: The client's reservation of a contended key (`TxnRequest.turn`).
        """
        self.machine = Coordinator(txn, anchor, list(parts))
        self.outcome: Outcome | None = None
        """The result for the client, once it is known. It never changes afterwards."""
        self._parts = parts
        self._layout = layout
        self._client = client
        self._clock = clock
        self._decided_up_to = decided_up_to
        self._shards = shards
        self._turn = turn
        self._votes: dict[Shard, PrepareResponse] = {}
        self._response = b""
        self._early: EarlyCommit | None = None
        self._if_aborted: Outcome | None = None

    def begin(self) -> tuple[ShardRequest, ...]:
        """Start phase one, and return a prepare request for every shard."""
        return self._requests(self.machine.begin())

    def on_answer(
        self, sent: ShardRequest, answer: Response | KvnodeError | NotSent, is_only_copy: bool = False
    ) -> tuple[ShardRequest, ...]:
        """Handle a shard's response to a request, or the error with which the request failed.

        `is_only_copy` is true if no other copy of the request has taken effect or still can. Only then does a
        refused prepare prove that the shard never votes.
        """
        if isinstance(sent.request, PrepareRequest):
            assert isinstance(answer, (PrepareResponse, KvnodeError, NotSent))
            is_preparing = self.machine.state is State.PREPARING
            return self._on_vote(sent.shard, answer, is_only_copy) if is_preparing else ()
        if isinstance(sent.request, DecideRequest):
            assert isinstance(answer, (DecideResponse, KvnodeError, NotSent))
            return self._on_decided(answer) if self.machine.awaits_decision else ()
        # A participant that misses the outcome asks the anchor for it, or the anchor resends it (`push.py`).
        return () if isinstance(answer, Exception) else self._requests(self.machine.on_resolved(sent.shard))

    def abort(self, reason: str) -> tuple[ShardRequest, ...]:
        """Ask the anchor to abort the attempt, which must still be collecting votes."""
        return self._abort(reason, Aborted(reason), False)

    def outcome_unknown(self, reason: str) -> OutcomeUnknown:
        """Return the error for a client that cannot wait until the anchor has recorded the abort."""
        txn = self.machine.txn
        return OutcomeUnknown(
            f"transaction {txn} was abandoned ({self.machine.reason}), but its anchor, shard "
            f"{self.machine.anchor}, has not confirmed the abort ({reason}); it may or may not take effect",
            transaction_id=txn,
        )

    def _abort(self, reason: str, outcome: Outcome, is_certain: bool) -> tuple[ShardRequest, ...]:
        if is_certain:
            self.outcome = outcome
            return self._requests(self.machine.on_refused(reason))
        self._if_aborted = outcome
        return self._requests(self.machine.abandon(reason))

    def _on_vote(
        self, shard: Shard, answer: PrepareResponse | KvnodeError | NotSent, is_only_copy: bool
    ) -> tuple[ShardRequest, ...]:
        # Only the anchor knows whether an earlier transaction has executed the request.
        is_certain = is_only_copy and shard == self.machine.anchor
        if isinstance(answer, NotSent):
            reason = f"not all votes came in time: {answer.reason}"
            return self._abort(reason, Aborted(reason), is_certain)
        if isinstance(answer, KvnodeError):
            return self._abort(answer.message, answer, is_certain)
        if answer.executed is not None:  # The anchor refuses every other copy too (invariant 12).
            return self._abort(answer.why, self._stored(answer.executed), True)
        if answer.state != PREPARED:
            return self._abort(
                answer.why,
                Aborted(answer.why, answer.horizon, answer.horizon < self.machine.txn.start),
                is_certain,
            )
        self._votes[shard] = answer
        if len(self._votes) == len(self._parts):
            try:
                response = merge_votes(self.machine.txn, self._layout, self._votes)
            except InvalidRequest as too_large:
                return self._abort("the response is too large", too_large, False)
            self.outcome = response
            if self._client is not None:  # The anchor stores the response only for a client that can retry.
                self._response = response.encode()
            self._early = self._early_commit()
        early_at = 0 if self._early is None else self._clock()
        return self._requests(self.machine.on_yes(shard, answer.matched, early_at))

    def _early_commit(self) -> EarlyCommit | None:
        """Return what the participants keep until the decision, or None if that could become too much."""
        anchor = self.machine.anchor
        vote = self._votes[anchor].index
        decided_up_to = self._decided_up_to()
        if (
            vote - decided_up_to > limits.EARLY_COMMITS_PER_SHARD_MAX // self._shards
            or len(self._response) > limits.EARLY_COMMIT_RESPONSE_SIZE_BYTES_MAX
        ):
            return None
        return EarlyCommit(
            anchor=anchor, anchor_vote=vote, decided_up_to=decided_up_to, response=self._response
        )

    def _on_decided(self, answer: DecideResponse | KvnodeError | NotSent) -> tuple[ShardRequest, ...]:
        if isinstance(answer, NotSent):
            return self._lose_decision(answer.reason)
        if isinstance(answer, KvnodeError):
            return self._lose_decision(answer.message)
        if answer.state == FAILED:
            return self._lose_decision("the transaction is too old for it to know the outcome")
        committed = answer.state == COMMITTED
        if self.outcome is None:
            self.outcome = self._outcome_after_abort(answer)
        return self._requests(self.machine.on_decided(committed, answer.succeeded, answer.committed_at))

    def _outcome_after_abort(self, answer: DecideResponse) -> Outcome | None:
        """Return the outcome of an attempt that has asked for an abort and received the decision."""
        if answer.state == COMMITTED or answer.executed is not None:
            return self._stored(answer.executed)
        if answer.expired_clock:
            return SessionExpired(
                "cannot tell whether the request was already executed, because it is too old; "
                "this attempt was not executed",
                clock=answer.expired_clock,
            )
        return self._if_aborted

    def _lose_decision(self, reason: str) -> tuple[ShardRequest, ...]:
        if self.outcome is None:
            self.outcome = self.outcome_unknown(reason)
        return self._requests(self.machine.on_decision_lost())

    def _stored(self, response: bytes | None) -> Outcome:
        try:
            if response is not None and len(response):
                return TxnResponse.decode(response)
        except DecodeError:  # A faulty peer has stored it. Failing here would halt every node that sees it.
            pass
        return OutcomeUnknown(
            "the transaction was executed or is being executed, but its results are not available; read the "
            "keys to see its effect",
            transaction_id=self.machine.txn,
        )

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
            if action.shard == anchor and self._client is not None:
                prepare.request = self._client
                prepare.layout = self._layout
            return ShardRequest(action.shard, prepare)
        if isinstance(action, Decide):
            decide = DecideRequest(
                transaction=id_of(txn),
                anchor=anchor,
                commit=action.commit,
                succeeded=action.succeeded,
                response=self._response,
                committed_at=action.committed_at,
                request=None if action.commit else self._client,
            )
            return ShardRequest(anchor, decide)
        if isinstance(action, Forget):
            return forget(txn, anchor)
        return resolve(txn, action.shard, action.commit, action.succeeded, action.committed_at, self._early)
