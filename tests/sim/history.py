"""The history of client operations, and the checks on it that need no search.

The checks cover the order of revisions, the contract of eventual writes and state hashes. The search for a
linearization is in `linearizability`.

As in Jepsen, an operation without a response is *unknown*: it may have taken effect, may do so later, or
never. A *failed* operation did not and will not take effect. Events are ordered by when they were recorded
and not by their time, so two events at the same virtual instant are still ordered.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import TextIO


class Kind(StrEnum):
    """The type of an operation. A compare-and-set is a put or a delete with `expected`."""

    GET = "get"
    PUT = "put"
    DELETE = "delete"


class Outcome(StrEnum):
    """The result that the client received."""

    PENDING = "pending"
    """No response yet. At the end of a run this means the same as unknown."""
    OK = "ok"
    COMPARE_FAILED = "compare failed"
    """A definite failure that also reads the key's revision."""
    FAILED = "failed"
    """A definite failure without any effect."""
    UNKNOWN = "unknown"


def _short(value: bytes | None) -> str:
    return repr(value) if value is None or len(value) <= 40 else f"{value[:32]!r}+{len(value) - 32}"


@dataclass
class Operation:
    """One operation of one client on one key."""

    id: int
    client: str
    kind: Kind
    key: bytes
    value: bytes | None = None
    """The value that a put writes or a get returned. None if there is no value."""
    expected: int | None = None
    """The revision that the key must have. 0 means that the key must be absent."""
    invoked: int = 0
    """The position of the invocation in the order of events."""
    invoked_at: float = 0.0
    """Virtual seconds, used only in messages."""
    answered: int | None = None
    answered_at: float | None = None
    outcome: Outcome = Outcome.PENDING
    revision: int | None = None
    """A write's log index, or the key's revision for a get or a failed comparison.

    None if it was not reported.
    """
    found: bool | None = None
    """True if a get or a delete found the key. None if it was not reported."""
    shard: int = 0
    note: str = ""
    """The reason for a failed or unknown outcome."""

    @property
    def is_open(self) -> bool:
        """True if it is unknown whether the operation took effect."""
        return self.outcome in (Outcome.PENDING, Outcome.UNKNOWN)

    @property
    def is_write(self) -> bool:
        """True if the operation may have changed the key."""
        return self.kind is not Kind.GET and self.outcome in (Outcome.OK, Outcome.PENDING, Outcome.UNKNOWN)

    def describe(self) -> str:
        """Describe the request."""
        text = str(self.kind)
        if self.kind is Kind.PUT:
            text += f" {_short(self.value)}"
        if self.expected is not None:
            text += f" if revision = {self.expected}"
        return text

    def answer(self) -> str:
        """Describe the response."""
        if self.outcome is not Outcome.OK:
            revision = f", revision is {self.revision}" if self.outcome is Outcome.COMPARE_FAILED else ""
            return f"{self.outcome}{revision}{f' ({self.note})' if self.note else ''}"
        revision = "" if self.revision is None else f" at revision {self.revision}"
        if self.kind is Kind.GET:
            return f"{_short(self.value)}{revision}" if self.found else "not found"
        found = "" if self.found is None else (", was there" if self.found else ", was not there")
        return f"ok{revision}{found}"


@dataclass(frozen=True)
class Violation:
    """A violated invariant. `rule` names it, and `message` gives the details."""

    rule: str
    message: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.message}"


