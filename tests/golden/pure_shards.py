"""Shards without a runtime: state machines behind logs of one replica each, and a network that does what the test says.

Does for `shard/transaction_requests` what `transactions/participants` and `concurrency/lock_wait_queue` do, without their waiting; who
asks is in `pure_askers.py`. What a shard applies is committed: replication has scripts of its own.

Every shard has a twin that applies the same entries and never restarts: both must say the same for ever.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from kvapi.v1 import kv_pb2, replication_pb2
from kvapi.v1.two_phase_commit_pb2 import (
    DecideRequest,
    PrepareRequest,
    ResolveRequest,
    TransactionStatusRequest,
)
from kvnode.errors import KvnodeError
from kvnode.protocol.two_phase_commit.attempt import Outcome
from kvnode.protocol.two_phase_commit.locks import Locks, wounded_by
from kvnode.protocol.two_phase_commit.messages import ShardRequest, txn_of
from kvnode.shard.apply_result import ApplyResult, Decision
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_requests import STEPS
from kvnode.shard.transaction_table import Locked, TransactionTable
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.memtable import Table
from kvnode.types import Entry, Hlc, Shard, Txn
from tests.golden.txn_drivers import Asker, ForgetCommand, PureAttempt, PurePush

WALL_MS = 1_000_000
Command = replication_pb2.Command
KINDS = {
    PrepareRequest: "prepare?",
    DecideRequest: "decide?",
    ResolveRequest: "resolve?",
    TransactionStatusRequest: "status?",
    ForgetCommand: "forget",
}


@dataclass
class LastDigit:
    """In place of a `ShardMap`: key "b1" is in shard 1."""

    shards: int

    def shard_of(self, key: bytes) -> Shard:
        """What the key ends with."""
        return int(key[-1:])


@dataclass(slots=True)
class Message:
    """On its way. `answer`: None in a question; a `KvnodeError` in a refusal."""

    number: int
    source: str
    to: str
    kind: str
    asker: Asker
    ask: ShardRequest
    answer: Any = None

    @property
    def request(self) -> Any:
        """What is, or was, asked."""
        return self.ask.request


@dataclass(slots=True)
class PureShard:
    """One shard's log, its store, and while its leader lives the state machine and who waits for locks."""

    number: Shard
    store: MemoryStore = field(default_factory=MemoryStore)
    log: list[Entry] = field(default_factory=list)
    queue: list[tuple[Txn, int, Message]] = field(default_factory=list)
    """PREPAREs that wait for locks, the oldest transaction first."""
    machine: StateMachine = field(init=False)
    twin: StateMachine = field(init=False)
    table: Table = field(init=False)

    def __post_init__(self) -> None:
        """Empty."""
        self.twin = StateMachine(Table(self.number, MemoryStore()))
        self.restart()

    def apply(self, command: Command) -> ApplyResult:
        """One more entry."""
        entry = Entry(len(self.log) + 1, 1, replication_pb2.ENTRY_KIND_COMMAND, command.SerializeToString())
        self.log.append(entry)
        result = self.machine.apply(entry)
        same = self.twin.apply(entry)
        assert comparable(result) == comparable(same), (
            f"entry {entry.index}: {result} after a restart, {same} without"
        )
        assert self.machine.state_hash == self.twin.state_hash, (
            f"entry {entry.index}: another state after a restart"
        )
        return result

    def flush(self) -> None:
        """The table goes to the store."""
        self.machine.before_freeze()
        self.store.commit({self.number: list(self.table.freeze().items())})
        self.table.thaw(flushed=True)

    def restart(self) -> int:
        """The leader dies; what it had flushed is loaded, the rest of the log applied again. Answers how many entries."""
        self.queue.clear()
        self.table = Table(self.number, self.store)
        self.machine = StateMachine(self.table)
        rest = self.log[self.machine.applied :]
        for entry in rest:
            self.machine.apply(entry)
        self.check()
        return len(rest)

    def check(self) -> None:
        """All rows are those of the twin, also the ones that are written when the table is frozen."""
        rows = []
        for machine in (self.machine, self.twin):
            machine.before_freeze()
            rows.append(list(machine.table.scan(b"", None)))
        assert rows[0] == rows[1], f"shard {self.number}: other rows after a restart"


def comparable(result: object) -> object:
    """The same for results that mean the same."""
    if isinstance(result, KvnodeError):
        return type(result), result.message, result.metadata
    if isinstance(result, Locked):
        return sorted(result.holders)
    if isinstance(result, Decision):
        return result._replace(refused=None), comparable(result.refused)
    return result


