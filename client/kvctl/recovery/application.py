"""Applies or reverses a restore plan in the running cluster.

Invariant 44: every write is conditional on the revision that the plan last saw, so it never overwrites a
later one. The plan records each transaction before it is sent and after it has committed, so a repeated
command writes no key twice. A missing key has no revision, so the caller lists the deletions since the plan.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing

from kvclient import Client, Delete, Key, KvError, Put, PutResult, Value
from kvctl.recovery.plan_file import TTL_ENDED, Change, PlanFile, State

TRANSACTION_KEYS_MAX = 64
"""A transaction has at most 128 comparisons and operations."""
TRANSACTION_SIZE_BYTES_MAX = 3 * 1024 * 1024
TTL_S_MIN = 0.1
CHANGED_SINCE_RESTORE = "it has changed since it was restored"
DELETED_SINCE_PLAN = "it has been deleted again since the plan was made"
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


def is_atomic(plan: PlanFile, states: tuple[State, ...]) -> bool:
    """Return True if one transaction writes all keys with these states."""
    with closing(plan.following(None, states)) as changes:
        return _first_transaction(changes)[1]


def apply(
    plan: PlanFile,
    client: Client,
    states: tuple[State, ...],
    deleted: Iterable[bytes],
    on_progress: Callable[[int], None],
) -> int:
    """Write the keys with these states, and return how many were written. Raises the errors of the SDK.

    `deleted` yields the keys that have been deleted since the plan was made. They are not created.
    """
    try:
        plan.save(_after_interruption(client, plan.in_flight()))
        for change in filter(None, map(plan.creating, deleted)):
            plan.save([change._replace(state=State.CONFLICT, reason=DELETED_SINCE_PLAN)])
        written = 0
        done = 0
        last: Change | None = None
        while True:
            with closing(plan.following(last, states)) as waiting:
                changes, _ = _first_transaction(waiting)
            if not changes:
                return written
            last = changes[-1]
            written += _write(plan, client, changes)
            done += len(changes)
            on_progress(done)
    finally:
        plan.commit()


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


def _written(change: Change, revision: int) -> Change:
    state = State.REVERSED if change.state == State.RESTORED else State.RESTORED
    return change._replace(state=state, revision=revision, is_in_flight=False)


def _write(plan: PlanFile, client: Client, changes: list[Change]) -> int:
    """Write the keys in one transaction, without those that have changed. Return their number."""
    ended = [change for change in changes if change.state != State.RESTORED and _has_expired(change)]
    plan.save(change._replace(state=State.KEPT, reason=TTL_ENDED) for change in ended)
    changes = [change for change in changes if change not in ended]
    while changes:
        plan.save(change._replace(is_in_flight=True) for change in changes)
        plan.commit()
        conditions = (Key(change.key).revision == change.revision for change in changes)
        try:
            result = client.txn().if_(*conditions).then(*map(_operation, changes)).commit()
        except KvError as error:
            if error.definite:
                plan.save(changes)
            raise
        if result.succeeded:
            revisions = (put.revision if isinstance(put, PutResult) else 0 for put in result.results)
            plan.save(map(_written, changes, revisions, strict=True))
            break
        plan.save(changes)
        changed = {
            change.key: change._replace(state=State.MATCHES) if _matches(change, live) else _conflict(change)
            for change, live in _read(client, changes)
            if _revision(live) != change.revision
        }
        plan.save(changed.values())
        changes = [change for change in changes if change.key not in changed]
    return len(changes)


def _after_interruption(client: Client, changes: Sequence[Change]) -> list[Change]:
    """Find out whether the transaction with these keys has committed, and return their new states.

    It has not if a key still has its old revision, which does not show for a missing key. Otherwise it has if
    any key has its planned value, and the other keys have then changed since.
    """
    found = _read(client, changes)
    is_unchanged = any(live is not None and live.revision == change.revision for change, live in found)
    if is_unchanged or not any(_matches(change, live) for change, live in found):
        return [change._replace(is_in_flight=False) for change in changes]
    return [
        _written(change, _revision(live)) if _matches(change, live) else _conflict(change)
        for change, live in found
    ]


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
    was_restored = change.state == State.RESTORED
    reason = CHANGED_SINCE_RESTORE if was_restored else "it has changed since the plan was made"
    return change._replace(state=State.CONFLICT, reason=reason, is_in_flight=False)
