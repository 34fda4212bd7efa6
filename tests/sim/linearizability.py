"""A linearizability checker for per-key histories, which also shrinks a failure to a few operations.

The model of a key is a register with revisions. The search is that of Wing & Gong (1993) with Lowe's cache of
visited (operations done, state) pairs (2017), one key at a time (Horn & Kroening 2015, locality), as in
Porcupine. Three sound optimisations make it fast:

- Revisions are log indexes, so they increase along a linearization. An operation at a known lower revision
  goes first. Histories without revisions are searched without this rule.
- A read that matches the current state is linearized at once, since it cannot block any other operation.
- A write without a response whose value was read is required, at the revision of that read. One that nothing
  could have observed is dropped. Indistinguishable ones are tried in only one order.

The search is bounded by steps and not by time, so the verdict depends only on the history. An exhausted
search is UNDECIDED, which counts as a failure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import NamedTuple

from .history import History, Kind, Operation, Outcome, check_revision_order

STEPS_MAX = 1_000_000
"""The maximum number of model steps per key, which takes a few seconds."""
REDUCTION_CHECKS_MAX = 600
"""The maximum number of searches for shrinking one failure."""
REDUCTION_STEPS_MAX = 50_000

_ANY = -1
"""The revision of an unacknowledged write, which may be any revision above the floor."""


class Verdict(StrEnum):
    """The result of a search."""

    LINEARIZABLE = "linearizable"
    VIOLATION = "not linearizable"
    UNDECIDED = "undecided"


class _State(NamedTuple):
    """The register. An absent key has value None and revision 0. Later revisions must exceed `floor`."""

    value: bytes | None
    revision: int
    floor: int


@dataclass(frozen=True)
class KeyReport:
    """The verdict on one key. For a violation, `window` holds the operations that show it."""

    key: bytes
    verdict: Verdict
    operations: int
    steps: int
    window: list[Operation] = field(default_factory=list)

    def __str__(self) -> str:
        if self.verdict is Verdict.LINEARIZABLE:
            return f"key {self.key!r}: linearizable ({self.operations} operations, {self.steps} steps)"
        if self.verdict is Verdict.UNDECIDED:
            return (
                f"key {self.key!r}: undecided after {self.steps} steps "
                f"over {self.operations} operations, which counts as a failure"
            )
        count = len(self.window)
        head = (
            f"key {self.key!r}: no order of these operations explains their responses "
            f"({count} of {self.operations}):"
        )
        reasons = [f"  {violation}" for violation in check_revision_order(self.window)]
        return "\n".join([head, *draw(self.window), *reasons])


@dataclass(frozen=True)
class Report:
    """The verdicts on all keys of a history."""

    keys: list[KeyReport]

    @property
    def ok(self) -> bool:
        """True if every key is linearizable."""
        return not self.failures

    @property
    def failures(self) -> list[KeyReport]:
        """The reports of the keys that are not linearizable or are undecided."""
        return [report for report in self.keys if report.verdict is not Verdict.LINEARIZABLE]

    def __str__(self) -> str:
        total = sum(report.operations for report in self.keys)
        steps = sum(report.steps for report in self.keys)
        if self.ok:
            return f"linearizable: {total} operations on {len(self.keys)} keys, {steps} steps"
        return "\n".join(str(report) for report in self.failures)


def check_linearizability(history: History | Iterable[Operation], *, steps_max: int = STEPS_MAX) -> Report:
    """Check the strong operations of every key.

    Failed operations had no effect. Unknown operations may or may not have taken effect.
    """
    keys: dict[bytes, list[Operation]] = {}
    for operation in history.operations if isinstance(history, History) else history:
        keys.setdefault(operation.key, []).append(operation)
    reports = []
    for key, operations in keys.items():
        verdict, steps = check_key(operations, steps_max=steps_max)
        window = reduce_failure(operations) if verdict is Verdict.VIOLATION else []
        reports.append(KeyReport(key, verdict, len(operations), steps, window))
    return Report(reports)


def check_key(operations: Sequence[Operation], *, steps_max: int = STEPS_MAX) -> tuple[Verdict, int]:
    """Check one key's operations. Return the verdict and the number of steps taken."""
    return _Search(_prepare(operations)).run(steps_max)


