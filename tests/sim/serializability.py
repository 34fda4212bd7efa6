"""Checks a history of transactions for strict serializability.

Revisions order the versions of each key, so the dependency graph is known and no search is needed. A cycle in
the graph proves that no serial order respects real time (Adya 1999; Kingsbury & Alvaro, "Elle", 2020). A
strong single-key operation counts as a transaction, and so does an eventual write that was observed.

Every value is written by only one transaction, so a read identifies its writer. A transaction without a
response counts as committed if one of its writes was observed, and is otherwise ignored.
"""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from .history import Kind, Operation, Outcome, Violation

CYCLES_COMPARED_MAX = 50
"""The number of cycles among which the shortest is reported."""

Writes = dict[bytes, bytes | None]
"""The value written to each key, or None for a delete."""


class Seen(NamedTuple):
    """A transaction's observation of a key."""

    value: bytes | None
    """None if the key was absent or its value was not reported."""
    revision: int
    """0 if the key was absent."""
    version: int = 0
    """The number of writes since the key was created. 0 if it was absent or this was not reported."""


@dataclass
class Transaction:
    """One transaction of one client."""

    id: int
    client: str
    then: Writes
    otherwise: Writes
    expected: dict[bytes, int]
    """The revisions that the transaction compares. The `then` branch runs only if all of them match."""
    invoked: int = 0
    """The position of the invocation in the order of events."""
    invoked_at: float = 0.0
    answered: int | None = None
    answered_at: float | None = None
    outcome: Outcome = Outcome.PENDING
    succeeded: bool | None = None
    """True if the `then` branch ran, False if `otherwise` ran, and None if that is unknown."""
    reads: dict[bytes, Seen] = field(default_factory=dict)
    prefixes: list[bytes] = field(default_factory=list)
    """The scanned prefixes. A key under one of them that is not in `reads` was absent."""
    revisions: dict[bytes, int] = field(default_factory=dict)
    """The known revisions of the transaction's writes."""
    note: str = ""

    @property
    def is_open(self) -> bool:
        """True if the client never learned the outcome."""
        return self.outcome in (Outcome.PENDING, Outcome.UNKNOWN)

    @property
    def is_committed(self) -> bool:
        """True if the transaction was acknowledged or one of its writes was observed."""
        return self.outcome is Outcome.OK or bool(self.revisions)

    @property
    def writes(self) -> Writes:
        """The writes of the branch that ran, or none if the branch is unknown."""
        return {} if self.succeeded is None else self.then if self.succeeded else self.otherwise

    def __str__(self) -> str:
        end = "" if self.answered_at is None else f"-{self.answered_at:.6f}"
        seen = ", ".join(f"{key.decode()}@{seen.revision}" for key, seen in self.reads.items())
        wrote = ", ".join(
            f"{key.decode()}@{self.revisions.get(key, '?')}" for key in self.writes or self.then
        )
        facts = (
            f"saw {seen or 'nothing'}; "
            f"{'would write' if self.succeeded is None else 'wrote'} {wrote or 'nothing'}"
        )
        head = f"T{self.id} [{self.invoked_at:.6f}{end} s, {self.client}, {self.outcome}]"
        return f"{head} {facts} {self.note}".rstrip()


class Transactions:
    """All transactions of a run, in invocation order. `clock` returns virtual seconds."""

    def __init__(self, clock: Callable[[], float] = lambda: 0.0) -> None:
        self.all: list[Transaction] = []
        self._clock = clock
        self._events = 0

    def invoke(
        self,
        client: str,
        then: Writes | None = None,
        otherwise: Writes | None = None,
        expected: dict[bytes, int] | None = None,
    ) -> Transaction:
        """Record an invocation. Call this before the request is sent."""
        transaction = Transaction(len(self.all), client, then or {}, otherwise or {}, expected or {})
        self._events += 1
        transaction.invoked, transaction.invoked_at = self._events, self._clock()
        self.all.append(transaction)
        return transaction

    def ok(
        self,
        transaction: Transaction,
        reads: Mapping[bytes, Seen] | None = None,
        revisions: Mapping[bytes, int] | None = None,
        *,
        succeeded: bool = True,
    ) -> None:
        """Record that the transaction committed."""
        transaction.succeeded = succeeded
        transaction.reads.update(reads or {})
        transaction.revisions.update(revisions or {})
        self._answer(transaction, Outcome.OK, "")

    def fail(self, transaction: Transaction, note: str = "") -> None:
        """Record that the transaction did not and will not commit."""
        self._answer(transaction, Outcome.FAILED, note)

    def unknown(self, transaction: Transaction, note: str = "") -> None:
        """Record that the transaction may commit at any time, or never."""
        self._answer(transaction, Outcome.UNKNOWN, note)

    def _answer(self, transaction: Transaction, outcome: Outcome, note: str) -> None:
        if transaction.outcome is not Outcome.PENDING:
            raise ValueError(f"{transaction} was answered twice")
        self._events += 1
        transaction.answered, transaction.answered_at = self._events, self._clock()
        transaction.outcome = outcome
        transaction.note = note


