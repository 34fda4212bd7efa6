"""Stores the progress of Celery's chords. A chord's keys share a hash tag, so they are in one shard.

    CHORD                         marks the end of the chord, unless CHORD/unsent exists; holds a random id
    CHORD:lock/...                the lock of the worker that sends or fails the body
    CHORD/unsent                  is created with the marker, and deleted after the body was sent or failed
    CHORD/size                    the size of the header, or 0 while its tasks are still being sent
    CHORD/added                   the number of tasks from `add_to_chord`
    CHORD/finished                the number of results
    CHORD/renewal                 is empty if the keys under data/ need no new TTL, or names their renewer
    CHORD/data/added/INDEX/TASK   marks a task that `added` includes
    CHORD/data/result/INDEX/TASK  the result of a task that `finished` includes
    CHORD/data/structure          the nested task ids of a header that contains groups

Invariant: a counter rises only in the transaction that creates the task's key, so each task counts once.
A chord is open while its size exists. Only deletes record its end, because a full store still accepts them.

A chord expires if no task finishes for one TTL. Each task renews the counters, but renewing all results each
time would have a quadratic cost. The keys under data/ therefore live for three TTLs, and one task renews them
when half a TTL has passed. It claims the renewal for a tenth of a TTL. If it fails, its own retry or the
first task after the claim repeats it. That task finishes within 0.5 + 1 + 0.1 + 1 TTLs of the last renewal,
so the data outlasts one failed renewal.
"""

from __future__ import annotations

import contextlib
import enum
import secrets
from collections.abc import Iterator
from typing import Any, NamedTuple

import kvclient
from kvclient import Delete, Expire, Get, Increment, Key, Put, Range
from kvclient.contrib._key_segments import encode_segment
from kvclient.contrib._large_values import LargeValues, read, run
from kvclient.contrib._shared import clamp_ttl

_ENDED_TTL_S_MIN = 86_400
"""A broker can redeliver a task long after its result has expired. Redis does so after an hour by default."""
_LOCK_WAIT_S = 5.0
_LOCK_ATTEMPTS = 6
"""Together, the attempts outlast the 15 s for which a dead worker keeps the lock."""
_RENEWAL_KEYS_MAX = 128
_RENEWAL_SIZE_BYTES_MAX = 16_000
"""The largest key and value that are renewed with others. One transaction renews at most 3.5 MiB."""
_DATA = b"="
"""Precedes each value under data/, which distinguishes it from the manifest of a large value."""


class Status(enum.Enum):
    """The state of a chord."""

    RUNNING = enum.auto()
    COMPLETE = enum.auto()
    """All tasks have finished, but no worker has recorded that it sent or failed the body."""
    EXPIRED = enum.auto()
    ENDED = enum.auto()


class Contents(NamedTuple):
    """The serialized results of a chord in the order of their indexes, and the structure of its header."""

    results: list[bytes]
    structure: bytes | None


