"""The replicated state of two-phase commit in one shard: prepared transactions, their locks, and outcomes.

Only log entries change this state, and it reads no clock. The allowed transitions are in the tables of
`protocol/two_phase_commit/participant.py`.

Invariant 10:

- The first decision in the anchor's log wins.
- A lock is held exactly from the entry that votes to the entry that resolves the transaction.
- A late request for a resolved transaction finds its outcome, or is at or below the horizon and is rejected.
- A decision to commit is kept until every participant has applied it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from kvapi.v1 import replication_pb2
from kvnode import limits
from kvnode.protocol.two_phase_commit.locks import Locks, LockTable
from kvnode.protocol.two_phase_commit.messages import id_of, txn_of
from kvnode.protocol.two_phase_commit.participant import ANCHOR, PARTICIPANT, Event, State, next_state
from kvnode.shard.evaluate import Results, locks_of
from kvnode.types import Hlc, Index, Shard, Txn


@dataclass(slots=True)
class Prepared:
    """A transaction for which this shard has voted yes and awaits the decision."""

    command: replication_pb2.PrepareCommand
    index: Index
    """The log index of the vote, which becomes the revision of the transaction's writes."""
    matched: bool
    """True if this shard's comparisons hold."""
    size_bytes: int


@dataclass(frozen=True, slots=True)
class TxnOutcome:
    """The outcome of a transaction."""

    committed: bool
    succeeded: bool = False
    """True if the `then` branch was taken."""
    committed_at: Hlc = 0
    unresolved: tuple[Shard, ...] = ()
    """On the anchor, the participants that may not have applied the outcome yet."""
    number: int = 0
    """The position of this outcome among all outcomes recorded in the shard."""


class Vote(NamedTuple):
    """A yes vote. The shard holds the transaction's locks and has staged its writes."""

    index: Index  # type: ignore[assignment]
    matched: bool
    then: Results
    """The results of the `then` branch if it is taken. Empty if this shard's comparisons rule it out."""
    otherwise: Results


class Locked(NamedTuple):
    """The result of a command that had no effect because other transactions hold conflicting locks."""

    holders: tuple[Txn, ...]


class AlreadyResolved(NamedTuple):
    """The result of a prepare that had no effect because the transaction is resolved or below the horizon."""

    outcome: TxnOutcome
    horizon: Hlc