def check_serializability(transactions: Sequence[Transaction]) -> list[Violation]:
    """Return the evidence that no serial order of the transactions respects real time.

    Transactions without a response are updated in place from what others observed of them.
    """
    violations = _identify_writers(transactions)
    committed = [t for t in transactions if t.is_committed]
    _add_implied_reads(committed)
    versions: dict[bytes, dict[int, Transaction]] = {}
    for transaction in committed:
        for key, revision in transaction.revisions.items():
            other = versions.setdefault(key, {}).setdefault(revision, transaction)
            if other is not transaction:
                violations.append(
                    Violation("two writes share a revision", f"{_at(key, revision)}: {other}; {transaction}")
                )
    if violations:
        return violations
    cycle = _shortest_cycle(_dependencies(committed, transactions, versions))
    return [] if cycle is None else [Violation("strict serializability", _explain(cycle, transactions))]


def _add_implied_reads(committed: Sequence[Transaction]) -> None:
    """Add the implied reads: a successful comparison saw its revision, and a scan saw the absent keys."""
    written = dict.fromkeys(key for transaction in committed for key in transaction.revisions)
    for transaction in committed:
        if transaction.succeeded:
            for key, revision in transaction.expected.items():
                transaction.reads.setdefault(key, Seen(None, revision))
        for prefix in transaction.prefixes:
            for key in written:
                if key.startswith(prefix):
                    transaction.reads.setdefault(key, Seen(None, 0))


def _at(key: bytes, revision: int) -> str:
    return f"key {key!r} at revision {revision}"


def _identify_writers(transactions: Sequence[Transaction]) -> list[Violation]:
    """Find the writer of each observed value, which shows which transactions without a response committed."""
    violations = []
    writers = {
        (key, value): (transaction, branch)
        for transaction in transactions
        for branch, writes in ((True, transaction.then), (False, transaction.otherwise))
        for key, value in writes.items()
        if value is not None
    }
    for reader in transactions:
        for key, seen in reader.reads.items() if reader.outcome is Outcome.OK else ():
            if seen.value is None:
                continue
            what = f"{_at(key, seen.revision)} is {seen.value[:40]!r}"
            writer, branch = writers.get((key, seen.value), (None, None))
            if writer is None:
                violations.append(Violation("every value read was written", f"{what}; {reader}"))
                continue
            if writer.outcome is Outcome.FAILED:
                violations.append(
                    Violation("a definite failure has no effect", f"{what}, seen by {reader}, of {writer}")
                )
                continue
            if writer.succeeded not in (None, branch):
                violations.append(Violation("one branch is taken", f"{what}, seen by {reader}, of {writer}"))
                continue
            writer.succeeded = branch
            if writer.revisions.setdefault(key, seen.revision) != seen.revision:
                violations.append(
                    Violation("a write takes effect once", f"{what}, seen by {reader}, of {writer}")
                )
    return violations


# ---- The dependency graph ----

Edges = dict[int, dict[int, str]]
"""For each transaction, the transactions that must follow it and the reason for each."""


def _dependencies(
    committed: Sequence[Transaction],
    transactions: Sequence[Transaction],
    versions: Mapping[bytes, Mapping[int, Transaction]],
) -> Edges:
    edges: Edges = {transaction.id: {} for transaction in committed}

    def before(first: Transaction, second: Transaction, reason: str) -> None:
        if first is not second:
            edges[first.id].setdefault(second.id, reason)

    orders = {key: sorted(writers) for key, writers in versions.items()}
    for key, order in orders.items():
        for revision, following in itertools.pairwise(order):
            reason = f"wrote {key!r} at revision {revision}, and at {following} it was overwritten by"
            before(versions[key][revision], versions[key][following], reason)
    # If a key may have been deleted, a read of its absence could belong to several points in its history.
    deleted = {
        key
        for t in transactions
        for writes in (t.then, t.otherwise)
        for key, value in writes.items()
        if value is None
    }
    for reader in committed:
        for key, seen in reader.reads.items():
            if key not in versions or (not seen.revision and key in deleted):
                continue
            if seen.revision in versions[key]:
                before(
                    versions[key][seen.revision],
                    reader,
                    f"wrote {key!r} at revision {seen.revision}, which was seen by",
                )
            position = bisect_right(orders[key], seen.revision)
            if position < len(orders[key]):
                following = orders[key][position]
                reason = (
                    f"saw {key!r} at revision {seen.revision}, before revision {following} was written by"
                )
                before(reader, versions[key][following], reason)
    _add_real_time_edges(committed, before)
    return edges


