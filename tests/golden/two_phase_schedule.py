"""Randomized test harness for two-phase commit on pure shards, with a bank workload.

Money moves between accounts while messages are lost, duplicated and reordered, coordinators crash, shards
restart, and transactions are pushed at random.

`python -m tests.golden.two_phase_schedule FIRST LAST` runs the seeds FIRST to LAST - 1 and prints those that
fail. With a single seed, a failure also prints the event history.

The harness checks these invariants (docs/guarantees.md):

- A transaction has the same outcome on every shard.
- Each request executes at most once, and its client receives that result or none.
- An attempt that is reported as aborted or rejected never commits.
- An attempt that is reported as committed commits, with the branch that was reported.
- A transaction that reads all accounts sees the full total.
- A restarted shard has the same state as its twin (see `pure_shards.py`).

At the end, all unresolved transactions are pushed. No locks or waiters may remain, and the total must be
unchanged.
"""

from __future__ import annotations

import random
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode import rules
from kvnode.errors import KvnodeError, SessionExpired
from kvnode.protocol.two_phase_commit.attempt import Aborted, Outcome
from kvnode.protocol.two_phase_commit.messages import txn_of
from kvnode.shard.apply_result import ApplyResult, Decision
from kvnode.shard.transaction_table import Locked
from kvnode.types import Shard, Txn
from tests.golden.pure_shards import Command, Message, PureShard, PureShards, comparable
from tests.golden.two_phase_script import describe
from tests.golden.txn_drivers import PureAttempt
from tests.golden.txn_notation import format_apply_result, format_command, format_outcome, name_of, request
from tests.support.messages import to_generated

DEPOSIT = 100
IDLE_MS = rules.CLIENT_SESSION_IDLE_MS_MAX + 1
STEPS = 300
ROUNDS_MAX = 50


@dataclass(slots=True)
class Client:
    """A client's current request and all attempts to execute it."""

    txn_request: kv_pb2.TxnRequest
    attempts: list[PureAttempt] = field(default_factory=list)
    answered: bool = False
    """True once the client has received a final result."""


