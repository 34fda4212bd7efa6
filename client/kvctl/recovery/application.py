"""Applies or reverses a restore plan in the running cluster.

Invariant 44: every write is conditional on the revision that the plan last saw, so it never overwrites a
later one. A missing key has no revision, so `Deletions` shows whether it has changed.

The plan records each transaction with a trace id before it is sent. Watch events carry that id, so a repeated
command can tell the transaction's writes from equal ones of other clients. If the nodes no longer have the
events of a key, the key is unchecked, and only the operator can decide to write it.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import filterfalse

from opentelemetry import trace

from kvclient import Change as Event
from kvclient import (
    ChangeKind,
    Client,
    CompareFailed,
    Delete,
    DeleteResult,
    Key,
    KvError,
    Put,
    PutResult,
    Value,
)
from kvctl.recovery.deletions import Deletions
from kvctl.recovery.plan_file import DELETED_AGAIN, TTL_ENDED, UNCHECKED, Change, PlanFile, State

TRANSACTION_KEYS_MAX = 64
"""A transaction has at most 128 comparisons and operations."""
TRANSACTION_SIZE_BYTES_MAX = 3 * 1024 * 1024
PART_SIZE_BYTES_MAX = 256 * 1024
"""Limits the transactions of a larger plan, so that their events are buffered until the watch reads them."""
TTL_S_MIN = 0.1
CHANGED_SINCE_RESTORE = "it has changed since it was restored"
CHANGED_SINCE_PLAN = "it has changed since the plan was made"
TO_APPLY = (State.PLANNED, State.REVERSED)
TO_REVERSE = (State.RESTORED,)


def _first_transaction(changes: Iterable[Change], size_bytes_max: int) -> tuple[list[Change], bool]:
    """Return the first keys that fit into a transaction, and True if there are no others."""
    taken: list[Change] = []
    size_bytes = 0
    for change in changes:
        size_bytes += 2 * len(change.key) + len(change.before or b"") + len(change.after or b"")
        if taken and (len(taken) == TRANSACTION_KEYS_MAX or size_bytes > size_bytes_max):
            return taken, False
        taken.append(change)
    return taken, True


def is_atomic(plan: PlanFile) -> bool:
    """Return True if one transaction applies or reverses the whole plan."""
    with closing(plan.following(None, TO_APPLY + TO_REVERSE)) as changes:
        return _first_transaction(changes, TRANSACTION_SIZE_BYTES_MAX)[1]


class Application:
    """One run of a plan. Its methods raise `CliError` and the errors of the SDK."""

    def __init__(self, plan: PlanFile, client: Client, deletions: Deletions, accepts_unchecked: bool) -> None:
        self._plan = plan
        self._client = client
        self._deletions = deletions
        self._accepts_unchecked = accepts_unchecked
        self.written = 0
        """The number of keys that this run has written."""

    def run(self, states: tuple[State, ...], on_progress: Callable[[int], None]) -> None:
        """Write the keys with these states. `on_progress` receives the number of finished keys."""
        plan = self._plan
        self._deletions.start()
        self._settle()
        self._deletions.record()
        atomic = is_atomic(plan)
        # If the operator accepts the withheld keys later, an atomic plan must still be a single transaction.
        if not (atomic and self.count_withheld(states)):
            size_bytes_max = TRANSACTION_SIZE_BYTES_MAX if atomic else PART_SIZE_BYTES_MAX
            done = 0
            last: Change | None = None
            while changes := self._next_transaction(last, states, size_bytes_max):
                last = changes[-1]
                self._write(changes)
                # The plan is not committed in between, or a later run would see its deletes as a client's.
                self._deletions.record()
                done += len(changes)
                on_progress(done)
        if self._accepts_unchecked:
            plan.accept_written_unchecked()
        plan.commit()

    def count_withheld(self, states: tuple[State, ...]) -> int:
        """Return the number of keys with these states that the run does not write, as they are unchecked."""
        return sum(map(self._is_withheld, self._plan.changes(*states)))

    def _is_withheld(self, change: Change) -> bool:
        return change.reason == UNCHECKED and not self._accepts_unchecked and _without_write(change) is None

    def _next_transaction(
        self, last: Change | None, states: tuple[State, ...], size_bytes_max: int
    ) -> list[Change]:
        with closing(self._plan.following(last, states)) as waiting:
            return _first_transaction(filterfalse(self._is_withheld, waiting), size_bytes_max)[0]

    def _write(self, changes: list[Change]) -> None:
        """Write the keys in one transaction, without those that have changed."""
        plan = self._plan
        left_out = {change.key: outcome for change in changes if (outcome := _without_write(change))}
        while True:
            plan.save(left_out.values())
            changes = [change for change in changes if change.key not in left_out]
            if not changes:
                return
            conditions = (Key(change.key).revision == change.revision for change in changes)
            txn = self._client.txn().if_(*conditions).then(*map(_operation, changes))
            with _new_trace() as trace_id:
                plan.save(change._replace(trace_id=trace_id) for change in changes)
                plan.commit()
                try:
                    result = txn.commit()
                except KvError as error:
                    if error.definite:
                        plan.save(changes)
                        plan.commit()
                    raise
            if result.succeeded:
                return self._confirm(changes, result.results)
            plan.save(changes)
            left_out = {
                change.key: change._replace(state=State.MATCHES, reason="")
                if _matches(change, live)
                else _conflict(change)
                for change, live in _read(self._client, changes)
                if _revision(live) != change.revision
            }

    def _confirm(self, changes: list[Change], results: Sequence[PutResult | DeleteResult]) -> None:
        """Record a committed transaction once the watch has reported it."""
        writes = list(zip(changes, results, strict=True))
        events = {
            change.key: result.revision
            for change, result in writes
            if change.revision or isinstance(result, PutResult)  # The delete of a missing key has no event.
        }
        overtaken = self._deletions.confirm(events)
        if overtaken is None:
            return self._settle()
        outcomes = [
            self._after_write(
                change, result.revision if isinstance(result, PutResult) else 0, change.key in overtaken
            )
            for change, result in writes
        ]
        self._plan.save(outcomes)
        self.written += len(changes) - len(overtaken)

    def _after_write(self, change: Change, revision: int, is_overtaken: bool) -> Change:
        """Return a key's state after the plan's write. Take that back if the key had just been deleted."""
        if not is_overtaken:
            return _written(change, revision)
        with suppress(CompareFailed):
            self._client.delete(change.key, if_revision=revision)
        return _conflict(change._replace(reason=DELETED_AGAIN))

    def _settle(self) -> None:
        """Record the outcome of the transaction that is in flight, but that no watch has reported."""
        changes = self._plan.in_flight()
        if not changes:
            return
        histories = self._deletions.histories(change.key for change in changes)
        if histories is not None:
            outcomes = [self._after_events(change, histories[change.key]) for change in changes]
        else:
            outcomes = [
                _written(change._replace(reason=UNCHECKED), _revision(live))
                if _revision(live) != change.revision and _matches(change, live)
                else change._replace(trace_id="")
                for change, live in _read(self._client, changes)
            ]
        self._plan.save(outcomes)

    def _after_events(self, change: Change, events: Sequence[Event]) -> Change:
        """Return the state of a key in flight, given its events since the plan's cut."""
        own = next((at for at, event in enumerate(events) if change.trace_id in event.traceparent), None)
        if own is None:
            return change._replace(trace_id="")
        is_delete = [event.kind is ChangeKind.DELETE for event in events]
        if is_delete[own]:
            outcome = _written(change, 0)
            return outcome._replace(reason=DELETED_AGAIN) if any(is_delete[own + 1 :]) else outcome
        return self._after_write(change, events[own].revision, not change.revision and any(is_delete[:own]))


