"""Checks the promise of eventual writes from the clients' history alone, for the simulator and the nemesis.

An acknowledged eventual write takes effect, unless it loses to a write of the same key that its client had
not seen. It never overwrites a strong write that began after its acknowledgement. A later strong read
of its client does not miss it.

A client has seen its own acknowledged writes and the writes that it has read. A strong read, put or delete
also shows it the strong writes of that key that were acknowledged before. The checker uses no revision and no
timestamp, so it does not depend on how the server resolves conflicts.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from kvapi.v1 import kv_pb2

from .history import Outcome, Violation

TAKES_EFFECT = "an eventual write loses only to a write that its client had not seen"
KEEPS_STRONG = "an eventual write never overwrites a later strong write"


class Action(StrEnum):
    """The use of one key by an operation. A transaction or a range has one action for each of its keys."""

    GET = "get"
    PUT = "put"
    DELETE = "delete"
    DELETE_PREFIX = "delete prefix"
    """Writes the key only if it exists, so it may miss a pending eventual write."""
    INCREMENT = "increment"
    """Can explain any value, so it counts only as a write that another one may lose to."""
    STATUS = "status"


class Status(StrEnum):
    """The state of an eventual write according to `KV.Operation`."""

    UNDECIDED = "undecided"
    SEQUENCED = "sequenced"
    SUPERSEDED = "superseded"
    HORIZON = "superseded by the horizon"


def status_of(state: int, reason: int) -> Status:
    """Convert the state and the reason of an `OperationResponse`."""
    if state == kv_pb2.OPERATION_STATE_SUPERSEDED:
        return Status.HORIZON if reason == kv_pb2.SUPERSEDED_REASON_HORIZON else Status.SUPERSEDED
    is_sequenced = state in (kv_pb2.OPERATION_STATE_APPLIED, kv_pb2.OPERATION_STATE_SETTLED)
    return Status.SEQUENCED if is_sequenced else Status.UNDECIDED


@dataclass(eq=False)
class Access:
    """One action of a client on one key. `invoked` and `answered` are positions in the order of events."""

    client: str
    """The SDK client or the session. It is empty for a request without a token, which has seen nothing."""
    action: Action
    key: str
    value: str | None = None
    """The unique value of a put, the result of a get, or a `Status`. None means that the key is absent."""
    is_strong: bool = False
    may_expire: bool = False
    is_final: bool = False
    """True for a strong read that began after the replicas had converged."""
    operation_id: str = ""
    outcome: Outcome = Outcome.PENDING
    invoked: int = 0
    answered: int = 0

    @property
    def acknowledged(self) -> float:
        """The position of the successful response, or infinity if there was none."""
        return self.answered if self.outcome is Outcome.OK else math.inf

    def __str__(self) -> str:
        words = (
            f"[{self.invoked}-{self.answered}, {self.client or 'no session'}]",
            "final" if self.is_final else "strong" if self.is_strong else "",
            f"{self.action} {self.value!s:.30}",
            "with a TTL" if self.may_expire else "",
            self.operation_id,
            f"-> {self.outcome}",
        )
        return " ".join(filter(None, words))


def beyond_horizon(history: Iterable[Access]) -> set[str]:
    """Return the operation ids of the writes that were reported with `SUPERSEDED_REASON_HORIZON`."""
    return {
        each.operation_id for each in history if each.action is Action.STATUS and each.value == Status.HORIZON
    }


def check_promise(history: Iterable[Access], excused: Collection[str] = ()) -> list[Violation]:
    """Return the first violation of each key.

    Args:
        history: All writes of the keys, which are absent at first, and any of their reads and statuses.
        excused: The operation ids of the writes that need not take effect. These are the writes on a lost
            disk and, only in a run that fills disks, those from `beyond_horizon`.
    """
    keys: dict[str, list[Access]] = {}
    for access in sorted(history, key=lambda access: access.invoked):
        if access.outcome not in (Outcome.FAILED, Outcome.COMPARE_FAILED):
            keys.setdefault(access.key, []).append(access)
    firsts = (next(_KeyHistory(accesses).violations(excused), None) for accesses in keys.values())
    return [violation for violation in firsts if violation is not None]


class _KeyHistory:
    """The accesses of one key, and what each client had seen of them."""

    def __init__(self, accesses: list[Access]) -> None:
        self._accesses = accesses
        self._writes = [each for each in accesses if each.action not in (Action.GET, Action.STATUS)]
        completed = [each for each in accesses if each.outcome is Outcome.OK]
        self._strong_writes = [
            each for each in completed if each.is_strong and each.action in (Action.PUT, Action.DELETE)
        ]
        self._strong_reads = [each for each in completed if each.is_strong and each.action is Action.GET]
        self._sequenced_at: dict[str, int] = {}
        self._superseded: dict[str, Access] = {}
        self._seen_at: dict[tuple[str, Access], int] = {}
        for access in sorted(completed, key=lambda access: access.answered):
            if access.action is not Action.STATUS:
                for write in self._shown_by(access) if access.client else ():
                    self._seen_at.setdefault((access.client, write), access.answered)
            elif access.value != Status.UNDECIDED:
                self._sequenced_at.setdefault(access.operation_id, access.answered)
                if access.value != Status.SEQUENCED:
                    self._superseded.setdefault(access.operation_id, access)

    def _sources(self, read: Access) -> list[Access]:
        """Return the writes that can explain a read. An expiry counts as part of the put that set the TTL."""
        return [
            write
            for write in self._writes
            if write.invoked < read.answered
            if write.value == read.value
            or write.action is Action.INCREMENT
            or (read.value is None and write.may_expire)
        ]

    def _shown_by(self, access: Access) -> list[Access]:
        """Return the writes that a successful operation has certainly shown to its client."""
        earlier = []
        if access.is_strong and access.action is not Action.DELETE_PREFIX:
            earlier = [write for write in self._strong_writes if write.answered < access.invoked]
        if access.action is not Action.GET:
            return [*earlier, access]
        sources = self._sources(access)
        may_be_initial = access.value is None and not any(write.action is Action.PUT for write in earlier)
        return earlier + sources if len(sources) == 1 and not may_be_initial else earlier

    def _had_seen(self, write: Access, other: Access) -> bool:
        return self._seen_at.get((write.client, other), math.inf) < write.invoked

    def _is_due(self, write: Access, read: Access) -> bool:
        """Return True if the eventual write must have been in the log when the strong read was served."""
        is_own = bool(write.client) and write.client == read.client and write.answered < read.invoked
        return is_own or read.is_final or self._sequenced_at.get(write.operation_id, math.inf) < read.invoked

    def violations(self, excused: Collection[str]) -> Iterator[Violation]:
        """Yield the violations that the strong reads and the statuses prove."""
        promised = [
            write
            for write in self._writes
            if not write.is_strong and write.outcome is Outcome.OK
            if write.action in (Action.PUT, Action.DELETE) and write.operation_id not in excused
        ]
        for read in self._strong_reads:
            sources = [write for write in self._sources(read) if write.operation_id not in self._superseded]
            for write in promised:
                if self._is_due(write, read) and all(self._had_seen(write, source) for source in sources):
                    yield self._violation(TAKES_EFFECT, write, read)
            if not all(source.is_strong for source in sources):
                latest = max(source.acknowledged for source in sources)
                for write in self._strong_writes:
                    if latest < write.invoked and write.answered < read.invoked:
                        yield self._violation(KEEPS_STRONG, write, read)
        for write in promised:
            if status := self._superseded.get(write.operation_id):
                others = (each for each in reversed(self._writes) if each.invoked < status.answered)
                if all(other is write or self._had_seen(write, other) for other in others):
                    yield self._violation(TAKES_EFFECT, write, status)

    def _violation(self, rule: str, write: Access, evidence: Access) -> Violation:
        position = self._accesses.index(write)
        headline = f"key {write.key!r}: {write} is lost, as shown by {evidence}. Operations around the write:"
        nearby = self._accesses[max(0, position - 6) : position + 7]
        return Violation(rule, "\n    ".join([headline, *map(str, nearby)]))
