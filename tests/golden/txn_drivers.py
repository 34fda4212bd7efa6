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
from kvnode.protocol.two_phase_commit.attempt import Aborted, Attempt
from kvnode.protocol.two_phase_commit.messages import InDoubt, ShardRequest
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.protocol.two_phase_commit.push import Steps, push, resend_commit
from kvnode.routing.leader_client import is_retried
from kvnode.transactions.split import ShardedTxn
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
        parsed = to_generated(request)
        parts = ShardedTxn(parsed, len(world.shards), last_digit)
        horizon = world.shards[parts.anchor].machine.transactions.horizon
        self.txn = Txn(max(start, horizon + 1), name.encode().ljust(16, b"\0"))
        self._attempt = Attempt(
            self.txn,
            parts.anchor,
            parts.parts,
            parts.layout,
            parsed.request,
            world.clock,
            lambda: self._decided_up_to(parts.anchor),
            len(world.shards),
        )
        self.machine = self._attempt.machine
        self.alive = True
        self.unanswered: list[ShardRequest] = []
        self._reported_state = State.INIT

    def _decided_up_to(self, anchor: Shard) -> int:
        machine = self.world.shards[anchor].machine
        return machine.transactions.decided_up_to(machine.applied)

    def begin(self) -> None:
        """Send the PREPARE requests."""
        self._advance(self._attempt.begin())

    def resend(self) -> None:
        """Resend all unanswered requests, as `LeaderClient.ask` does after a timeout."""
        for ask in list(self.unanswered):
            self.world.ask(self, ask)

    def on_timeout(self) -> None:
        """Fail the oldest request that the coordinator waits for, which is a prepare or a decision."""
        if self.machine.state is State.PREPARING or self.machine.awaits_decision:
            self._handle_response(self.unanswered[0], InDoubt("no answer"))

    def on_answer(self, ask: ShardRequest, answer: Any) -> None:
        """Pass a response to the attempt, unless the coordinator has crashed or the error is retryable."""
        if not self.alive or (isinstance(answer, KvnodeError) and is_retried(answer)):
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
            if self._reported_state is State.PREPARING:
                self.unanswered.clear()
            self._reported_state = self.machine.state
            self.world.on_state_change(self)
        for ask in asks:
            if not isinstance(ask.request, ForgetCommand):
                self.unanswered.append(ask)
            self.world.ask(self, ask)


class PurePush:
    """A shard leader's push of an unresolved transaction.

    For a prepared transaction, it makes the anchor decide. For a commit that this shard decided, it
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
        self._step: ShardRequest | list[ShardRequest] = []
        self._answers: dict[Shard, Any] = {}
        if prepared is not None:
            self._advance(push(txn, prepared.command.anchor, (shard,)), None)
        elif end is not None:
            self._advance(resend_commit(txn, shard, end.unresolved, end.succeeded, end.committed_at), None)

    def on_answer(self, ask: ShardRequest, answer: Any) -> None:
        """Record a response, and send the next requests once all responses have arrived."""
        step = self._step
        asks = step if isinstance(step, list) else [step]
        if ask.shard in self._answers or not any(other is ask for other in asks):
            return
        self._answers[ask.shard] = answer
        if len(self._answers) == len(asks):
            answers = [self._answers[other.shard] for other in asks]
            self._advance(self._steps, answers if isinstance(step, list) else answer)

    def _advance(self, steps: Steps[Any], answer: Any) -> None:
        self._steps = steps
        self._step = []
        self._answers = {}
        while not self._step:
            try:
                self._step = steps.send(answer)
            except StopIteration:
                return
            answer = []
        for ask in self._step if isinstance(self._step, list) else [self._step]:
            self.world.ask(self, ask)
