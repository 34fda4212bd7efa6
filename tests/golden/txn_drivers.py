"""Drivers that run the product's coordinator and push logic without a runtime.

A response may arrive once, twice, late or never. The test controls time: `resend` stands for the retries of
`LeaderClient.ask`, and `on_timeout` for an expired deadline.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Protocol

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import ForgetCommand
from kvnode.errors import KvnodeError
from kvnode.protocol.two_phase_commit.attempt import Aborted
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent, ShardRequest
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.protocol.two_phase_commit.push import Steps, push, resend_commit
from kvnode.routing.leader_client import RETRYABLE
from kvnode.transactions.split import ShardedTxn, attempt_of
from kvnode.types import Hlc, Shard, Txn
from tests.support.messages import to_generated

if TYPE_CHECKING:
    from tests.golden.pure_shards import PureShards


class Requester(Protocol):
    """A sender of requests to shards. It may receive a response once, twice, late or never."""

    name: str

    def on_answer(self, ask: ShardRequest, answer: Any) -> None:
        """Handle the response to a request."""


def last_digit(key: bytes, shards: int) -> Shard:
    """Place a key in the shard that its last digit names: "b1" is in shard 1."""
    return int(key[-1:])


class PureAttempt:
    """The coordinator of one attempt of a transaction."""

    def __init__(self, world: PureShards, name: str, request: kv_pb2.TxnRequest, start: Hlc) -> None:
        self.world = world
        self.name = name
        self.request = request
        self.txn = Txn(start, name.encode().ljust(16, b"\0"))
        parsed = to_generated(request)
        self._attempt = attempt_of(parsed, ShardedTxn(parsed, len(world.shards), last_digit), self.txn)
        self.machine = self._attempt.machine
        self.alive = True
        self.unanswered: list[ShardRequest] = []
        self._reported_state = State.INIT

    def begin(self) -> None:
        """Send the PREPARE requests."""
        self._advance(self._attempt.begin())

    def resend(self) -> None:
        """Resend all unanswered requests, as `LeaderClient.ask` does after a timeout."""
        for ask in list(self.unanswered):
            self.world.ask(self, ask)

    def on_timeout(self) -> None:
        """Expire the deadline. Before COMMIT is sent, the attempt aborts. After that, it is in doubt."""
        if self.machine.state in (State.PREPARING, State.PREPARED):
            self._handle_response(
                self.unanswered[0],
                (NotSent if self.machine.state is State.PREPARING else InDoubt)("no answer"),
            )

    def on_answer(self, ask: ShardRequest, answer: Any) -> None:
        """Pass a response to the attempt, unless the coordinator has crashed or the error is retryable."""
        if not self.alive or (isinstance(answer, KvnodeError) and answer.reason in RETRYABLE):
            return
        if ask in self.unanswered:
            self.unanswered.remove(ask)
        self._handle_response(ask, answer)

    def _handle_response(self, ask: ShardRequest, answer: Any) -> None:
        before = self._attempt.outcome
        self._advance(self._attempt.on_answer(ask, answer))
        outcome = self._attempt.outcome
        if before is None and outcome is not None:
            if isinstance(outcome, Aborted):
                self.world.start_above(outcome.horizon)
            self.world.on_outcome(self, outcome)

    def _advance(self, asks: Iterable[ShardRequest]) -> None:
        if self.machine.state is not self._reported_state:
            self._reported_state = self.machine.state
            self.world.on_state_change(self)
        for ask in asks:
            if not isinstance(ask.request, ForgetCommand):
                self.unanswered.append(ask)
            self.world.ask(self, ask)


class PurePush:
    """A shard leader's push of an unresolved transaction.

    For a prepared transaction, it asks the anchor for the decision. For a commit that this shard decided, it
    resends the decision to the other participants.
    """

    def __init__(self, world: PureShards, shard: Shard, txn: Txn) -> None:
        self.world = world
        self.name = str(shard)
        self.shard = shard
        self.txn = txn
        transactions = world.shards[shard].machine.transactions
        prepared = transactions.prepared.get(txn)
        end = transactions.unresolved_commits.get(txn)
        self._unanswered: list[ShardRequest] = []
        if prepared is not None:
            self._advance(push(txn, prepared.command.anchor, (shard,)), None)
        elif end is not None:
            self._advance(resend_commit(txn, shard, end.unresolved, end.succeeded, end.committed_at), None)

    def on_answer(self, ask: ShardRequest, answer: Any) -> None:
        """Record a response, and send the next requests once all responses have arrived."""
        missing = [other for other in self._unanswered if other is not ask]
        if len(missing) < len(self._unanswered):
            self._unanswered = missing
            if not missing:
                self._advance(self._steps, answer)

    def _advance(self, steps: Steps, answer: Any) -> None:
        self._steps = steps
        while not self._unanswered:
            try:
                step = steps.send(answer)
            except StopIteration:
                return
            self._unanswered = step if isinstance(step, list) else [step]
            for ask in self._unanswered:
                self.world.ask(self, ask)
