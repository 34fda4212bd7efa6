"""Applies or reverses a restore plan in the running cluster.

Invariant 44: every write is conditional on the revision that the plan last saw, so it never overwrites a
later one. The plan records each transaction before it is sent and after it has committed, so a repeated
command writes no key twice.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing

from kvclient import Client, Delete, Key, Put, PutResult, Value
from kvctl.recovery.plan_file import Change, PlanFile, State

TRANSACTION_KEYS_MAX = 64
"""A transaction has at most 128 comparisons and operations."""
TRANSACTION_SIZE_BYTES_MAX = 3 * 1024 * 1024
TTL_S_MIN = 0.1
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
    plan: PlanFile, client: Client, states: tuple[State, ...], on_progress: Callable[[int], None]
) -> int:
    """Write the keys with these states, and return how many were written. Raises the errors of the SDK."""
    try:
        plan.save(_settled(client, plan.in_flight()))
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


def _operation(change: Change) -> Put | Delete:
    value, expires_ms = _target(change)
    ttl_s = expires_ms / 1000 - time.time()
    if value is None or (expires_ms and ttl_s < TTL_S_MIN):
        return Delete(change.key)
    return Put(change.key, value, ttl=ttl_s if expires_ms else None)


def _written(change: Change, revision: int) -> Change:
    state = State.REVERSED if change.state == State.RESTORED else State.RESTORED
    return change._replace(state=state, revision=revision, is_in_flight=False)


def _write(plan: PlanFile, client: Client, changes: list[Change]) -> int:
    """Write the keys in one transaction, without those that have changed. Return their number."""
    while changes:
        plan.save(change._replace(is_in_flight=True) for change in changes)
        plan.commit()
        conditions = (Key(change.key).revision == change.revision for change in changes)
        result = client.txn().if_(*conditions).then(*map(_operation, changes)).commit()
        if result.succeeded:
            revisions = (put.revision if isinstance(put, PutResult) else 0 for put in result.results)
            plan.save(map(_written, changes, revisions))
            break
        checked = _settled(client, changes)
        plan.save(checked)
        changes = [new for new, old in zip(checked, changes, strict=True) if new.state == old.state]
    return len(changes)


def _settled(client: Client, changes: Sequence[Change]) -> list[Change]:
    """Read the keys, and return their new states."""
    found = client.get_many([change.key for change in changes]) if changes else {}
    return [_state_of(change, found[change.key]) for change in changes]


def _state_of(change: Change, live: Value | None) -> Change:
    revision = 0 if live is None else live.revision
    value, expires_ms = _target(change)
    if revision == change.revision:
        return change._replace(is_in_flight=False)
    if live is None:
        matches = value is None
    else:
        matches = live.value == value and not live.lease and (live.ttl_remaining is None) == (not expires_ms)
    if matches and change.is_in_flight:
        return _written(change, revision)
    if matches:
        return change._replace(state=State.MATCHES)
    since = "it was restored" if change.state == State.RESTORED else "the plan was made"
    return change._replace(state=State.CONFLICT, reason=f"it has changed since {since}", is_in_flight=False)