class TransactionTable:
    """The prepared and recently resolved transactions of one shard."""

    def __init__(self, releases: int = 0) -> None:
        self.prepared: dict[Txn, Prepared] = {}
        self.unresolved_commits: dict[Txn, TxnOutcome] = {}
        """On the anchor, the committed transactions that some participant may not have applied yet."""
        self.ended: OrderedDict[Txn, TxnOutcome] = OrderedDict()
        """The remembered outcomes, oldest first."""
        self.horizon: Hlc = 0
        """The highest start timestamp of any transaction whose outcome has been evicted."""
        self.ends = 0
        """The number of outcomes recorded so far, which is also the `number` of the latest one."""
        self.releases = releases
        """Counts the transactions resolved since the process started.

        Lock waiters check again when it changes.
        """
        self.locks = LockTable()
        self.size_bytes = 0
        self._changed_prepared: dict[Txn, None] = {}
        self._changed_ends: dict[int, Txn | None] = {}

    # ---- lookup --------------------------------------------------------------------------------------------

    def outcome_of(self, txn: Txn) -> TxnOutcome | None:
        """Return the outcome, or None if the transaction is unresolved here.

        A forgotten one counts as aborted.
        """
        return (
            self.ended.get(txn)
            or self.unresolved_commits.get(txn)
            or (TxnOutcome(committed=False) if self.is_forgotten(txn) else None)
        )

    def is_forgotten(self, txn: Txn) -> bool:
        """Return True if the transaction is too old for the shard to know its outcome.

        It can no longer prepare.
        """
        known = txn in self.prepared or txn in self.ended or txn in self.unresolved_commits
        return txn.start <= self.horizon and not known

    def state_of(self, txn: Txn) -> State:
        """Return the transaction's state in this shard."""
        if txn in self.prepared:
            return State.PREPARED
        outcome = self.outcome_of(txn)
        if outcome is None:
            return State.INIT
        return State.COMMITTED if outcome.committed else State.ABORTED

    @property
    def is_full(self) -> bool:
        """True if no further transaction can be prepared."""
        return (
            len(self.prepared) >= limits.TRANSACTIONS_PREPARED_PER_SHARD_MAX
            or self.size_bytes >= limits.TRANSACTIONS_PREPARED_SIZE_BYTES_MAX
            or self.locks.ranges >= limits.TRANSACTION_RANGES_PER_SHARD_MAX
        )

    # ---- transitions ---------------------------------------------------------------------------------------

    def on_prepare(
        self, command: replication_pb2.PrepareCommand, index: Index, matched: bool, locks: Locks
    ) -> None:
        """Record a yes vote and take its locks, which must be free."""
        txn = txn_of(command.transaction)
        next_state(PARTICIPANT, self.state_of(txn), Event.PREPARE, f"transaction {txn}")
        self._hold(txn, Prepared(command, index, matched, command.ByteSize()), locks)
        self._changed_prepared[txn] = None

    def _hold(self, txn: Txn, prepared: Prepared, locks: Locks) -> None:
        self.prepared[txn] = prepared
        self.size_bytes += prepared.size_bytes
        self.locks.take(txn, locks)

    def on_decide(
        self, command: replication_pb2.DecideCommand, now: Hlc
    ) -> tuple[TxnOutcome, Prepared | None]:
        """Record the anchor's decision unless there already is one.

        Returns:
            The recorded outcome, and the prepared transaction if this call resolved it.
        """
        txn = txn_of(command.transaction)
        event = Event.COMMIT if command.commit else Event.ABORT
        before = self.state_of(txn)
        after = next_state(ANCHOR, before, event, f"transaction {txn} at its anchor")
        known = self.outcome_of(txn)
        if after is before and known is not None:
            return known, None
        prepared = self._release(txn)
        outcome = TxnOutcome(committed=False)
        if after is State.COMMITTED:
            assert prepared is not None
            others = tuple(
                shard for shard in prepared.command.participants if shard != prepared.command.anchor
            )
            outcome = TxnOutcome(True, command.succeeded, now, others)
        return self._remember(txn, outcome), prepared

    def on_resolve(self, command: replication_pb2.ResolveCommand) -> tuple[TxnOutcome, Prepared | None]:
        """Record the anchor's decision in a participant. Return the same pair as `on_decide`."""
        txn = txn_of(command.transaction)
        decided = TxnOutcome(command.commit, command.succeeded, command.committed_at)
        if self.is_forgotten(txn):
            return decided, None
        outcome = self.outcome_of(txn)
        if outcome is not None:
            # If the outcomes ever differ, `transaction_requests.resolve` detects it on the leader. Failing
            # here would halt every replica, now and at every restart.
            return outcome, None
        event = Event.COMMIT if command.commit else Event.ABORT
        next_state(PARTICIPANT, self.state_of(txn), event, f"transaction {txn}")
        prepared = self._release(txn)
        return self._remember(txn, decided), prepared

    def on_forget(self, txns: Iterable[Txn]) -> None:
        """Allow these outcomes to be evicted, because every participant has applied them."""
        for txn in txns:
            outcome = self.unresolved_commits.pop(txn, None)
            if outcome is not None:
                self._drop_row(outcome.number, txn)
                self._remember(txn, replace(outcome, unresolved=()))

    def _release(self, txn: Txn) -> Prepared | None:
        self.releases += 1
        prepared = self.prepared.pop(txn, None)
        if prepared is not None:
            self.size_bytes -= prepared.size_bytes
            self.locks.release(txn)
            self._changed_prepared[txn] = None
        return prepared

    def _remember(self, txn: Txn, outcome: TxnOutcome) -> TxnOutcome:
        self.ends += 1
        outcome = replace(outcome, number=self.ends)
        self._changed_ends[outcome.number] = txn
        if outcome.unresolved:
            self.unresolved_commits[txn] = outcome
            return outcome
        self.ended[txn] = outcome
        if len(self.ended) > limits.TRANSACTION_OUTCOMES_PER_SHARD_MAX:
            forgotten, old = self.ended.popitem(last=False)
            self.horizon = max(self.horizon, forgotten.start)
            self._drop_row(old.number, forgotten)
        return outcome

    def _drop_row(self, number: int, txn: Txn) -> None:
        if self._changed_ends.get(number) == txn:
            del self._changed_ends[number]  # The row was never stored.
        else:
            self._changed_ends[number] = None

    # ---- rows ----------------------------------------------------------------------------------------------

    def prepared_rows_due(self) -> Iterator[tuple[Txn, bytes | None]]:
        """Yield the row of each vote that changed since the last call. The row of a resolved one is None."""
        changed = self._changed_prepared
        self._changed_prepared = {}
        for txn in changed:
            vote = self.prepared.get(txn)
            if vote is None:
                yield txn, None
            else:
                row = replication_pb2.PreparedTransaction(
                    command=vote.command, index=vote.index, matched=vote.matched
                )
                yield txn, row.SerializeToString()

    def ended_rows_due(self) -> Iterator[tuple[int, bytes | None]]:
        """Yield the number and row of each outcome that changed since the last call. None deletes the row."""
        changed = self._changed_ends
        self._changed_ends = {}
        for number, txn in changed.items():
            outcome = None if txn is None else self.ended.get(txn) or self.unresolved_commits.get(txn)
            if txn is None or outcome is None or outcome.number != number:
                yield number, None
                continue
            row = replication_pb2.EndedTransaction(
                transaction=id_of(txn),
                committed=outcome.committed,
                succeeded=outcome.succeeded,
                committed_at=outcome.committed_at,
                unresolved=outcome.unresolved,
                number=number,
            )
            yield number, row.SerializeToString()

    def restore(self, prepared: Iterable[bytes], ended: Iterable[bytes], horizon: Hlc, ends: int) -> None:
        """Load the table from its stored rows. `ended` must be in the order of the outcomes' numbers."""
        self.horizon = horizon
        self.ends = ends
        for row in prepared:
            vote = replication_pb2.PreparedTransaction.FromString(row)
            held = Prepared(vote.command, vote.index, vote.matched, vote.command.ByteSize())
            self._hold(txn_of(vote.command.transaction), held, locks_of(vote.command.part))
        for row in ended:
            old = replication_pb2.EndedTransaction.FromString(row)
            outcome = TxnOutcome(
                old.committed, old.succeeded, old.committed_at, tuple(old.unresolved), old.number
            )
            (self.unresolved_commits if outcome.unresolved else self.ended)[txn_of(old.transaction)] = outcome