class PureShards:
    """Shards 0, 1, …, and a network. Subclasses watch `on_…`."""

    def __init__(self, shards: int) -> None:
        self.map: Any = LastDigit(shards)
        self.shards = [PureShard(number) for number in range(shards)]
        self.attempts: dict[str, PureAttempt] = {}
        self.network: list[Message] = []
        self.time_ms = 0
        self._start_above: Hlc = 0
        self._number = 0

    # ---- watched by subclasses --------------------------------------------------------------------------------------

    def on_sent(self, message: Message) -> None:
        """A message left."""

    def on_applied(self, shard: PureShard, command: Command, result: ApplyResult) -> None:
        """A shard applied an entry."""

    def on_waits(self, shard: PureShard, txn: Txn, holders: tuple[Txn, ...]) -> None:
        """A PREPARE waits for locks."""

    def on_moved(self, attempt: PureAttempt) -> None:
        """A coordinator is in another state."""

    def on_outcome(self, attempt: PureAttempt, outcome: Outcome) -> None:
        """The client is answered, or the coordinator may try again."""

    def looks_first(self) -> bool:
        """Whether a leader sees what the entries before do; else they are proposed, and not applied when it looks."""
        return True

    # ---- what happens -----------------------------------------------------------------------------------------------

    def clock(self) -> Hlc:
        """Every node's clock: a millisecond later each time."""
        self.time_ms += 1
        return (WALL_MS + self.time_ms) << 16

    def start_above(self, horizon: Hlc) -> None:
        """A shard has forgotten transactions that started up to here."""
        self._start_above = max(self._start_above, horizon + 1)

    def coordinate(
        self, name: str, request: kv_pb2.TxnRequest, first: PureAttempt | None = None
    ) -> PureAttempt:
        """A coordinator begins; a later attempt is as old as the first."""
        start = max(first.txn.start if first else self.clock(), self._start_above)
        attempt = self.attempts[name] = PureAttempt(self, name, request, start)
        attempt.begin()
        return attempt

    def push(self, shard: Shard, txn: Txn) -> None:
        """Has the transaction end in this shard, where it is under way."""
        PurePush(self, shard, txn)

    def restart(self, shard: Shard) -> int:
        """The shard's leader dies, another leads."""
        return self.shards[shard].restart()

    def apply(self, shard: PureShard, command: Command) -> ApplyResult:
        """Proposes a command; what a transaction's end has set free goes on."""
        command.hlc = self.clock()
        result = shard.apply(command)
        self.on_applied(shard, command, result)
        if isinstance(result, Decision):
            queue = shard.queue
            shard.queue = []
            for _, _, message in queue:
                self._serve(shard, message)
        return result

    # ---- the network ------------------------------------------------------------------------------------------------

    def _send(
        self, source: str, to: str, kind: str, asker: Asker, ask: ShardRequest, answer: Any = None
    ) -> None:
        self._number += 1
        message = Message(self._number, source, to, kind, asker, ask, answer)
        self.network.append(message)
        self.on_sent(message)

    def ask(self, asker: Asker, ask: ShardRequest) -> None:
        """A question leaves."""
        self._send(asker.name, str(ask.shard), KINDS[type(ask.request)], asker, ask)

    def deliver(self, message: Message, keep: bool = False) -> None:
        """It arrives, and with `keep` once more later."""
        if not keep:
            self.drop(message)
        if message.answer is not None:
            message.asker.on_answer(message.ask, message.answer)
        else:
            self._serve(self.shards[int(message.to)], message)

    def drop(self, message: Message) -> None:
        """It is lost."""
        self.network = [other for other in self.network if other is not message]

    # ---- participants -----------------------------------------------------------------------------------------------

    def _serve(self, shard: PureShard, message: Message) -> None:
        request = message.request
        if isinstance(request, ForgetCommand):
            self.apply(shard, Command(forget=request))
            return
        txn = txn_of(request.transaction)
        known = shard.machine.transactions
        result = None
        seen: Any = SimpleNamespace(
            transactions=known if self.looks_first() else TransactionTable(), sequence_suffix=b""
        )
        steps = STEPS[type(request)](request, seen)
        answer: Any
        try:
            while True:
                step = steps.send(result)
                if isinstance(step, Locks):
                    holders = seen.transactions.locks.conflicts(step, txn)
                    if holders and seen.transactions.end_of(txn) is None:
                        self._wait(shard, txn, message, holders)
                        return
                    continue
                if step is not None:
                    result = self.apply(shard, step)
                    if isinstance(result, KvnodeError):
                        raise result
                seen.transactions = known
        except StopIteration as end:
            answer = end.value
        except KvnodeError as error:
            answer = error
        self._send(
            str(shard.number), message.asker.name, message.kind[:-1] + "!", message.asker, message.ask, answer
        )

    def _wait(self, shard: PureShard, txn: Txn, message: Message, holders: tuple[Txn, ...]) -> None:
        insort(shard.queue, (txn, message.number, message), key=lambda one: one[:2])
        self.on_waits(shard, txn, holders)
        for holder in wounded_by(txn, holders):
            self.push(shard.number, holder)
