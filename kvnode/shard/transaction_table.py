"""The replicated state of two-phase commit in one shard: prepared transactions, their locks, and outcomes.

Only log entries change this state, and it reads no clock. The allowed transitions are in the tables of
`protocol/two_phase_commit/participant.py`.

Invariant 10:

- The first decision in the anchor's log wins.
- A shard that has refused its vote to a push never votes for that transaction.
- At most one prepared transaction has a given request id, because each could commit without a further check.
- A lock is held exactly from the entry that votes to the entry that resolves the transaction.
- A late request for a resolved transaction finds its outcome, or is at or below the horizon and is rejected.
- A decision to commit is kept until every participant has applied it.
- A participant keeps an early commit until the anchor has decided, so that no push mistakes it for a refusal.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvnode import rules
from kvnode.codec.messages import (
    DecideCommand,
    EarlyCommit,
    EndedTransaction,
    PrepareCommand,
    PreparedTransaction,
    RequestId,
    ResolveCommand,
    TransactionPart,
)
from kvnode.protocol.two_phase_commit.locks import Interval, Locks, LockTable, deletion_of
from kvnode.protocol.two_phase_commit.messages import id_of, txn_of
from kvnode.protocol.two_phase_commit.participant import ANCHOR, PARTICIPANT, Event, State, next_state
from kvnode.shard.evaluate import Results, Versions, locks_of
from kvnode.types import Hlc, Index, Shard, Txn, Value


class Prepared(Value):
    """A transaction for which this shard has voted yes and awaits the decision."""

    __slots__ = ("command", "index", "matched", "part", "size_bytes", "versions")

    def __init__(self, command: PrepareCommand, index: Index, matched: bool) -> None:
        self.command = command
        self.part = command.part or TransactionPart()
        self.index = index
        """The log index of the vote, which becomes the revision of the transaction's writes."""
        self.matched = matched
        """True if this shard's comparisons hold."""
        self.size_bytes = len(command.encode())
        self.versions: Versions = {}
        """Versions that the vote has read, which save lookups at the commit. They are not stored."""

    def _fields(self) -> tuple[object, ...]:
        return self.command, self.index, self.matched


class TxnOutcome(Value):
    """The outcome of a transaction."""

    __slots__ = ("committed", "committed_at", "early", "number", "succeeded", "unresolved")

    def __init__(
        self,
        committed: bool,
        succeeded: bool = False,
        committed_at: Hlc = 0,
        unresolved: tuple[Shard, ...] = (),
        number: int = 0,
        early: EarlyCommit | None = None,
    ) -> None:
        self.committed = committed
        self.succeeded = succeeded
        """True if the `then` branch was taken."""
        self.committed_at = committed_at
        self.unresolved = unresolved
        """On the anchor, the participants that may not have applied the outcome yet."""
        self.number = number
        """The position of this outcome among all outcomes recorded in the shard."""
        self.early = early
        """On a participant, this is set while the anchor may not have logged the commit."""

    def _fields(self) -> tuple[object, ...]:
        return self.committed, self.succeeded, self.committed_at, self.unresolved, self.number, self.early


