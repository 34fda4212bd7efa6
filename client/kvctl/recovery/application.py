"""Applies or reverses a restore plan in the running cluster.

Invariant 44: every write is conditional on the revision that the plan last saw, so it never overwrites a
later one. The plan records each transaction before it is sent and after it has committed, so a repeated
command writes no key twice. A missing key has no revision, so `Deletions` shows whether it has changed. If
it cannot show that, the key is unchecked, and only the operator can decide to create it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from itertools import filterfalse

from kvclient import Client, CompareFailed, Delete, DeleteResult, Key, KvError, Put, PutResult, Value
from kvctl.recovery.deletions import Deletions
from kvctl.recovery.plan_file import DELETED_AGAIN, TTL_ENDED, UNCHECKED, Change, PlanFile, State

TRANSACTION_KEYS_MAX = 64
"""A transaction has at most 128 comparisons and operations."""
TRANSACTION_SIZE_BYTES_MAX = 3 * 1024 * 1024
TTL_S_MIN = 0.1
CHANGED_SINCE_RESTORE = "it has changed since it was restored"
CHANGED_SINCE_PLAN = "it has changed since the plan was made"
TO_APPLY = (State.PLANNED, State.REVERSED)
TO_REVERSE = (State.RESTORED,)


def _first_transaction(changes: Iterable[Change]) -> tuple[list[Change], bool]:
    """Return the first keys that fit into a transaction, and True if there are no others."""
    taken: list[Change] = []
    size_bytes = 0
    for change in changes:
        size_bytes += 2 * len(change.key) + len(change.before or b"") + len(change.after or b"")
        if taken and (len(taken) == TRANSACTION_KEYS_MAX or size_bytes > TRANSACTION_SIZE_BYTES_MAX):
            return taken, False
        taken.append(change)
    return taken, True


def is_atomic(plan: PlanFile) -> bool:
    """Return True if one transaction applies or reverses the whole plan."""
    with closing(plan.following(None, TO_APPLY + TO_REVERSE)) as changes:
        return _first_transaction(changes)[1]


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
        try:
            # The keys in flight are settled later, so that the plan's own deletes among them mark no key.
            self._deletions.start()
            self._settle_interruption(plan.in_flight())
            done = 0
            last: Change | None = None
            while changes := self._next_transaction(last, states):
                last = changes[-1]
                self._write(changes)
                done += len(changes)
                on_progress(done)
            if self._accepts_unchecked:
                plan.accept_created_unchecked()
        finally:
            plan.commit()

    def count_withheld(self, states: tuple[State, ...]) -> int:
        """Return the number of keys with these states that the run does not create, as they are unchecked."""
        return sum(map(self._is_withheld, self._plan.changes(*states)))

    def _is_withheld(self, change: Change) -> bool:
        if self._accepts_unchecked or change.reason != UNCHECKED or change.revision:
            return False
        return _target(change)[0] is not None and not _has_expired(change)

    def _next_transaction(self, last: Change | None, states: tuple[State, ...]) -> list[Change]:
        self._deletions.record()
        if last is None and is_atomic(self._plan) and self.count_withheld(states):
            return []  # The operator may accept the withheld keys, and was promised a single transaction.
        with closing(self._plan.following(last, states)) as waiting:
            return _first_transaction(filterfalse(self._is_withheld, waiting))[0]

    def _write(self, changes: list[Change]) -> None:
        """Write the keys in one transaction, without those that have changed."""
        plan = self._plan
        left_out = {change.key: outcome for change in changes if (outcome := _without_write(change))}
        while True:
            plan.save(left_out.values())
            changes = [change for change in changes if change.key not in left_out]
            if not changes:
                return
            plan.save(change._replace(is_in_flight=True) for change in changes)
            plan.commit()
            conditions = (Key(change.key).revision == change.revision for change in changes)
            try:
                result = self._client.txn().if_(*conditions).then(*map(_operation, changes)).commit()
            except KvError as error:
                if error.definite:
                    plan.save(changes)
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
        """Record a committed transaction, and take back its writes of keys that had just been deleted."""
        writes = list(zip(changes, results, strict=True))
        events = {
            change.key: result.revision
            for change, result in writes
            if change.revision or isinstance(result, PutResult)  # The delete of a missing key has no event.
        }
        revisions = {
            change: result.revision if isinstance(result, PutResult) else 0 for change, result in writes
        }
        overtaken = self._deletions.confirm(events)
        if overtaken is None:
            self.written += len(changes)
            return self._plan.save(self._checked_afterwards(revisions))
        outcomes = []
        for change, revision in revisions.items():
            if change.key in overtaken:
                with suppress(CompareFailed):
                    self._client.delete(change.key, if_revision=revision)
                outcomes.append(_conflict(change._replace(reason=DELETED_AGAIN)))
            else:
                outcomes.append(_written(change, revision))
                self.written += 1
        self._plan.save(outcomes)

    def _settle_interruption(self, changes: Sequence[Change]) -> None:
        """Find out whether the transaction with these keys has committed, and record their new states.

        It has not if a key still has its old revision, which does not show for a missing key. Otherwise it
        has if any key has its planned value, and the other keys have then changed since.
        """
        found = _read(self._client, changes)
        is_unchanged = any(live is not None and live.revision == change.revision for change, live in found)
        revisions = {change: _revision(live) for change, live in found if _matches(change, live)}
        if is_unchanged or not revisions:
            self._plan.save(change._replace(is_in_flight=False) for change in changes)
        else:
            conflicts = [_conflict(change) for change in changes if change not in revisions]
            self._plan.save(conflicts + self._checked_afterwards(revisions))

    def _checked_afterwards(self, revisions: Mapping[Change, int]) -> list[Change]:
        """Return the states after a transaction that no watch has reported. A deleted key has revision 0.

        A key with an unexpected deletion is not deleted again, because another client may have written it.
        """
        deletions = self._deletions.count_before_start({change.key for change in revisions})
        outcomes = []
        for change, revision in revisions.items():
            is_overwrite = change.revision != 0 and revision != 0
            own_deletions = int(change.revision != 0)
            is_checked = is_overwrite or (deletions is not None and deletions[change.key] == own_deletions)
            outcomes.append(_written(change if is_checked else change._replace(reason=UNCHECKED), revision))
        return outcomes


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
    return change._replace(state=state, revision=revision, reason=reason, is_in_flight=False)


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
    return change._replace(state=State.CONFLICT, reason=reason, is_in_flight=False)