class History:
    """All client invocations and responses, in order. `clock` returns virtual seconds."""

    def __init__(
        self, clock: Callable[[], float] = lambda: 0.0, shard_of: Callable[[bytes], int] = lambda key: 0
    ) -> None:
        self.operations: list[Operation] = []
        self._clock = clock
        self._shard_of = shard_of
        self._events = 0

    def invoke(
        self, client: str, kind: Kind, key: bytes, value: bytes | None = None, *, expected: int | None = None
    ) -> Operation:
        """Record an invocation. Call this before the request is sent."""
        operation = Operation(
            len(self.operations), client, kind, key, value, expected, shard=self._shard_of(key)
        )
        self._events += 1
        operation.invoked, operation.invoked_at = self._events, self._clock()
        self.operations.append(operation)
        return operation

    def next_position(self) -> int:
        """Return the position of an event that is recorded outside this history."""
        self._events += 1
        return self._events

    def ok(
        self,
        operation: Operation,
        *,
        revision: int | None = None,
        found: bool | None = None,
        value: bytes | None = None,
    ) -> None:
        """Record a success. `value` is the result of a get."""
        if operation.kind is Kind.GET:
            # For an absent key, only the absence is checked.
            operation.value, revision = (value, revision) if found else (None, None)
        operation.found = found
        self._answer(operation, Outcome.OK, revision, "")

    def compare_failed(self, operation: Operation, revision: int | None) -> None:
        """Record a failed comparison with the key's actual revision, which is 0 if the key was absent."""
        self._answer(operation, Outcome.COMPARE_FAILED, revision, "")

    def fail(self, operation: Operation, note: str = "") -> None:
        """Record that the operation did not and will not take effect."""
        self._answer(operation, Outcome.FAILED, None, note)

    def unknown(self, operation: Operation, note: str = "", *, revision: int | None = None) -> None:
        """Record that the operation may take effect at any time after its invocation, or never.

        With `revision`, it certainly took effect at that revision, at an unknown time. This is the case for
        an eventual write that the log shows as applied.
        """
        self._answer(operation, Outcome.UNKNOWN, revision, note)

    def _answer(self, operation: Operation, outcome: Outcome, revision: int | None, note: str) -> None:
        if operation.outcome is not Outcome.PENDING:
            raise ValueError(
                f"operation {operation.id} was completed twice: {operation.outcome}, then {outcome}"
            )
        self._events += 1
        operation.answered, operation.answered_at = self._events, self._clock()
        operation.outcome = outcome
        operation.revision = revision
        operation.note = note

    def save(self, file: TextIO) -> None:
        """Write the history as JSON lines."""
        for operation in self.operations:
            row = asdict(operation)
            row["key"] = operation.key.hex()
            row["value"] = None if operation.value is None else operation.value.hex()
            file.write(json.dumps(row) + "\n")

    @classmethod
    def load(cls, file: Iterable[str]) -> History:
        """Read a history that `save` wrote."""
        history = cls()
        for line in file:
            row = json.loads(line)
            row["key"] = bytes.fromhex(row["key"])
            row["value"] = None if row["value"] is None else bytes.fromhex(row["value"])
            row["kind"], row["outcome"] = Kind(row["kind"]), Outcome(row["outcome"])
            history.operations.append(Operation(**row))
        history._events = max((max(o.invoked, o.answered or 0) for o in history.operations), default=0)
        return history


def check_revision_order(operations: Iterable[Operation]) -> list[Violation]:
    """Check the revisions of the strong operations on all keys, in O(n log n).

    Within a shard, only the writes of one batch share a revision, and a write invoked after another's
    acknowledgement has a higher one. For each key, an operation invoked after a revision was acknowledged or
    read never sees an older one, and each revision has one value. The history may contain eventual writes as
    unknown operations.
    """
    violations: list[Violation] = []
    writers: dict[tuple[int, int], Operation] = {}
    values: dict[tuple[bytes, int], Operation] = {}
    shard_floor: dict[int, Operation] = {}
    key_floor: dict[bytes, Operation] = {}
    floors: dict[int, tuple[Operation | None, Operation | None]] = {}
    events: list[tuple[int, bool, Operation]] = []
    for operation in operations:
        events.append((operation.invoked, False, operation))
        if operation.answered is not None and operation.revision:
            events.append((operation.answered, True, operation))
    for _, is_answer, operation in sorted(events, key=lambda event: event[0]):
        if not is_answer:
            floors[operation.id] = shard_floor.get(operation.shard), key_floor.get(operation.key)
            continue
        revision = operation.revision or 0
        before_in_shard, before_in_key = floors[operation.id]
        if operation.is_write:
            other = writers.setdefault((operation.shard, revision), operation)
            # One log entry can sequence several eventual writes.
            together = (other.is_open and operation.is_open) or _may_share_batch(other, operation)
            if other is not operation and not together:
                violations.append(_pair("two writes share a revision", other, operation))
            if before_in_shard is not None and (before_in_shard.revision or 0) >= revision:
                violations.append(_pair("a later write has a smaller revision", before_in_shard, operation))
            if revision > (
                shard_floor[operation.shard].revision or 0 if operation.shard in shard_floor else 0
            ):
                shard_floor[operation.shard] = operation
        elif before_in_key is not None and (before_in_key.revision or 0) > revision:
            violations.append(_pair("a stale revision was seen", before_in_key, operation))
        if revision > (key_floor[operation.key].revision or 0 if operation.key in key_floor else 0):
            key_floor[operation.key] = operation
        if operation.value is not None and operation.outcome is Outcome.OK:
            other = values.setdefault((operation.key, revision), operation)
            if other.value != operation.value:
                violations.append(_pair("one revision has two values", other, operation))
    return violations