class Vote(Value):
    """A yes vote. The shard holds the transaction's locks and has staged its writes."""

    __slots__ = ("index", "matched", "otherwise", "then")

    def __init__(self, index: Index, matched: bool, then: Results, otherwise: Results) -> None:
        self.index = index
        self.matched = matched
        self.then = then
        """The results of the `then` branch if it is taken. Empty if this shard's comparisons rule it out."""
        self.otherwise = otherwise

    def _fields(self) -> tuple[object, ...]:
        return self.index, self.matched, self.then, self.otherwise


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
        """The unresolved votes, oldest first."""
        self.unresolved_commits: dict[Txn, TxnOutcome] = {}
        """On the anchor, the committed transactions that some participant may not have applied yet."""
        self.early_commits: dict[Txn, TxnOutcome] = {}
        """On a participant, the committed transactions that the anchor may not have decided yet."""
        self._early_by_anchor: dict[Shard, dict[Txn, Index]] = {}
        """The index of the anchor's vote for each of them."""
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
        self._requests: dict[tuple[int, bytes, int], Txn] = {}
        self._changed_prepared: dict[Txn, None] = {}
        self._changed_ends: dict[int, Txn | None] = {}

    # ---- lookup --------------------------------------------------------------------------------------------

    def outcome_of(self, txn: Txn) -> TxnOutcome | None:
        """Return the outcome, or None if the transaction is unresolved here.

        A forgotten one counts as aborted.
        """
        return self.recorded(txn) or (TxnOutcome(committed=False) if self.is_forgotten(txn) else None)

    def recorded(self, txn: Txn) -> TxnOutcome | None:
        """Return the outcome if the shard still has its record."""
        return self.ended.get(txn) or self.unresolved_commits.get(txn) or self.early_commits.get(txn)

    def is_forgotten(self, txn: Txn) -> bool:
        """Return True if the transaction is too old for the shard to know its outcome.

        It can no longer prepare.
        """
        if txn.start > self.horizon:
            return False
        return txn not in self.prepared and self.recorded(txn) is None

    def state_of(self, txn: Txn) -> State:
        """Return the transaction's state in this shard."""
        if txn in self.prepared:
            return State.PREPARED
        outcome = self.outcome_of(txn)
        if outcome is None:
            return State.INIT
        return State.COMMITTED if outcome.committed else State.ABORTED

    def prepared_for(self, request: RequestId) -> Txn | None:
        """Return the prepared transaction that has the client's request id, if there is one."""
        return self._requests.get((request.owner, request.session, request.sequence))

    def attaching_to(self, lease: int) -> list[Txn]:
        """Return the prepared transactions that may put a key with this lease."""
        return [
            txn
            for txn, prepared in self.prepared.items()
            if any(
                operation.put is not None and operation.put.lease == lease
                for operation in prepared.part.then + prepared.part.otherwise
            )
        ]

    def decided_up_to(self, applied: Index) -> Index:
        """Return the index up to which all votes are resolved, given that of the last applied entry."""
        for oldest in self.prepared.values():
            return oldest.index - 1
        return applied

    def first_vote_within(self, interval: Interval) -> Index:
        """Return the index of the oldest unresolved vote that may write a key in the interval, or 0."""
        writers = self.locks.writers_within(interval)
        return min([self.prepared[txn].index for txn in writers if txn in self.prepared], default=0)

    def blocking(self, wanted: Locks) -> Locked | None:
        """Return the holders of the locks that conflict with `wanted`, or None if there are none."""
        holders = self.locks.conflicts(wanted)
        return Locked(holders) if holders else None

    def locked_since(self, holder: Txn) -> Index:
        """Return the index of a lock holder's vote. For a deletion it is 0, so that all readers wait."""
        prepared = self.prepared.get(holder)
        return 0 if prepared is None else prepared.index

    @property
    def is_full(self) -> bool:
        """True if no further transaction can be prepared."""
        return not self.has_prepare_capacity(0, 0, 0)

    def has_prepare_capacity(self, count: int, size_bytes: int, ranges: int) -> bool:
        """Return True if a transaction could be prepared after `count` others with these totals."""
        return (
            len(self.prepared) + count < rules.TRANSACTIONS_PREPARED_PER_SHARD_MAX
            and self.size_bytes + size_bytes < rules.TRANSACTIONS_PREPARED_SIZE_BYTES_MAX
            and self.locks.ranges + ranges < rules.TRANSACTION_RANGES_PER_SHARD_MAX
        )

    # ---- transitions ---------------------------------------------------------------------------------------

    def on_prepare(self, txn: Txn, prepared: Prepared, locks: Locks) -> None:
        """Record a yes vote and take its locks, which must be free."""
        next_state(PARTICIPANT, self.state_of(txn), Event.PREPARE, txn)
        self._hold(txn, prepared, locks)
        self._changed_prepared[txn] = None

    def _hold(self, txn: Txn, prepared: Prepared, locks: Locks) -> None:
        self.prepared[txn] = prepared
        self.size_bytes += prepared.size_bytes
        self.locks.take(txn, locks)
        request = prepared.command.request
        if request is not None:
            self._requests[request.owner, request.session, request.sequence] = txn

    def lock_keyspace(self, prefix: bytes) -> None:
        """Lock a keyspace for a deletion in steps. No transaction may hold the lock on its revision."""
        self.locks.add_keyspace(deletion_of(prefix), prefix)

    def unlock_keyspace(self, prefix: bytes) -> None:
        """Release the lock of `lock_keyspace`."""
        self.releases += 1
        self.locks.release(deletion_of(prefix))

    def on_decide(self, txn: Txn, command: DecideCommand, now: Hlc) -> tuple[TxnOutcome, Prepared | None]:
        """Record the anchor's decision unless there already is one.

        Returns:
            The recorded outcome, and the prepared transaction if this call resolved it.
        """
        event = Event.COMMIT if command.commit else Event.ABORT
        before = self.state_of(txn)
        after = next_state(ANCHOR, before, event, txn)
        if after is before and (known := self.outcome_of(txn)) is not None:
            return known, None
        prepared = self._release(txn)
        if after is not State.COMMITTED:
            return self._remember(txn, TxnOutcome(committed=False)), prepared
        assert prepared is not None
        others = [shard for shard in prepared.command.participants if shard != prepared.command.anchor]
        outcome = TxnOutcome(True, command.succeeded, command.committed_at or now, tuple(others))
        return self._remember(txn, outcome), prepared

    def on_resolve(self, txn: Txn, command: ResolveCommand) -> tuple[TxnOutcome, Prepared | None]:
        """Record the outcome in a participant. Return the same pair as `on_decide`."""
        if command.early is not None:
            self._on_anchor_decided(command.early.anchor, command.early.decided_up_to)
        decided = TxnOutcome(command.commit, command.succeeded, command.committed_at, early=command.early)
        if self.is_forgotten(txn):
            return decided, None
        outcome = self.outcome_of(txn)
        if outcome is not None:
            # If the outcomes ever differ, `transaction_requests.resolve` detects it on the leader. Failing
            # here would halt every replica, now and at every restart.
            return outcome, None
        event = Event.COMMIT if command.commit else Event.ABORT
        next_state(PARTICIPANT, self.state_of(txn), event, txn)
        prepared = self._release(txn)
        return self._remember(txn, decided), prepared

    def on_forget(self, txns: list[Txn]) -> None:
        """Allow these outcomes to be evicted, because every participant has applied them."""
        for txn in txns:
            outcome = self.unresolved_commits.pop(txn, None)
            if outcome is not None:
                self._allow_eviction(txn, outcome)

    def _on_anchor_decided(self, anchor: Shard, up_to: Index) -> None:
        votes = self._early_by_anchor.get(anchor)
        if votes is not None:
            for txn in [txn for txn, index in votes.items() if index <= up_to]:
                del votes[txn]
                self._allow_eviction(txn, self.early_commits.pop(txn))

    def _allow_eviction(self, txn: Txn, outcome: TxnOutcome) -> None:
        self._drop_row(outcome.number, txn)
        self._remember(txn, TxnOutcome(outcome.committed, outcome.succeeded, outcome.committed_at))

    def _release(self, txn: Txn) -> Prepared | None:
        self.releases += 1
        prepared = self.prepared.pop(txn, None)
        if prepared is not None:
            self.size_bytes -= prepared.size_bytes
            self.locks.release(txn)
            request = prepared.command.request
            if request is not None:
                del self._requests[request.owner, request.session, request.sequence]
            if txn in self._changed_prepared:
                del self._changed_prepared[txn]  # The row was never stored.
            else:
                self._changed_prepared[txn] = None
        return prepared

    def _remember(self, txn: Txn, outcome: TxnOutcome) -> TxnOutcome:
        self.ends += 1
        outcome.number = self.ends
        self._changed_ends[outcome.number] = txn
        self._insert(txn, outcome)
        if len(self.ended) > rules.TRANSACTION_OUTCOMES_PER_SHARD_MAX:
            self._evict()
        return outcome

    @property
    def outcomes_bytes(self) -> int:
        """The approximate memory of the outcomes that may be evicted."""
        return rules.OUTCOME_MEMORY_BYTES * len(self.ended)

    def shrink(self, outcomes_bytes_max: int) -> None:
        """Evict the oldest outcomes until the rest fits or a step is over."""
        for _ in range(rules.EVICTIONS_PER_ENTRY_MAX):
            if self.outcomes_bytes <= outcomes_bytes_max:
                return
            self._evict()

    def _evict(self) -> None:
        forgotten, old = self.ended.popitem(last=False)
        self.horizon = max(self.horizon, forgotten.start)
        self._drop_row(old.number, forgotten)

    def _insert(self, txn: Txn, outcome: TxnOutcome) -> None:
        if outcome.unresolved:
            self.unresolved_commits[txn] = outcome
        elif outcome.early is not None:
            self.early_commits[txn] = outcome
            self._early_by_anchor.setdefault(outcome.early.anchor, {})[txn] = outcome.early.anchor_vote
        else:
            self.ended[txn] = outcome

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
                row = PreparedTransaction(command=vote.command, index=vote.index, matched=vote.matched)
                yield txn, row.encode()

    def ended_rows_due(self) -> Iterator[tuple[int, bytes | None]]:
        """Yield the number and row of each outcome that changed since the last call. None deletes the row."""
        changed = self._changed_ends
        self._changed_ends = {}
        for number, txn in changed.items():
            outcome = None if txn is None else self.recorded(txn)
            if txn is None or outcome is None or outcome.number != number:
                yield number, None
                continue
            row = EndedTransaction(
                transaction=id_of(txn),
                committed=outcome.committed,
                succeeded=outcome.succeeded,
                committed_at=outcome.committed_at,
                unresolved=list(outcome.unresolved),
                number=number,
                early=outcome.early,
            )
            yield number, row.encode()

    def restore(self, prepared: Iterable[bytes], ended: Iterable[bytes], horizon: Hlc, ends: int) -> None:
        """Load the table from its stored rows. `ended` must be in the order of the outcomes' numbers."""
        self.horizon = horizon
        self.ends = ends
        votes = [PreparedTransaction.decode(row) for row in prepared]
        for vote in sorted(votes, key=lambda each: each.index):
            held = Prepared(vote.command or PrepareCommand(), vote.index, vote.matched)
            self._hold(txn_of(held.command.transaction), held, locks_of(held.part))
        for row in ended:
            old = EndedTransaction.decode(row)
            outcome = TxnOutcome(
                old.committed, old.succeeded, old.committed_at, tuple(old.unresolved), old.number, old.early
            )
            self._insert(txn_of(old.transaction), outcome)
