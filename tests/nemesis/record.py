"""Records and loads the history of a run: every operation and fault, as one JSON object per line.

An operation is written when it completes. Those that never complete are written as unknown at the end. A file
without its final `end` record is incomplete, because operations may be missing.

Events are ordered by the counters `invoked` and `answered`, which follow the order in which this process
observed them. Timestamps are only informational: `*_at` is in monotonic seconds since the run began, and
`*_wall` is in Unix seconds.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, TextIO

from tests.sim.history import Outcome


@dataclass
class Op:
    """One operation of one client. The workload defines the meaning of `key` and `value`."""

    id: int
    workload: str
    client: str
    op: str
    """The type of operation, such as get, put, delete, transfer, audit, add or read."""
    key: str = ""
    value: Any = None
    """The value that was written or read."""
    expected: int | None = None
    """The revision that a conditional write expects. 0 means that the key must not exist."""
    outcome: Outcome = Outcome.PENDING
    revision: int | None = None
    found: bool | None = None
    """True if a read or delete found a value. None if the response did not say."""
    node: str = ""
    """The node that served or rejected the operation, if known."""
    note: str = ""
    """The reason why the operation failed or has an unknown outcome."""
    final: bool = False
    """True if the operation was invoked after all faults were healed."""
    invoked: int = 0
    answered: int | None = None
    invoked_at: float = 0.0
    answered_at: float | None = None
    invoked_wall: float = 0.0
    answered_wall: float | None = None
    timeout: float = 0.0
    """The operation's timeout in seconds."""
    more: dict[str, Any] = field(default_factory=dict)
    """Workload-specific data."""

    @property
    def is_open(self) -> bool:
        """True if it is unknown whether the operation took effect."""
        return self.outcome in (Outcome.PENDING, Outcome.UNKNOWN)

    def __str__(self) -> str:
        end = "?" if self.answered_at is None else f"{self.answered_at:.3f}"
        facts = [
            f"{name}={shown}"
            for name, shown in (("expected", self.expected), ("revision", self.revision))
            if shown
        ]
        text = (
            f"[{self.invoked_at:.3f}-{end} s, {self.client}] "
            f"{self.op} {self.key} {_short(self.value)} -> {self.outcome}"
        )
        return " ".join(
            [text, *facts, *([f"by {self.node}"] if self.node else []), *([self.note] if self.note else [])]
        )


def _short(value: Any) -> str:
    text = json.dumps(value)
    return text if len(text) <= 120 else text[:117] + "..."


@dataclass(frozen=True)
class FaultEvent:
    """The start or end of a fault, or a note about it."""

    kind: str
    number: int
    """The fault's index in the schedule, or -1 if the event does not belong to a scheduled fault."""
    event: str
    """One of "begin", "end" and "note"."""
    nodes: list[str]
    at: float
    wall: float
    text: str = ""


@dataclass
class History:
    """The contents of a history file."""

    header: dict[str, Any] = field(default_factory=dict)
    """The run's parameters: the seed, the numbers of nodes and shards, the workloads and fault kinds."""
    ops: list[Op] = field(default_factory=list)
    faults: list[FaultEvent] = field(default_factory=list)
    findings: list[str] = field(default_factory=list)
    """Failures detected during the run, such as a crashed node or a shard that made no progress."""
    complete: bool = False

    def of(self, workload: str) -> list[Op]:
        """Return the operations of a workload in the order of their invocation."""
        return sorted((op for op in self.ops if op.workload == workload), key=lambda op: op.invoked)


class Recorder:
    """Writes a history to a file as it happens, and also keeps it in memory."""

    def __init__(self, file: TextIO, header: Mapping[str, Any]) -> None:
        self.history = History(dict(header))
        self._file = file
        self._began = time.monotonic()
        self._events = 0
        self._pending: dict[int, Op] = {}
        self._write("run", {**header, "wall": time.time()})

    def now(self) -> float:
        """Return the seconds since the run began."""
        return time.monotonic() - self._began

    def invoke(
        self, workload: str, client: str, op: str, key: str = "", value: Any = None, **facts: Any
    ) -> Op:
        """Record the invocation of an operation. Call this before the request is sent."""
        record = Op(len(self.history.ops), workload, client, op, key, value, **facts)
        record.invoked = self._next()
        record.invoked_at = self.now()
        record.invoked_wall = time.time()
        self.history.ops.append(record)
        self._pending[record.id] = record
        return record

    def answer(self, op: Op, outcome: Outcome, **facts: Any) -> None:
        """Record the outcome of an operation. Call this as soon as the response arrives."""
        if self._pending.pop(op.id, None) is None:
            raise ValueError(f"operation {op.id} was answered twice: {op}, then {outcome}")
        op.outcome = outcome
        for name, fact in facts.items():
            setattr(op, name, fact)
        op.answered = self._next()
        op.answered_at = self.now()
        op.answered_wall = time.time()
        self._write("op", asdict(op))

    def fault(self, kind: str, number: int, event: str, nodes: Iterable[str], text: str = "") -> None:
        """Record a fault event."""
        record = FaultEvent(kind, number, event, list(nodes), self.now(), time.time(), text)
        self.history.faults.append(record)
        self._write("fault", asdict(record))

    def finding(self, text: str) -> None:
        """Record a failure that does not depend on the checks of the operations."""
        self.history.findings.append(text)
        self._write("finding", {"text": text, "at": self.now(), "wall": time.time()})

    def end(self) -> None:
        """Record all pending operations as unknown, and write the `end` record."""
        for op in list(self._pending.values()):
            op.outcome = Outcome.UNKNOWN
            op.note = "the run ended before the response arrived"
            self._write("op", asdict(op))
        self._pending.clear()
        self._write("end", {"at": self.now(), "wall": time.time()})
        self.history.complete = True
        self._file.flush()

    def _next(self) -> int:
        self._events += 1
        return self._events

    def _write(self, kind: str, row: Mapping[str, Any]) -> None:
        self._file.write(json.dumps({"type": kind, **row}) + "\n")


def load(lines: Iterable[str]) -> History:
    """Parse the lines that a `Recorder` wrote. Raise ValueError if one is not a valid record."""
    history = History()
    known = {op_field.name for op_field in fields(Op)}
    for number, line in enumerate(lines, 1):
        try:
            row = json.loads(line)
            kind = row.pop("type")
            if kind == "run":
                history.header = row
            elif kind == "op":
                history.ops.append(
                    Op(**{**{name: row[name] for name in known}, "outcome": Outcome(row["outcome"])})
                )
            elif kind == "fault":
                history.faults.append(FaultEvent(**row))
            elif kind == "finding":
                history.findings.append(row["text"])
            elif kind == "end":
                history.complete = True
            else:
                raise ValueError(f"unknown type {kind!r}")
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"line {number} is not a valid history record: {error}") from None
    return history