@contextmanager
def _new_trace() -> Iterator[str]:
    """Make the SDK's requests part of a new trace that is not sampled, and yield its id in hexadecimal."""
    context = trace.SpanContext(secrets.randbits(128), secrets.randbits(64), is_remote=False)
    with trace.use_span(trace.NonRecordingSpan(context)):
        yield trace.format_trace_id(context.trace_id)


def _target(change: Change) -> tuple[bytes | None, int]:
    """Return the value and the expiry that the key's next write gives it."""
    if change.state == State.RESTORED:
        return change.before, change.before_expires_ms
    return change.after, change.after_expires_ms


def _has_expired(change: Change) -> bool:
    _, expires_ms = _target(change)
    return 0 < expires_ms / 1000 < time.time() + TTL_S_MIN


def _operation(change: Change) -> Put | Delete:
    value, expires_ms = _target(change)
    if value is None or (change.state == State.RESTORED and _has_expired(change)):
        return Delete(change.key)
    return Put(change.key, value, ttl=max(TTL_S_MIN, expires_ms / 1000 - time.time()) if expires_ms else None)


def _without_write(change: Change) -> Change | None:
    """Return the key's final state if it is already known that it must not be written."""
    if change.reason == DELETED_AGAIN:
        return _conflict(change)
    if change.state != State.RESTORED and _has_expired(change):
        return change._replace(state=State.KEPT, reason=TTL_ENDED)
    return None


def _written(change: Change, revision: int) -> Change:
    """Return the key's state after its write. An unchecked key stays so until the operator accepts it."""
    state = State.REVERSED if change.state == State.RESTORED else State.RESTORED
    reason = UNCHECKED if change.reason == UNCHECKED else ""
    return change._replace(state=state, revision=revision, reason=reason, trace_id="")


def _read(client: Client, changes: Sequence[Change]) -> list[tuple[Change, Value | None]]:
    found = client.get_many([change.key for change in changes]) if changes else {}
    return [(change, found[change.key]) for change in changes]


def _revision(live: Value | None) -> int:
    return 0 if live is None else live.revision


def _matches(change: Change, live: Value | None) -> bool:
    """Return True if the key is as its next write would leave it."""
    value, expires_ms = _target(change)
    if live is None:
        return value is None
    return live.value == value and not live.lease and (live.ttl_remaining is None) == (not expires_ms)


def _conflict(change: Change) -> Change:
    if change.state == State.RESTORED:
        reason = CHANGED_SINCE_RESTORE
    else:
        reason = DELETED_AGAIN if change.reason == DELETED_AGAIN else CHANGED_SINCE_PLAN
    return change._replace(state=State.CONFLICT, reason=reason, trace_id="")
