"""One attempt of a client's transaction, in messages: whom to ask for what, and in the end what the client hears.

Pure: whoever drives it asks the shards' leaders, waits, and feeds back what came. `coordinator.py` decides what may follow
what; here its events are read from answers, and its actions become requests. Late and repeated answers change nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvapi.v1.two_phase_commit_pb2 import (
    DecideRequest,
    DecideResponse,
    PrepareRequest,
    PrepareResponse,
    TransactionPart,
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

Votes = Mapping[Shard, PrepareResponse]


class Aborted(NamedTuple):
    """Another attempt may succeed, if it starts above the horizon: a shard has forgotten what started up to there."""

    why: str
    horizon: Hlc = 0


Outcome = kv_pb2.TxnResponse | KvnodeError | Aborted


class Attempt:
    """Feed with `begin` and `on_answer`; each says what to ask next."""

    def __init__(
        self,
        txn: Txn,
        anchor: Shard,
        parts: Mapping[Shard, TransactionPart],
        client: kv_pb2.RequestId | None,
        join: Callable[[bool, Votes], kv_pb2.TxnResponse],
        turn: bytes = b"",
    ) -> None:
        """`client`: the request's id, by which it executes once. `join` makes the client's answer of the branch that is taken
        and of the votes; it raises `InvalidRequest` where that is too large. `turn`: see `TxnRequest`."""
        self.machine = Coordinator(txn, anchor, list(parts))
        self.outcome: Outcome | None = None
        """What the client hears, once that is known."""
        self._parts = parts
        self._client = client
        self._join = join
        self._turn = turn
        self._votes: dict[Shard, PrepareResponse] = {}
        self._response = kv_pb2.TxnResponse()

    def begin(self) -> tuple[ShardRequest, ...]:
        """Phase one: every shard is asked for its vote."""
        return self._asks(self.machine.begin())

    def on_answer(self, ask: ShardRequest, answer: Any) -> tuple[ShardRequest, ...]:
        """What a shard answered, or the error with which asking it ended."""
        if isinstance(ask.request, PrepareRequest):
            return self._on_vote(ask.shard, answer) if self.machine.state is State.PREPARING else ()
        if isinstance(ask.request, DecideRequest) and ask.request.commit:
            return self._on_decided(answer) if self.machine.state is State.PREPARED else ()
        # (Who cannot be told the end asks for it, or is told later: see `push.py`.)
        return () if isinstance(answer, Exception) else self._asks(self.machine.on_resolved(ask.shard))

    def give_up(self, why: str, outcome: Outcome | None = None) -> tuple[ShardRequest, ...]:
        """No COMMIT can be in the anchor's log, and none will be."""
        self.outcome = outcome or Aborted(why)
        return self._asks(self.machine.on_out_of_time(why))

    def _on_vote(
        self, shard: Shard, answer: PrepareResponse | KvnodeError | NotSent
    ) -> tuple[ShardRequest, ...]:
        if isinstance(answer, NotSent):
            return self.give_up(f"not all votes came in time: {answer.why}")
        if isinstance(answer, KvnodeError):
            self.outcome = answer
            return self._asks(self.machine.on_no(answer.message))
        if answer.state != PREPARED:
            self.outcome = Aborted(answer.why, answer.horizon)
            return self._asks(self.machine.on_no(answer.why))
        self._votes[shard] = answer
        try:
            return self._asks(self.machine.on_yes(shard, answer.matched))
        except InvalidRequest as too_large:
            return self.give_up("its answer is too large", too_large)

    def _on_decided(self, answer: DecideResponse | KvnodeError | NotSent) -> tuple[ShardRequest, ...]:
        txn = self.machine.txn
        if isinstance(answer, InDoubt):
            return self._lose_decision(
                f"transaction {txn}: its anchor was asked to commit and gave no answer in time ({answer.why}); it may or may "
                "not take effect"
            )
        if isinstance(answer, NotSent):
            late = f"transaction {txn}: the deadline passed before it was decided: {answer.why}"
            return self.give_up(answer.why, DeadlineExpired(late))
        if isinstance(answer, KvnodeError):
            return self.give_up(answer.message, answer)
        if answer.state == FAILED:
            return self._lose_decision(
                f"transaction {txn} was decided too long ago for its anchor to know how; it may or may not have taken effect"
            )
        committed = answer.state == COMMITTED
        why = "another transaction that waited for it had it aborted"
        if answer.HasField("expired_clock"):
            self.outcome = SessionExpired(
                "the request is too old, or from a clock too far ahead, to know whether it was executed before; this "
                "attempt was not",
                clock=answer.expired_clock,
            )
        elif committed or answer.HasField("executed"):
            response = self.outcome = answer.executed if answer.HasField("executed") else self._response
            response.served.extend(
                vote.served for shard, vote in self._votes.items() if shard != self.machine.anchor
            )
            # (What the anchor has applied includes the decision.)
            response.served.append(answer.served)
        else:
            self.outcome = Aborted(why)
        return self._asks(self.machine.on_decided(committed, answer.committed_at, why))

    def _lose_decision(self, why: str) -> tuple[ShardRequest, ...]:
        self.outcome = OutcomeUnknown(why, transaction_id=self.machine.txn)
        return self._asks(self.machine.on_decision_lost())

    def _asks(self, actions: Iterable[Action]) -> tuple[ShardRequest, ...]:
        return tuple(map(self._ask, actions))

    def _ask(self, action: Action) -> ShardRequest:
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
                response=self._response,
                request=self._client,
            )
            return ShardRequest(anchor, decide)
        if isinstance(action, Forget):
            return forget(txn, anchor)
        if action.shard == anchor:
            return ShardRequest(anchor, DecideRequest(transaction=id_of(txn), anchor=anchor, commit=False))
        return resolve(txn, *action)