class Chord:
    """The stored state of one chord. Every method may be repeated after an error.

    Args:
        kv: The client.
        prefix: The start of the keys of all chords.
        group_id: The id of the chord's header.
        ttl: The seconds after which a chord without progress expires, or None for never.
    """

    def __init__(self, kv: kvclient.Client, prefix: bytes, group_id: str, ttl: float | None) -> None:
        self._kv = kv
        self._ttl = ttl
        self._data_ttl = ttl and clamp_ttl(3 * ttl)
        self._renewed_ttl = ttl and clamp_ttl(ttl / 2)
        self._claim_ttl = ttl and clamp_ttl(ttl / 10)
        self._ended_ttl = max(ttl or 0, _ENDED_TTL_S_MIN)
        self._ended = b"%s{%s}" % (prefix, encode_segment(group_id).encode())
        self._prefix = self._ended + b"/"
        self._size = self._prefix + b"size"
        self._added = self._prefix + b"added"
        self._finished = self._prefix + b"finished"
        self._renewal = self._prefix + b"renewal"
        self._unsent = self._prefix + b"unsent"
        self._data = self._prefix + b"data/"
        self._structure = self._data + b"structure"
        self._values = LargeValues(kv, self._prefix)
        self._is_open = Key(self._size).exists()
        self._marker_id = b""
        """The value of the marker that `prepare_end` has written or found. Each run has its own."""

    def start(self, structure: bytes | None) -> None:
        """Create the chord before its first task is sent. A running chord keeps its state.

        A frozen chord has the same id each time it is applied, so a chord that has ended starts again.
        """
        if not self._create():
            with self.lock():  # The body of the previous run can finish before its sender calls `end`.
                if self._kv.exists(self._ended) and not self._kv.exists(self._size):
                    self._kv.delete_prefix(self._prefix)
                    self._kv.delete(self._ended)
                    self._create()
        if structure is not None:
            run(self._values.put(self._structure, _DATA + structure, self._data_ttl))

    def set_size(self, size: int) -> None:
        """Record the size of the header, and renew the chord. Do nothing unless the chord is open.

        Celery calls this just before it sends the last task, and always after `start`. It also calls it for
        a group at the end of a chain in the header, whose id belongs to no chord.
        """
        txn = self._kv.txn().if_(self._is_open).then(Put(self._size, str(size), ttl=self._ttl))
        txn.then(self._increment(self._finished, 0), self._increment(self._added, 0), Get(self._renewal))
        if outcome := txn.commit():
            self._maybe_renew(outcome.results[-1], self._size)

    def add(self, index: int | None, task_id: str) -> None:
        """Make the chord wait for one more task."""
        key = self._task_key(b"added", index, task_id)
        txn = self._kv.txn().if_(self._is_open, Key(key).absent())
        txn.then(Put(key, _DATA, ttl=self._data_ttl), self._increment(self._added, 1)).commit()

    def count(self, index: int | None, task_id: str, result: bytes) -> Status:
        """Store the result of a task unless it already has one, and return the chord's status."""
        key = self._task_key(b"result", index, task_id)
        value = _DATA + result
        conditions = (self._is_open, Key(key).absent())
        if len(value) > kvclient.VALUE_SIZE_BYTES_MAX:
            increment = self._increment(self._finished, 1)
            run(self._values.put_if(key, value, self._data_ttl, conditions, [increment]))
            return self.status(key)
        txn = self._kv.txn().if_(*conditions).then(*self._progress(1), Put(key, value, ttl=self._data_ttl))
        counted = txn.commit()
        return self._on_progress(counted, key) if counted else self.status(key)

    def status(self, renewer: bytes = b"unnamed") -> Status:
        """Return the chord's status, and renew an open chord. `renewer` identifies the caller in a retry."""
        txn = self._kv.txn().if_(self._is_open).then(*self._progress(0))
        if found := txn.else_(Get(self._ended), Get(self._unsent)).commit():
            return self._on_progress(found, renewer)
        ended, unsent = found.results
        return Status.ENDED if ended and not unsent else Status.EXPIRED

    @contextlib.contextmanager
    def lock(self) -> Iterator[kvclient.Lock]:
        """Hold the lock that a worker needs from its last check of the status until it has called `end`."""
        # The namespace keeps the lock among the keys that the user may write.
        lock = self._kv.namespace(self._ended + b":").lock("body", on_loss="notify")
        for _ in range(_LOCK_ATTEMPTS):
            if lock.acquire(wait_timeout=_LOCK_WAIT_S):
                try:
                    yield lock
                finally:
                    lock.release()
                return
            self._kv.exists(self._ended)  # A lock waits through an outage, but this read raises its error.
        if not lock.locked():  # No holder will send the body.
            raise kvclient.Unavailable("the chord's lock is free, but could not be acquired", key=self._ended)
        raise kvclient.LockTimeout(
            f"the chord's lock was not free within {_LOCK_ATTEMPTS * _LOCK_WAIT_S:g} s; check whether the "
            "worker that sends the body can reach the broker, or enable result_backend_always_retry",
            key=self._ended,
        )

    def contents(self) -> Contents | None:
        """Return what a complete chord has stored, or None if a result has expired or was deleted."""
        finished = self._kv.get(self._finished)
        stored = (run(read(self._kv, item)) for item in self._kv.range(prefix=self._data + b"result/"))
        results = [value.removeprefix(_DATA) for value in stored if value is not None]
        if finished is None or len(results) < int(finished.value):
            return None
        structure = run(self._values.get(self._structure))
        return Contents(results, structure and structure.removeprefix(_DATA))

    def prepare_end(self) -> bool:
        """Write the marker, so that `end` needs no space. Return False if the chord has ended already."""
        keys = (self._unsent, self._ended)
        new_id = secrets.token_hex(8).encode()
        txn = self._kv.txn().if_(Key(self._ended).absent())
        txn.then(*(Put(key, new_id, ttl=self._ended_ttl) for key in keys))
        txn.else_(Get(self._unsent), Get(self._size), Get(self._ended))
        created = txn.else_(*(Expire(key, self._ended_ttl) for key in keys)).commit()
        self._marker_id = new_id if created else created.results[2].value
        return bool(created) or any(created.results[:2])

    def end(self) -> None:
        """Delete all but the marker, which makes the chord ignore tasks that are redelivered later."""
        # Without this marker, the chord has started again, and a retry of this method must not delete it.
        txn = self._kv.txn().if_(Key(self._ended).value == self._marker_id)
        if txn.then(Delete(self._size), Delete(self._unsent)).commit():
            self._kv.delete_prefix(self._prefix)

    def _create(self) -> bool:
        """Create the counters and return True, unless the chord is open or has ended."""
        txn = self._kv.txn().if_(Key(self._size).absent(), Key(self._ended).absent())
        txn.then(Range(prefix=self._data, limit=1, keys_only=True))
        txn.then(*(Put(key, "0", ttl=self._ttl) for key in (self._size, self._added, self._finished)))
        created = txn.then(Put(self._renewal, b"", ttl=self._renewed_ttl)).commit()
        if created and created.results[0]:  # These results have outlived the counters of an earlier run.
            self._kv.delete_prefix(self._data)
        return bool(created)

    def _task_key(self, kind: bytes, index: int | None, task_id: str) -> bytes:
        """Return a task's key. A header may contain a frozen signature twice, so the id is not enough."""
        position = b"none" if index is None else b"%010d" % index
        return b"%s%s/%s/%s" % (self._data, kind, position, encode_segment(task_id).encode())

    def _increment(self, key: bytes, by: int) -> Increment:
        return Increment(key, by, ttl=self._ttl, keep_ttl=False)

    def _progress(self, finished: int) -> list[Increment | Get]:
        """Return the operations that count `finished` tasks, and read and renew all counters."""
        return [
            self._increment(self._finished, finished),
            self._increment(self._size, 0),
            self._increment(self._added, 0),
            Get(self._renewal),
        ]

    def _on_progress(self, outcome: kvclient.TxnResult, renewer: bytes) -> Status:
        """Derive the status from the results of `_progress`, and renew the data if that is due."""
        results: tuple[Any, ...] = outcome.results
        finished, size, added = (counter.value for counter in results[:3])
        if size and finished >= size + added:
            return Status.COMPLETE
        self._maybe_renew(results[3], renewer)
        return Status.RUNNING

    def _maybe_renew(self, renewal: Any, renewer: bytes) -> None:
        """Renew the data, unless `renewal` shows that this is not due or that another caller is doing it."""
        if not self._ttl or (renewal is not None and renewal.value != renewer):
            return
        if renewal is None:
            claim = self._kv.txn().if_(self._is_open, Key(self._renewal).absent())
            if not claim.then(Put(self._renewal, renewer, ttl=self._claim_ttl)).commit():
                return
        self._renew_data()
        self._kv.txn().if_(self._is_open).then(Put(self._renewal, b"", ttl=self._renewed_ttl)).commit()

    def _renew_data(self) -> None:
        small = []
        for item in self._kv.range(prefix=self._data):
            if item.value.startswith(_DATA) and len(item.key) + len(item.value) <= _RENEWAL_SIZE_BYTES_MAX:
                small.append(Expire(item.key, self._data_ttl))
            else:
                run(self._values.expire(item.key, self._data_ttl))
        for start in range(0, len(small), _RENEWAL_KEYS_MAX):
            self._kv.txn().then(*small[start : start + _RENEWAL_KEYS_MAX]).commit()