def _may_share_batch(first: Operation, second: Operation) -> bool:
    """Return True for one client's concurrent writes of different keys. `first` was answered first."""
    is_concurrent = first.answered is None or second.invoked < first.answered
    return is_concurrent and first.client == second.client and first.key != second.key


def _pair(rule: str, first: Operation, second: Operation) -> Violation:
    return Violation(rule, f"key {second.key!r}: {_describe(first)}, and then {_describe(second)}")


def _describe(operation: Operation) -> str:
    end = "" if operation.answered_at is None else f"-{operation.answered_at:.6f}"
    return (
        f"[{operation.invoked_at:.6f}{end} s, {operation.client}] "
        f"{operation.describe()} -> {operation.answer()}"
    )


# ---- Eventual writes ----


class EventualState(StrEnum):
    """The state of an eventual write, as in `OperationState` of kv.proto."""

    PENDING = "pending"
    APPLIED = "applied"
    SUPERSEDED = "superseded"
    SETTLED = "settled"
    """The write was sequenced, but its result is no longer retained."""
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class EventualWrite:
    """An eventual write as its client knows it at the end of the run. `revision` is its log index."""

    operation_id: str
    key: bytes
    acknowledged: bool
    state: EventualState
    revision: int = 0
    superseded_by: int = 0


@dataclass(frozen=True)
class AppliedWrite:
    """A write that took effect on a replica."""

    key: bytes
    revision: int
    hlc: int
    strong: bool
    base: int = 0
    """For an eventual write, the log index up to which it had seen the log."""
    after: tuple[str, ...] = ()
    """For an eventual write, the other nodes whose pending writes it had seen."""
    origin: str = ""
    """For an eventual write, the accepting node and its incarnation, which break timestamp ties."""
    operation_id: str = ""
    forgotten: bool = False
    """True if the key had no earlier version to compare with, for example after garbage collection."""
    place: int = 0
    """The log index at which the write took effect, or 0 if that is its revision.

    A transaction's write takes effect after its revision, which is the index of the shard's vote.
    """


def check_eventual_contract(
    writes: Iterable[EventualWrite],
    applied: Iterable[AppliedWrite],
    *,
    healed: bool = True,
) -> list[Violation]:
    """Check the contract of eventual writes (docs/protocols/eventual.md) on one shard.

    An applied eventual write never replaces a strong write newer than its base. Each key's versions, ordered
    by timestamp and origin, only increase. No write takes effect twice, or after it was reported as
    superseded. A superseded write lost to a write that was applied before it.

    Args:
        writes: The outcomes that clients know.
        applied: The writes that one replica applied, in log order.
        healed: True if the cluster has converged, so that every acknowledged write must be sequenced.
    """
    violations: list[Violation] = []
    last_strong: dict[bytes, AppliedWrite] = {}
    last: dict[bytes, AppliedWrite] = {}
    applied_writes: dict[str, AppliedWrite] = {}
    at_revision: dict[tuple[bytes, int], AppliedWrite] = {}
    for write in applied:
        before = last.get(write.key)
        what = (
            f"key {write.key!r}: eventual write {write.operation_id} "
            f"(revision {write.revision}, base {write.base})"
        )
        # Eventual writes that were blocked by the same transaction share a log index.
        together = (
            before is not None
            and not before.strong
            and not write.strong
            and before.revision == write.revision
        )
        if before is not None and before.revision >= write.revision and not together:
            violations.append(
                Violation(
                    "revisions increase",
                    f"key {write.key!r}: {write.revision} was applied after {before.revision}",
                )
            )
        if (
            before is not None
            and not write.forgotten
            and (before.hlc, before.origin) >= (write.hlc, write.origin)
        ):
            message = (
                f"key {write.key!r}: revision {write.revision} (clock {write.hlc}) replaced a newer version, "
            )
            violations.append(
                Violation("versions increase", f"{message}revision {before.revision} (clock {before.hlc})")
            )
        strong = last_strong.get(write.key)
        # A write that has seen the previous eventual write has also seen what that one had seen.
        nodes = (write.origin.partition("\0")[0], *write.after)
        has_seen_before = (
            before is not None and not before.strong and before.origin.partition("\0")[0] in nodes
        )
        if not (write.strong or has_seen_before) and strong is not None and strong.revision > write.base:
            rule = "an eventual write never undoes a strong write that it had not seen"
            violations.append(
                Violation(rule, f"{what} replaced the strong write of revision {strong.revision}")
            )
        if write.operation_id:
            first = applied_writes.setdefault(write.operation_id, write)
            if first is not write:
                violations.append(
                    Violation("applied once", f"{what} was applied at revision {first.revision} already")
                )
        if write.strong:
            last_strong[write.key] = write
            at_revision[write.key, write.place or write.revision] = write
        last[write.key] = at_revision[write.key, write.revision] = write
    for outcome in writes:
        violations += _check_outcome(outcome, applied_writes.get(outcome.operation_id), at_revision, healed)
    return violations