def _add_real_time_edges(
    committed: Sequence[Transaction], before: Callable[[Transaction, Transaction, str], None]
) -> None:
    """Add an edge from each acknowledged transaction to those invoked later, omitting transitive edges."""
    events = [(t.invoked, False, t) for t in committed] + [
        (t.answered, True, t) for t in committed if t.outcome is Outcome.OK
    ]
    latest: dict[int, Transaction] = {}
    preceding: dict[int, list[Transaction]] = {}
    for _, is_answer, transaction in sorted(events, key=lambda event: event[0]):
        if not is_answer:
            preceding[transaction.id] = list(latest.values())
            for earlier in latest.values():
                before(earlier, transaction, "completed before the invocation of")
        else:
            for earlier in preceding[transaction.id]:
                latest.pop(earlier.id, None)
            latest[transaction.id] = transaction


# ---- Cycles ----


def _shortest_cycle(edges: Edges) -> list[tuple[int, str]] | None:
    """Return a short cycle as (transaction id, reason for the edge to the next one), or None if there is
    none.
    """
    cyclic = _cyclic(edges)
    found: list[list[tuple[int, str]]] = []
    for start in cyclic:
        came_from: dict[int, int] = {}
        queue = deque([start])
        while queue and start not in came_from:
            here = queue.popleft()
            for following in edges[here]:
                if following in cyclic and following not in came_from:
                    came_from[following] = here
                    queue.append(following)
        if start not in came_from:
            continue
        position = start
        cycle = []
        while not cycle or position != start:
            earlier = came_from[position]
            cycle.append((earlier, edges[earlier][position]))
            position = earlier
        found.append(cycle[::-1])
        if len(found) == CYCLES_COMPARED_MAX:
            break
    return min(found, key=len, default=None)


def _cyclic(edges: Edges) -> dict[int, None]:
    """Return the transactions in or between cycles, by repeatedly removing sources and then sinks."""
    left = dict.fromkeys(edges)
    for _ in range(2):
        incoming = dict.fromkeys(left, 0)
        for source in left:
            for target in edges[source]:
                if target in left:
                    incoming[target] += 1
        free = [transaction for transaction in left if not incoming[transaction]]
        while free:
            source = free.pop()
            del left[source]
            for target in edges[source]:
                if target in left:
                    incoming[target] -= 1
                    if not incoming[target]:
                        free.append(target)
        reversed_edges: Edges = {transaction: {} for transaction in left}
        for source in left:
            for target in edges[source]:
                if target in left:
                    reversed_edges[target][source] = ""
        edges = reversed_edges
    return left


def _explain(cycle: Sequence[tuple[int, str]], transactions: Sequence[Transaction]) -> str:
    by_id = {transaction.id: transaction for transaction in transactions}
    arrows = [
        f"T{transaction} {reason} T{cycle[(position + 1) % len(cycle)][0]}"
        for position, (transaction, reason) in enumerate(cycle)
    ]
    members = [str(by_id[transaction]) for transaction, _ in cycle]
    return "\n  ".join(
        [f"no order of these {len(cycle)} transactions explains what they saw:", *arrows, *members]
    )


# ---- Projection onto single keys ----


def project(transactions: Iterable[Transaction], shard_of: Callable[[bytes], int]) -> list[Operation]:
    """Convert transactions into single-key operations, whose checkers also cover deletes."""
    operations: list[Operation] = []

    def add(
        t: Transaction, kind: Kind, key: bytes, value: bytes | None, expected: int | None, found: bool | None
    ) -> None:
        seen = t.reads[key].revision if kind is Kind.GET else t.revisions.get(key)
        operations.append(
            Operation(
                len(operations),
                t.client,
                kind,
                key,
                value,
                expected,
                t.invoked,
                t.invoked_at,
                t.answered,
                t.answered_at,
                t.outcome,
                seen or None,
                found,
                shard_of(key),
                f"T{t.id} {t.note}",
            )
        )

    for t in transactions:
        if t.outcome is Outcome.OK:
            for key, value in t.writes.items():
                seen = t.reads.get(key)
                expected, found = (None, None) if seen is None else (seen.revision, seen.revision > 0)
                deletes = value is None
                add(t, Kind.DELETE if deletes else Kind.PUT, key, value, expected, found if deletes else None)
            for key, seen in t.reads.items():
                if key not in t.writes and (seen.value is not None or not seen.revision):
                    add(t, Kind.GET, key, seen.value, None, seen.revision > 0)
        elif t.is_open:
            for branch, writes in ((True, t.then), (False, t.otherwise)):
                for key, value in writes.items() if t.succeeded in (None, branch) else ():
                    expected = t.expected.get(key) if branch else None
                    add(t, Kind.DELETE if value is None else Kind.PUT, key, value, expected, None)
    return operations