# ---- The sequential model ----


def _observe(state: _State, revision: int | None) -> _State | None:
    """Return the state after a client has seen the key at `revision`, or None if that is impossible."""
    if revision is None or revision == state.revision:
        return state
    if state.revision == _ANY and revision > state.floor:
        return _State(state.value, revision, revision)
    return None


def _apply(state: _State, operation: Operation) -> _State | None:
    """Return the state after the operation, or None if its response is impossible in this state."""
    if operation.kind is Kind.GET:
        if not operation.found:
            return state if state.value is None else None
        if state.value is None or state.value != operation.value:
            return None
        return _observe(state, operation.revision or None)
    if operation.outcome is Outcome.COMPARE_FAILED:
        if operation.revision is None:
            return None if state.revision == operation.expected else state
        return None if operation.revision == operation.expected else _observe(state, operation.revision)
    seen = _observe(state, operation.expected)
    if seen is None:
        return None
    if (
        operation.kind is Kind.DELETE
        and operation.found is not None
        and operation.found != (seen.value is not None)
    ):
        return None
    revision = operation.revision or _ANY
    if revision != _ANY and revision <= seen.floor:
        return None
    floor = max(revision, seen.floor)
    return _State(operation.value, revision, floor) if operation.kind is Kind.PUT else _State(None, 0, floor)


# ---- The search ----


def _prepare(operations: Sequence[Operation]) -> list[Operation]:
    """Drop irrelevant operations, and infer the revisions of unacknowledged writes from the reads."""
    live = [
        operation
        for operation in operations
        if operation.outcome is not Outcome.FAILED and not (operation.kind is Kind.GET and operation.is_open)
    ]
    reads = [operation for operation in live if operation.kind is Kind.GET and operation.found]
    writers = Counter(
        operation.value for operation in live if operation.kind is Kind.PUT and operation.is_write
    )
    read_at: dict[bytes | None, int | None] = {}
    for read in reads:
        read_at[read.value] = read_at.get(read.value) or read.revision or None
    for index, operation in enumerate(live):
        unique = operation.kind is Kind.PUT and writers[operation.value] == 1
        if operation.is_open and operation.revision is None and unique and read_at.get(operation.value):
            live[index] = replace(operation, revision=read_at[operation.value])
    known = {operation.revision for operation in live if operation.is_write and operation.revision}
    checks = [operation for operation in live if operation.expected is not None]
    seen_revisions = [o.expected for o in checks if o.is_write] + [
        o.revision for o in checks if o.outcome is Outcome.COMPARE_FAILED
    ]
    presence_seen = any(o.kind is Kind.DELETE and o.outcome is Outcome.OK and o.found for o in live) or any(
        revision is None or (revision > 0 and revision not in known) for revision in seen_revisions
    )
    absence_seen = (
        any(o.kind is not Kind.PUT and o.outcome is Outcome.OK and o.found is False for o in live)
        or None in seen_revisions
        or 0 in seen_revisions
    )

    def matters(operation: Operation) -> bool:
        if not operation.is_open or operation.revision is not None:
            return True
        return absence_seen if operation.kind is Kind.DELETE else presence_seen or operation.value in read_at

    kept = [operation for operation in live if matters(operation)]
    return sorted(kept, key=lambda operation: operation.invoked)


class _Frame(NamedTuple):
    """A backtracking point of the search."""

    state: _State
    done: int
    candidates: list[int]