def _check_outcome(
    write: EventualWrite,
    place: AppliedWrite | None,
    at_revision: Mapping[tuple[bytes, int], AppliedWrite],
    healed: bool,
) -> list[Violation]:
    """Check the reported outcome of one write against what was applied."""
    what = f"key {write.key!r}: eventual write {write.operation_id} is {write.state}"
    settled = write.state in (EventualState.APPLIED, EventualState.SUPERSEDED, EventualState.SETTLED)
    if healed and write.acknowledged and not settled:
        return [Violation("an acknowledged write is sequenced", f"{what}, though the cluster was healed")]
    if write.state is EventualState.APPLIED and (place is None or place.revision != write.revision):
        where = "never" if place is None else f"at revision {place.revision}"
        return [
            Violation(
                "a write reported as applied took effect",
                f"{what} at revision {write.revision}, but took effect {where}",
            )
        ]
    if write.state is EventualState.SUPERSEDED:
        if place is not None:
            return [
                Violation(
                    "a superseded write has no effect",
                    f"{what}, but took effect at revision {place.revision}",
                )
            ]
        winner = at_revision.get((write.key, write.superseded_by))
        if write.superseded_by and winner is None:
            return [
                Violation(
                    "a superseded write lost to an earlier write",
                    f"{what} by revision {write.superseded_by}, which wrote nothing there",
                )
            ]
        # A blocked write may lose to another write that was unblocked by the same entry.
        later = winner is not None and winner.revision >= write.revision + (not winner.strong)
        if winner is not None and write.revision and later:
            return [
                Violation(
                    "a superseded write lost to an earlier write",
                    f"{what} at {write.revision} by the later {winner.revision}",
                )
            ]
    return []


def check_acknowledged_applied(
    operations: Iterable[Operation], applied: Iterable[AppliedWrite]
) -> list[Violation]:
    """Check that every acknowledged strong put was applied."""
    applied_writes = {(write.key, write.revision) for write in applied if write.strong}
    return [
        Violation(
            "an acknowledged strong write is never lost", f"key {operation.key!r}: {_describe(operation)}"
        )
        for operation in operations
        if operation.kind is Kind.PUT
        and operation.outcome is Outcome.OK
        and operation.revision
        and (operation.key, operation.revision) not in applied_writes
    ]


def check_state_hashes(samples: Iterable[tuple[str, int, int, int]]) -> list[Violation]:
    """Check that replicas at the same applied index have the same state.

    Each sample is (node, shard, applied index, state hash).
    """
    violations: list[Violation] = []
    first: dict[tuple[int, int], tuple[str, int]] = {}
    for node, shard, applied, state_hash in samples:
        other, known = first.setdefault((shard, applied), (node, state_hash))
        if known != state_hash:
            message = (
                f"shard {shard} at applied index {applied}: "
                f"{other} has {known:016x}, {node} has {state_hash:016x}"
            )
            violations.append(Violation("equal state at equal index", message))
    return violations
