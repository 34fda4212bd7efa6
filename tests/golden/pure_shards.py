"""Single-replica shards without a runtime, on a network that the test controls, for two-phase commit tests.

This module drives `shard/transaction_requests` synchronously, in place of `transactions/participants` and
`concurrency/lock_wait_queue`. The coordinators and pushers are in `txn_drivers.py`. Every entry commits
immediately, because replication has its own scripts.

Each shard has a twin that applies the same entries and never restarts. The two must always agree.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.codec.messages import (
    DecideRequest,
    ForgetCommand,
    PrepareRequest,
    ResolveRequest,
    TransactionStatusRequest,
)
from kvnode.errors import KvnodeError
from kvnode.protocol.two_phase_commit.attempt import Outcome
from kvnode.protocol.two_phase_commit.locks import Locks, wounded_by
from kvnode.protocol.two_phase_commit.messages import ShardRequest, txn_of
from kvnode.shard.apply_result import ApplyResult, Decision
from kvnode.shard.evaluate import locks_of
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_requests import steps_of
from kvnode.shard.transaction_table import Locked, TransactionTable
from kvnode.storage.memtable import Table
from kvnode.types import Entry, Hlc, Shard, Txn
from tests.golden.txn_drivers import PureAttempt, PurePush, Requester
from tests.support.memory_store import MemoryStore
from tests.support.messages import to_library

WALL_MS = 1_000_000
Command = replication_pb2.Command
KINDS = {
    PrepareRequest: "prepare?",
    DecideRequest: "decide?",
    ResolveRequest: "resolve?",
    TransactionStatusRequest: "status?",
    ForgetCommand: "forget",
}


@dataclass(slots=True)
class Message:
    """A message in flight. `answer` is None in a request and a `KvnodeError` in a rejection."""

    number: int
    source: str
    to: str
    kind: str
    requester: Requester
    ask: ShardRequest
    answer: Any = None

    @property
    def request(self) -> Any:
        """The request that this message carries or responds to."""
        return self.ask.request


@dataclass(slots=True)
class PureShard:
    """One shard's durable log and store, and its leader's volatile state machine and lock wait queue."""

    number: Shard
    store: MemoryStore = field(default_factory=MemoryStore)
    log: list[Entry] = field(default_factory=list)
    queue: list[tuple[Txn, int, Message]] = field(default_factory=list)
    """PREPARE requests that wait for locks, oldest transaction first."""
    machine: StateMachine = field(init=False)
    twin: StateMachine = field(init=False)
    table: Table = field(init=False)

    def __post_init__(self) -> None:
        self.twin = StateMachine(Table(self.number, MemoryStore()))
        self.restart()

    def apply(self, command: Command) -> ApplyResult:
        """Append and apply one entry, and check that the twin agrees."""
        entry = Entry(len(self.log) + 1, 1, replication_pb2.ENTRY_KIND_COMMAND, command.SerializeToString())
        self.log.append(entry)
        result = self.machine.apply(entry)
        same = self.twin.apply(entry)
        assert comparable(result) == comparable(same), (
            f"entry {entry.index}: {result} after a restart, {same} without"
        )
        assert self.machine.state_hash == self.twin.state_hash, (
            f"entry {entry.index}: the state hash differs after a restart"
        )
        return result

    def flush(self) -> None:
        """Flush the memtable to the store."""
        self.machine.before_freeze()
        self.store.commit({self.number: list(self.table.freeze().items())})
        self.table.thaw(flushed=True)

    def restart(self) -> int:
        """Reload the flushed state and replay the rest of the log. Return the number of entries replayed."""
        self.queue.clear()
        self.table = Table(self.number, self.store)
        self.machine = StateMachine(self.table)
        rest = self.log[self.machine.applied :]
        for entry in rest:
            self.machine.apply(entry)
        self.check()
        return len(rest)

    def check(self) -> None:
        """Check that all rows equal the twin's, including those written only when the memtable is frozen."""
        rows = []
        for machine in (self.machine, self.twin):
            machine.before_freeze()
            rows.append(list(machine.table.scan(b"", None)))
        assert rows[0] == rows[1], f"shard {self.number}: the rows differ after a restart"


def comparable(result: object) -> object:
    """Normalize a result so that equivalent results compare equal."""
    if isinstance(result, KvnodeError):
        return type(result), result.message, result.metadata
    if isinstance(result, Locked):
        return sorted(result.holders)
    return result