class _Search:
    """A depth-first search for a linearization. `done` is a bit set of operations in invocation order."""

    def __init__(self, operations: list[Operation]) -> None:
        self._operations = operations
        end = max((max(o.invoked, o.answered or 0) for o in operations), default=0) + 1
        self._returns = [o.answered if not o.is_open and o.answered is not None else end for o in operations]
        self._optional = [o.is_open and o.revision is None for o in operations]
        self._required = sum(1 << n for n, optional in enumerate(self._optional) if not optional)
        self._before = self._revision_masks()
        self._reads = [o.kind is Kind.GET or o.outcome is Outcome.COMPARE_FAILED for o in operations]
        self._equivalent = self._classes()
        self._optional_mask = sum(1 << n for n, optional in enumerate(self._optional) if optional)

    def _classes(self) -> list[list[int]]:
        """Group the optional writes into classes whose members differ only in their invocation time."""
        read = {o.value for o in self._operations if o.kind is Kind.GET}
        classes: dict[object, list[int]] = {}
        for number, o in enumerate(self._operations):
            if self._optional[number]:
                value = o.value if o.kind is Kind.PUT and o.value in read else None
                classes.setdefault((o.kind, value, o.expected), []).append(number)
        return list(classes.values())

    def _revision_masks(self) -> list[int]:
        """For each write with a known revision, return the bit set of operations at lower revisions."""
        masks = [0] * len(self._operations)
        by_revision = sorted(
            (o.revision, n)
            for n, o in enumerate(self._operations)
            if o.revision and (o.found or o.kind is not Kind.GET)
        )
        smaller = same = 0
        previous = 0
        for revision, number in by_revision:
            if revision != previous:
                smaller = smaller | same
                same = 0
                previous = revision
            same |= 1 << number
            if self._operations[number].is_write:
                masks[number] = smaller
        return masks

    def run(self, steps_max: int) -> tuple[Verdict, int]:
        """Search until a linearization is found, all orders are exhausted, or `steps_max` is exceeded."""
        steps = 0
        # Maps (required operations done, state) to the sets of optional operations with which it was reached.
        # Reaching it again with a superset of those cannot help.
        visited: dict[tuple[int, _State], list[int]] = {}
        start = _State(None, 0, 0)
        frames = [_Frame(start, 0, self._candidates(start, 0))]
        while frames:
            state, done, candidates = frames[-1]
            if self._required & ~done == 0:
                return Verdict.LINEARIZABLE, steps
            if not candidates:
                frames.pop()
                continue
            number = candidates.pop()
            steps += 1
            if steps > steps_max:
                return Verdict.UNDECIDED, steps
            after = _apply(state, self._operations[number])
            if after is None or (self._optional[number] and after == state):
                continue
            done |= 1 << number
            optional = done & self._optional_mask
            reached = visited.setdefault((done & self._required, after), [])
            if any(fewer & ~optional == 0 for fewer in reached):
                continue
            reached.append(optional)
            frames.append(_Frame(after, done, self._candidates(after, done)))
        return Verdict.VIOLATION, steps

    def _candidates(self, state: _State, done: int) -> list[int]:
        """Return the operations that may be linearized next. The last one is tried first.

        A candidate must have been invoked before any outstanding required operation returned.
        """
        operations = self._operations
        returns = self._returns
        required: list[int] = []
        earliest_return: float = float("inf")
        settled = done | self._optional_mask
        # Start at the lowest bit that is not settled.
        number = (~settled & (settled + 1)).bit_length() - 1
        while number < len(operations) and operations[number].invoked < earliest_return:
            if not settled >> number & 1:
                earliest_return = min(earliest_return, returns[number])
                if self._before[number] & ~done == 0:
                    if self._reads[number] and _apply(state, operations[number]) == state:
                        return [number]
                    required.append(number)
            number += 1
        required.sort(key=lambda n: -returns[n])
        optional = []
        for equivalent in self._equivalent:
            first = next((n for n in equivalent if not done >> n & 1), None)
            if first is not None and operations[first].invoked < earliest_return:
                optional.append(first)
        return optional + required


# ---- Shrinking a failure ----