class Schedule(PureShards):
    """A set of shards that runs a sequence of random events, fully determined by the seed."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = random.Random(seed)
        super().__init__(rng.choice((2, 2, 3)))
        self.loss = rng.choice((0.0, 0.02, 0.1))
        self.duplication = rng.choice((0.0, 0.1, 0.3))
        self.reordering = rng.choice((0.0, 0.3, 1.0))
        self.stale_view_chance = rng.choice((0.0, 0.3))
        self.crash_chance = rng.choice((0.0, 0.01, 0.04))
        self.ends_kept = rng.choice((1, 4, rules.TRANSACTION_OUTCOMES_PER_SHARD_MAX))
        self.history: list[str] = []
        self.accounts = [f"{name}{shard.number}" for name in "ab" for shard in self.shards]
        self.clients: dict[str, Client] = {}
        self._names = self._sequences = 0
        self._sequenced = dict.fromkeys(range(len(self.shards)), 0)
        # Observations for the invariant checks.
        self.ends: dict[Txn, bool] = {}
        self.branches: dict[Txn, bool] = {}
        self.executed: dict[bytes, Txn] = {}
        """The transaction that executed each request, according to a log or to a response."""
        self.reported_committed: dict[Txn, bool] = {}
        self.reported_aborted: list[PureAttempt] = []
        self.puts: dict[int, tuple[Command, object]] = {}
        self._ends_seen = dict.fromkeys(range(len(self.shards)), 0)

    def sees_earlier_entries(self) -> bool:
        """Choose at random, since entries that change the leader's view are often still in flight."""
        return self.rng.random() >= self.stale_view_chance

    # ---- invariants --------------------------------------------------------------------------------------

    def on_sent(self, message: Message) -> None:
        """Record the message in the history."""
        self._record(describe(message))

    def on_applied(self, shard: PureShard, command: Command, result: ApplyResult) -> None:
        """Check that a transaction has one outcome on all shards and that a request commits only once."""
        self._record(
            f"{shard.number} applies {len(shard.log)}: {format_command(command)} "
            f"-> {format_apply_result(result)}"
        )
        ended = self._ends_seen[shard.number]
        self._ends_seen[shard.number] = shard.machine.transactions.ends
        if not isinstance(result, Decision) or ended == self._ends_seen[shard.number]:
            return
        decided = command.decide if command.HasField("decide") else command.resolve
        txn = txn_of(to_generated(decided.transaction))
        committed = result.outcome.committed
        assert self.ends.setdefault(txn, committed) is committed, f"{name_of(txn)} has two outcomes"
        if committed:
            succeeded = result.outcome.succeeded
            assert self.branches.setdefault(txn, succeeded) is succeeded, f"{name_of(txn)} took both branches"
            self._on_executed(self.attempts[name_of(txn)])

    def _on_executed(self, attempt: PureAttempt) -> None:
        first = self.executed.setdefault(attempt.request.request.SerializeToString(), attempt.txn)
        assert first == attempt.txn, f"{attempt.name} repeats the request that {name_of(first)} executed"

    def on_outcome(self, attempt: PureAttempt, outcome: Outcome) -> None:
        """Check the outcome that a coordinator reports."""
        self._record(f"{attempt.name} answers: {format_outcome(outcome)}")
        if isinstance(outcome, Aborted | SessionExpired):
            self.reported_aborted.append(attempt)
        elif not isinstance(outcome, KvnodeError):
            if outcome.transaction_id == str(attempt.txn):
                self.reported_committed[attempt.txn] = outcome.succeeded
                self._on_executed(attempt)
            first = self.executed.get(attempt.request.request.SerializeToString())
            assert outcome.transaction_id == str(first), f"{attempt.name} reports a result that never ran"
            if not attempt.request.compare:
                found = sum(int(result.get.value) for result in outcome.results if result.get is not None)
                assert found == DEPOSIT * len(self.accounts), f"{attempt.name} read a total of {found}"
        for client in self.clients.values():
            if attempt in client.attempts and not isinstance(outcome, Aborted):
                client.answered = True

    def check_end(self) -> None:
        """Check the final state after healing."""
        for attempt in self.reported_aborted:
            assert not self.ends.get(attempt.txn), f"{attempt.name} committed but was reported as aborted"
        for txn, succeeded in self.reported_committed.items():
            assert self.branches.get(txn) is succeeded, f"{name_of(txn)} did not end as it was reported"
        for shard in self.shards:
            transactions = shard.machine.transactions
            assert not transactions.locks, f"shard {shard.number} has locks left"
            assert not transactions.size_bytes
            assert not len(shard.machine.eventual.blocked), (
                f"shard {shard.number} has blocked eventual writes"
            )
            assert not shard.queue
            shard.check()
        found = {name: self._balance(name) for name in self.accounts}
        assert sum(found.values()) == DEPOSIT * len(found), f"the total has changed: {found}"

    # ---- random events -----------------------------------------------------------------------------------

    def step(self) -> None:
        """Run one random event."""
        actions: tuple[tuple[float, Callable[[], None]], ...] = (
            (0.60, self._deliver),
            (0.14, self._client),
            (0.05, self._put),
            (0.04, self._eventual),
            (0.05, self._push_some),
            (0.04, self._resend),
            (0.03, self._flush_or_restart),
            (0.02, self._time_out),
            (0.03, self._crash),
        )
        pick = self.rng.random()
        for weight, action in actions:
            pick -= weight
            if pick < 0:
                action()
                break

    def _record(self, what: str) -> None:
        self.history.append(f"{self.time_ms} {what}")

    def _balance(self, account: str) -> int:
        version = self.shards[int(account[-1])].machine.rows.version(account.encode())
        assert version is not None
        assert version.value is not None
        return int(version.value)

    def _other_key(self) -> str:
        """Return a random key that is not an account."""
        return f"n{self.rng.randrange(len(self.shards))}"

    def _live(self) -> list[PureAttempt]:
        return [attempt for attempt in self.attempts.values() if attempt.alive and attempt.unanswered]

    def _deliver(self) -> None:
        for _ in range(self.rng.choice((1, 2, 4))):
            if not self.network:
                return
            at = self.rng.randrange(len(self.network)) if self.rng.random() < self.reordering else 0
            message = self.network[at]
            if self.rng.random() < self.loss:
                self._record(f"lost: {describe(message)}")
                self.drop(message)
            else:
                self.deliver(message, keep=self.rng.random() < self.duplication)

    def _client(self) -> None:
        name = self.rng.choice(("x", "y", "z"))
        client = self.clients.get(name)
        if client is None or client.answered or self.rng.random() < 0.05:
            txn_request = request(self._audit() if self.rng.random() < 0.2 else self._transfer())
            txn_request.request.CopyFrom(self._request_id(name))
            client = self.clients[name] = Client(txn_request)
        elif client.attempts[-1] not in self.reported_aborted and self.rng.random() < 0.8:
            return
        self._names += 1
        # Either the same coordinator retries with the first start timestamp, or the client uses another
        # coordinator, possibly while the first is still running.
        first = client.attempts[0] if client.attempts and self.rng.random() < 0.5 else None
        self._record(f"client {name} asks t{self._names}: {client.txn_request.request.sequence}")
        attempt = self.coordinate(f"t{self._names}", client.txn_request, first)
        client.attempts.append(attempt)

    def _transfer(self) -> list[str]:
        source, to = self.rng.sample(self.accounts, 2)
        while source[-1] == to[-1]:
            source, to = self.rng.sample(self.accounts, 2)
        source_balance = self._balance(source)
        target_balance = self._balance(to)
        amount = self.rng.randrange(1, 10)
        words = [
            "if",
            f"{source}={source_balance}",
            f"{to}={target_balance}",
            "then",
            f"{source}={source_balance - amount}",
            f"{to}={target_balance + amount}",
        ]
        if self.rng.random() < 0.3:
            words.append(f"{self._other_key()}=t")
        if self.rng.random() < 0.1:
            words.append("a*")
        return [*words, "else", source, to]

    def _audit(self) -> list[str]:
        """Return a transaction that reads all accounts and writes one other key."""
        return [*self.accounts, f"{self._other_key()}=audited"]

    def _request_id(self, client: str) -> kv_pb2.RequestId:
        self._sequences += 1
        acknowledged = self._sequences - 1 if self.rng.random() < 0.2 else 0
        return kv_pb2.RequestId(
            session=client.encode(), sequence=self._sequences, acknowledged=acknowledged, started=self.clock()
        )

    def _put(self) -> None:
        """Apply a new strong put or retry an earlier one, and check that a retry gets the same result."""
        if self.puts and self.rng.random() < 0.4:
            number = self.rng.choice(list(self.puts))
        else:
            put = replication_pb2.PutCommand(key=self._other_key().encode(), value=b"p")
            if self.rng.random() < 0.5:
                put.if_revision = self.rng.randrange(20)
            command = Command(put=put, request=self._request_id("p"))
            number = command.request.sequence
            self.puts[number] = command, None
        command, known = self.puts[number]
        result = self.apply(self.shards[int(command.put.key[-1:])], command)
        if isinstance(result, Locked | SessionExpired):
            return
        assert known in (None, comparable(result)), f"put {number} returned {result}, but earlier {known}"
        self.puts[number] = command, comparable(result)

    def _eventual(self) -> None:
        key = self._other_key().encode()
        shard = self.shards[int(key[-1:])]
        sequence = self._sequenced[shard.number] = self._sequenced[shard.number] + 1
        base = self.rng.randrange(len(shard.log) + 1)
        write = replication_pb2.EventualWrite(
            node="n", incarnation=1, sequence=sequence, base=base, key=key, value=b"e"
        )
        write.hlc = self.clock()
        self.apply(shard, Command(sequence=replication_pb2.SequenceCommand(writes=[write])))

    def _unresolved(self) -> list[tuple[Shard, Txn]]:
        return [
            (shard.number, txn)
            for shard in self.shards
            for txn in (*shard.machine.transactions.prepared, *shard.machine.transactions.unresolved_commits)
        ]

    def _push_some(self) -> None:
        unresolved = self._unresolved()
        if unresolved:
            shard, txn = self.rng.choice(unresolved)
            self._record(f"push {shard} {name_of(txn)}")
            self.push(shard, txn)

    def _resend(self) -> None:
        if live := self._live():
            self.rng.choice(live).resend()

    def _flush_or_restart(self) -> None:
        shard = self.rng.randrange(len(self.shards))
        if self.rng.random() < 0.5:
            self._record(f"flush {shard}")
            self.shards[shard].flush()
        else:
            self._record(f"restart {shard}")
            self.restart(shard)

    def _time_out(self) -> None:
        if live := self._live():
            attempt = self.rng.choice(live)
            self._record(f"timeout {attempt.name}")
            attempt.on_timeout()

    def _crash(self) -> None:
        if (live := self._live()) and self.rng.random() < self.crash_chance * 25:
            attempt = self.rng.choice(live)
            self._record(f"crash {attempt.name}")
            attempt.alive = False
        elif self.rng.random() < 0.02:
            self._record("half an hour passes")
            self.time_ms += IDLE_MS

    def heal(self) -> None:
        """Deliver all messages and push transactions until all of them are resolved."""
        for _ in range(ROUNDS_MAX):
            while self.network:
                self.deliver(self.network[0])
            unresolved = self._unresolved()
            if not unresolved:
                return
            for shard, txn in unresolved:
                self.push(shard, txn)
        raise AssertionError(f"transactions are still unresolved: {self._unresolved()}")

    def run(self, steps: int = STEPS) -> None:
        """Create the accounts, run `steps` random events, heal, and check the final state."""
        with patch.object(rules, "TRANSACTION_OUTCOMES_PER_SHARD_MAX", self.ends_kept):
            for account in self.accounts:
                put = replication_pb2.PutCommand(key=account.encode(), value=b"%d" % DEPOSIT)
                self.apply(self.shards[int(account[-1])], Command(put=put))
            for _ in range(steps):
                self.step()
            self._record("---- heal")
            self.heal()
            self.check_end()


def main() -> None:
    """Run the seeds given on the command line and print the failures."""
    first = int(sys.argv[1])
    last = int(sys.argv[2]) if len(sys.argv) > 2 else int(sys.argv[1]) + 1
    failed = 0
    totals: dict[str, Any] = {"committed": 0, "aborted": 0, "requests executed": 0}
    for seed in range(first, last):
        schedule = Schedule(seed)
        try:
            schedule.run()
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt):
                raise
            failed += 1
            print(f"seed {seed}: {type(error).__name__}: {error}"[:400], flush=True)
            if last == first + 1:
                print("\n".join(schedule.history))
                traceback.print_exc()
        totals["committed"] += sum(schedule.ends.values())
        totals["aborted"] += len(schedule.ends) - sum(schedule.ends.values())
        totals["requests executed"] += len(schedule.executed)
    print(f"{last - first} schedules, {failed} failed; {totals}")


if __name__ == "__main__":
    main()