class PureShards:
    """A set of shards, numbered from 0, and their network. Subclasses override the `on_*` hooks."""

    def __init__(self, shards: int) -> None:
        self.shards = [PureShard(number) for number in range(shards)]
        self.attempts: dict[str, PureAttempt] = {}
        self.network: list[Message] = []
        self.time_ms = 0
        self._start_above: Hlc = 0
        self._number = 0

    # ---- hooks for subclasses ----------------------------------------------------------------------------

    def on_sent(self, message: Message) -> None:
        """Observe a message that was sent."""

    def on_applied(self, shard: PureShard, command: Command, result: ApplyResult) -> None:
        """Observe an entry that a shard applied."""

    def on_waits(self, shard: PureShard, txn: Txn, holders: tuple[Txn, ...]) -> None:
        """Observe a PREPARE that starts to wait for locks."""

    def on_state_change(self, attempt: PureAttempt) -> None:
        """Observe a coordinator's state change."""

    def on_outcome(self, attempt: PureAttempt, outcome: Outcome) -> None:
        """Observe an attempt's outcome, which is a reply to the client or a retryable abort."""

    def sees_earlier_entries(self) -> bool:
        """Return True if a leader sees the effects of earlier entries when it evaluates a request.

        False models earlier entries that are proposed but not yet applied.
        """
        return True

    # ---- actions -----------------------------------------------------------------------------------------

    def clock(self) -> Hlc:
        """Read the clock that all nodes share. Each reading advances it by one millisecond."""
        self.time_ms += 1
        return (WALL_MS + self.time_ms) << 16

    def start_above(self, horizon: Hlc) -> None:
        """Make new attempts start above a shard's horizon of evicted transactions."""
        self._start_above = max(self._start_above, horizon + 1)

    def coordinate(
        self, name: str, request: kv_pb2.TxnRequest, first: PureAttempt | None = None
    ) -> PureAttempt:
        """Start an attempt. A retry keeps the start timestamp of `first` unless that is below a horizon."""
        start = max(first.txn.start if first else self.clock(), self._start_above)
        attempt = self.attempts[name] = PureAttempt(self, name, request, start)
        attempt.begin()
        return attempt

    def push(self, shard: Shard, txn: Txn) -> None:
        """Push a transaction that is unresolved on this shard."""
        PurePush(self, shard, txn)

    def restart(self, shard: Shard) -> int:
        """Replace the shard's leader, and return the number of entries replayed."""
        return self.shards[shard].restart()

    def apply(self, shard: PureShard, command: Command) -> ApplyResult:
        """Apply a command. If it resolves a transaction, retry the requests that wait for locks."""
        command.hlc = self.clock()
        result = shard.apply(command)
        self.on_applied(shard, command, result)
        if isinstance(result, Decision):
            queue = shard.queue
            shard.queue = []
            for _, _, message in queue:
                self._serve(shard, message)
        return result

    # ---- network -----------------------------------------------------------------------------------------

    def _send(
        self, source: str, to: str, kind: str, requester: Requester, ask: ShardRequest, answer: Any = None
    ) -> None:
        self._number += 1
        message = Message(self._number, source, to, kind, requester, ask, answer)
        self.network.append(message)
        self.on_sent(message)

    def ask(self, requester: Requester, ask: ShardRequest) -> None:
        """Send a request to a shard."""
        self._send(requester.name, str(ask.shard), KINDS[type(ask.request)], requester, ask)

    def deliver(self, message: Message, keep: bool = False) -> None:
        """Deliver a message. With `keep`, it also stays in the network as a duplicate."""
        if not keep:
            self.drop(message)
        if message.answer is not None:
            message.requester.on_answer(message.ask, message.answer)
        else:
            self._serve(self.shards[int(message.to)], message)

    def drop(self, message: Message) -> None:
        """Remove a message from the network."""
        self.network = [other for other in self.network if other is not message]

    # ---- participants ------------------------------------------------------------------------------------

    def _serve(self, shard: PureShard, message: Message) -> None:
        request = message.request
        if isinstance(request, ForgetCommand):
            self.apply(shard, Command(forget=to_library(request)))
            return
        txn = txn_of(request.transaction)
        known = shard.machine.transactions
        result = None
        seen: Any = shard.machine  # The compiled handlers accept only a real state machine.
        if not self.sees_earlier_entries():
            seen = SimpleNamespace(
                transactions=TransactionTable(),
                locks_for=locks_of,
                rows=shard.machine.rows,
                clients=shard.machine.clients,
            )
        steps = steps_of(request, seen)
        answer: Any
        try:
            while True:
                step = steps.send(result)
                if isinstance(step, Locks):
                    holders = seen.transactions.locks.conflicts(step, txn)
                    if holders and seen.transactions.outcome_of(txn) is None:
                        self._wait(shard, txn, message, holders)
                        return
                    continue
                if step is not None:
                    result = self.apply(shard, to_library(step))
                    if isinstance(result, KvnodeError):
                        raise result
                seen.transactions = known
        except StopIteration as end:
            answer = end.value
        except KvnodeError as error:
            answer = error
        self._send(
            str(shard.number),
            message.requester.name,
            message.kind[:-1] + "!",
            message.requester,
            message.ask,
            answer,
        )

    def _wait(self, shard: PureShard, txn: Txn, message: Message, holders: tuple[Txn, ...]) -> None:
        insort(shard.queue, (txn, message.number, message), key=lambda waiter: waiter[:2])
        self.on_waits(shard, txn, holders)
        for holder in wounded_by(txn, holders):
            self.push(shard.number, holder)
