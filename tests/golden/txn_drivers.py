"""Who asks shards, without a runtime: attempts and pushes ask what the product's would, and are told what was answered, once,
twice, late or never.

Time passes where the test says so: `again` is what `LeaderClient.ask` does without an answer, `on_time_over` what a deadline
does.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Protocol

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.errors import KvnodeError
from kvnode.protocol.two_phase_commit.attempt import Aborted
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent, ShardRequest
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.protocol.two_phase_commit.push import Steps, push, spread
from kvnode.routing.leader_client import RETRYABLE
from kvnode.transactions.split import attempt_of, split
from kvnode.types import Hlc, Shard, Txn

if TYPE_CHECKING:
    from tests.golden.pure_shards import PureShards

ForgetCommand = replication_pb2.ForgetCommand


class Asker(Protocol):
    """Who asks shards, and may hear the answer once, twice, late or never."""

    name: str

    def on_answer(self, ask: ShardRequest, answer: Any) -> None:
        """An answer came."""


class PureAttempt:
    """A coordinator: one attempt of one request."""

    def __init__(self, world: PureShards, name: str, request: kv_pb2.TxnRequest, start: Hlc) -> None:
        self.world = world
        self.name = name
        self.request = request
        self.txn = Txn(start, name.encode().ljust(16, b"\0"))
        self._attempt = attempt_of(request, split(request, world.map), self.txn)
        self.machine = self._attempt.machine
        self.alive = True
        self.unanswered: list[ShardRequest] = []
        self._shown = State.INIT

    def begin(self) -> None:
        """Phase one."""
        self._go_on(self._attempt.begin())

    def again(self) -> None:
        """Whatever was not answered is asked again, as `LeaderClient.ask` does in time."""
        for ask in list(self.unanswered):
            self.world.ask(self, ask)

    def on_time_over(self) -> None:
        """Its time is over: before COMMIT was asked for it aborts, after that nobody can know."""
        if self.machine.state in (State.PREPARING, State.PREPARED):
            self._hear(
                self.unanswered[0],
                (NotSent if self.machine.state is State.PREPARING else InDoubt)("no answer"),
            )

    def on_answer(self, ask: ShardRequest, answer: Any) -> None:
        """Feeds the attempt."""
        if not self.alive or (isinstance(answer, KvnodeError) and answer.reason in RETRYABLE):
            return
        if ask in self.unanswered:
            self.unanswered.remove(ask)
        self._hear(ask, answer)

    def _hear(self, ask: ShardRequest, answer: Any) -> None:
        before = self._attempt.outcome
        self._go_on(self._attempt.on_answer(ask, answer))
        outcome = self._attempt.outcome
        if before is None and outcome is not None:
            if isinstance(outcome, Aborted):
                self.world.start_above(outcome.horizon)
            self.world.on_outcome(self, outcome)

    def _go_on(self, asks: Iterable[ShardRequest]) -> None:
        if self.machine.state is not self._shown:
            self._shown = self.machine.state
            self.world.on_moved(self)
        for ask in asks:
            if not isinstance(ask.request, ForgetCommand):
                self.unanswered.append(ask)
            self.world.ask(self, ask)


class PurePush:
    """Has a transaction end, for a shard's leader: of a vote it asks the anchor, of its decision it tells the others."""

    def __init__(self, world: PureShards, shard: Shard, txn: Txn) -> None:
        self.world = world
        self.name = str(shard)
        self.shard = shard
        self.txn = txn
        transactions = world.shards[shard].machine.transactions
        prepared = transactions.prepared.get(txn)
        end = transactions.spreading.get(txn)
        self._unanswered: list[ShardRequest] = []
        if prepared is not None:
            self._go_on(push(txn, prepared.command.anchor, (shard,)), None)
        elif end is not None:
            self._go_on(spread(txn, shard, end.unresolved, end.succeeded, end.committed_at), None)

    def on_answer(self, ask: ShardRequest, answer: Any) -> None:
        """The next question, if this is the last answer that was missing."""
        missing = [other for other in self._unanswered if other is not ask]
        if len(missing) < len(self._unanswered):
            self._unanswered = missing
            if not missing:
                self._go_on(self._steps, answer)

    def _go_on(self, steps: Steps, answer: Any) -> None:
        self._steps = steps
        while not self._unanswered:
            try:
                step = steps.send(answer)
            except StopIteration:
                return
            self._unanswered = step if isinstance(step, list) else [step]
            for ask in self._unanswered:
                self.world.ask(self, ask)