def reduce_failure(operations: Sequence[Operation]) -> list[Operation]:
    """Return a small subset of the operations that is still not linearizable.

    This first finds the shortest failing prefix, and then removes operations together with their observers.
    Neither step can make a linearizable history non-linearizable.
    """
    checks = 0

    def fails(part: list[Operation]) -> bool:
        nonlocal checks
        checks += 1
        return (
            checks <= REDUCTION_CHECKS_MAX
            and check_key(part, steps_max=REDUCTION_STEPS_MAX)[0] is Verdict.VIOLATION
        )

    part = sorted(
        (o for o in operations if o.outcome is not Outcome.FAILED), key=lambda operation: operation.invoked
    )
    ends = sorted(o.answered for o in part if o.answered is not None)
    low = 0
    high = len(ends) - 1
    while low < high:
        middle = (low + high) // 2
        if fails(_prefix(part, ends[middle])):
            high = middle
        else:
            low = middle + 1
    if ends and fails(shortest := _prefix(part, ends[high])):
        part = shortest
    size = max(len(part) // 2, 1)
    while True:
        index = len(part) - 1
        shrunk = False
        while index >= 0 and checks < REDUCTION_CHECKS_MAX:
            chunk = part[max(index - size + 1, 0) : index + 1]
            smaller = _without(part, chunk)
            if smaller and fails(smaller):
                part = smaller
                shrunk = True
                index = min(index, len(part)) - 1
            else:
                index -= size
        if checks >= REDUCTION_CHECKS_MAX or (size == 1 and not shrunk):
            return part
        size = max(size // 2, 1)


def _prefix(operations: list[Operation], end: int) -> list[Operation]:
    """Return the history as of event `end`: later responses are pending, later invocations dropped."""
    return [
        o
        if o.answered is None or o.answered <= end
        else replace(
            o,
            outcome=Outcome.PENDING,
            answered=None,
            answered_at=None,
            revision=None,
            found=None,
            value=o.value if o.kind is Kind.PUT else None,
            note="",
        )
        for o in operations
        if o.invoked <= end
    ]


def _without(operations: list[Operation], removed: list[Operation]) -> list[Operation]:
    """Remove operations, along with the reads that may have observed them.

    A write that may have observed them loses its condition. Both changes only relax the history.
    """
    removed_ids = {operation.id for operation in removed}
    effects = _Effects(operations, removed_ids)
    left = []
    for o in operations:
        if o.id in removed_ids:
            continue
        if effects.may_be_seen_by(o):
            if not o.is_write:
                continue
            o = replace(o, expected=None)
        if effects.any and o.kind is Kind.DELETE and o.found is not None:
            o = replace(o, found=None)
        left.append(o)
    return left


class _Effects:
    """The observable effects of some writes of a history."""

    def __init__(self, operations: list[Operation], ids: set[int]) -> None:
        writes = [o for o in operations if o.id in ids and o.is_write]
        self.any = bool(writes)
        self._deletes = any(o.kind is Kind.DELETE for o in writes)
        self._values = {o.value for o in writes if o.kind is Kind.PUT}
        self._revisions = {o.revision for o in writes}
        self._others = {o.revision for o in operations if o.is_write and o.id not in ids and o.revision}

    def may_be_seen_by(self, o: Operation) -> bool:
        """Return True if the operation's response may depend on one of the writes."""
        if o.kind is Kind.GET:
            return o.value in self._values if o.found else self._deletes
        seen = o.revision if o.outcome is Outcome.COMPARE_FAILED else o.expected
        if seen is None:
            # An unconditional write observes nothing. This failed comparison may have observed anything.
            return o.outcome is Outcome.COMPARE_FAILED and self.any
        if seen == 0:
            return self._deletes
        return seen in self._revisions or (None in self._revisions and seen not in self._others)


def draw(operations: Sequence[Operation], *, width: int = 60) -> list[str]:
    """Render a timeline with one line per operation: its interval, client, times, request and response."""
    marks = sorted(
        {o.invoked for o in operations} | {o.answered for o in operations if o.answered is not None}
    )
    scale = min(4.0, width / max(len(marks), 1))
    column = {mark: round(index * scale) for index, mark in enumerate(marks)}
    end = round(len(marks) * scale) + 2
    client_width = max((len(o.client) for o in operations), default=1)
    lines = []
    for o in operations:
        start = column[o.invoked]
        if o.is_open or o.answered is None:
            bar = "|" + "-" * max(end - start - 4, 0) + "..."
        else:
            bar = "|" + "-" * max(column[o.answered] - start - 1, 0) + "|"
        when = f"{o.invoked_at:.6f}-" + ("?" if o.answered_at is None else f"{o.answered_at:.6f}")
        lines.append(
            f"  {(' ' * start + bar).ljust(end)}  {o.client:<{client_width}}  {when:<25} s  "
            f"{o.describe()} -> {o.answer()}"
        )
    return lines
