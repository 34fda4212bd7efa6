"""Stores the progress of Celery's chords. A chord's keys share a hash tag, so they are in one shard.

    CHORD                         exists for some time after the chord has ended
    CHORD/size                    the size of the header, or 0 while its tasks are still being sent
    CHORD/added                   the number of tasks from `add_to_chord`
    CHORD/finished                the number of results
    CHORD/renewed                 exists while the keys under data/ need no new TTL
    CHORD/data/added/INDEX/TASK   marks a task that `added` includes
    CHORD/data/result/INDEX/TASK  the result of a task that `finished` includes
    CHORD/data/structure          the nested task ids of a header that contains groups

Invariant: a counter rises only in the transaction that creates the task's key, so each task counts once.

A chord expires if no task finishes for one TTL. Each task renews the counters, but renewing all results each
time would have a quadratic cost. The keys under data/ therefore live for two TTLs, and one task renews them
when half a TTL has passed. They outlive the counters by half a TTL, which leaves time for that renewal.
"""

from __future__ import annotations

import enum
from typing import Any, NamedTuple

import kvclient
from kvclient import Get, Increment, Key, Put, Range
from kvclient.contrib._key_segments import encode_segment
from kvclient.contrib._large_values import LargeValues, read, run
from kvclient.contrib._shared import clamp_ttl

_ENDED_TTL_S_MIN = 300
_ENDED_TTL_S_DEFAULT = 86_400
_RENEWAL_KEYS_MAX = 128
_RENEWAL_SIZE_BYTES_MAX = 16_000
"""The largest key and value that are renewed with others. A transaction changes the TTL of at most 2 MiB."""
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
        self._data_ttl = ttl and clamp_ttl(2 * ttl)
        self._renewed_ttl = ttl and clamp_ttl(ttl / 2)
        self._lock_name = encode_segment(prefix.decode() + group_id)
        self._ended = b"%s{%s}" % (prefix, encode_segment(group_id).encode())
        self._prefix = self._ended + b"/"
        self._size = self._prefix + b"size"
        self._added = self._prefix + b"added"
        self._finished = self._prefix + b"finished"
        self._renewed = self._prefix + b"renewed"
        self._data = self._prefix + b"data/"
        self._structure = self._data + b"structure"
        self._values = LargeValues(kv, self._prefix)
        self._is_open = (Key(self._size).exists(), Key(self._ended).absent())

    def start(self, structure: bytes | None) -> None:
        """Create the chord before its first task is sent. A running chord keeps its state.

        A frozen chord has the same id each time it is applied, so a chord that has ended starts again.
        """
        if not self._create():
            with self.lock():  # The body of the previous run can finish before its sender calls `end`.
                if self._kv.exists(self._ended):
                    self._kv.delete_prefix(self._prefix)
                    self._kv.delete(self._ended)
                    self._create()
        if structure is not None:
            run(self._values.put(self._structure, _DATA + structure, self._data_ttl))

    def set_size(self, size: int) -> None:
        """Record the size of the header. Celery knows it only just before it sends the last task."""
        self._kv.txn().if_(Key(self._ended).absent()).then(Put(self._size, str(size), ttl=self._ttl)).commit()

    def add(self, index: int | None, task_id: str) -> None:
        """Make the chord wait for one more task."""
        key = self._task_key(b"added", index, task_id)
        txn = self._kv.txn().if_(*self._is_open, Key(key).absent())
        txn.then(Put(key, _DATA, ttl=self._data_ttl), self._increment(self._added, 1)).commit()

    def count(self, index: int | None, task_id: str, result: bytes) -> Status:
        """Store the result of a task unless it already has one, and return the chord's status."""
        key = self._task_key(b"result", index, task_id)
        value = _DATA + result
        conditions = (*self._is_open, Key(key).absent())
        if len(value) > kvclient.VALUE_SIZE_BYTES_MAX:
            increment = self._increment(self._finished, 1)
            run(self._values.put_if(key, value, self._data_ttl, conditions, [increment]))
            return self.status()
        txn = self._kv.txn().if_(*conditions).then(*self._progress(1), Put(key, value, ttl=self._data_ttl))
        counted = txn.commit()
        return self._on_progress(counted) if counted else self.status()

    def status(self) -> Status:
        """Return the chord's status, and renew the chord if it is open."""
        found = self._kv.txn().if_(*self._is_open).then(*self._progress(0)).else_(Get(self._ended)).commit()
        if found:
            return self._on_progress(found)
        return Status.ENDED if found.results[0] else Status.EXPIRED

    def lock(self) -> kvclient.Lock:
        """Return the lock that a worker holds from its last check of the status until it has called `end`."""
        return self._kv.lock(self._lock_name, on_loss="notify")

    def contents(self) -> Contents | None:
        """Return what a complete chord has stored, or None if a result has expired or was deleted."""
        finished = self._kv.get(self._finished)
        stored = (run(read(self._kv, item)) for item in self._kv.range(prefix=self._data + b"result/"))
        results = [value.removeprefix(_DATA) for value in stored if value is not None]
        if finished is None or len(results) < int(finished.value):
            return None
        structure = run(self._values.get(self._structure))
        return Contents(results, structure and structure.removeprefix(_DATA))

    def end(self) -> None:
        """Replace the chord by a marker, which makes the chord ignore tasks that are redelivered later."""
        self._kv.put(self._ended, b"", ttl=max(self._ttl or _ENDED_TTL_S_DEFAULT, _ENDED_TTL_S_MIN))
        self._kv.delete_prefix(self._prefix)

    def _create(self) -> bool:
        """Create the counters and return True, unless the chord is open or has ended."""
        txn = self._kv.txn().if_(Key(self._size).absent(), Key(self._ended).absent())
        txn.then(Range(prefix=self._data, limit=1, keys_only=True))
        txn.then(*(Put(key, "0", ttl=self._ttl) for key in (self._size, self._added, self._finished)))
        created = txn.then(Put(self._renewed, "1", ttl=self._renewed_ttl)).commit()
        if created and created.results[0]:  # These results have outlived the counters of an earlier run.
            self._kv.delete_prefix(self._data)
        return bool(created)

    def _task_key(self, kind: bytes, index: int | None, task_id: str) -> bytes:
        """Return a task's key. A header may contain a frozen signature twice, so the id is not enough."""
        position = b"none" if index is None else b"%010d" % index
        return b"%s%s/%s/%s" % (self._data, kind, position, encode_segment(task_id).encode())

    def _increment(self, key: bytes, by: int) -> Increment:
        return Increment(key, by, ttl=self._ttl, keep_ttl=False)

    def _progress(self, finished: int) -> list[Increment]:
        """Return the operations that count `finished` tasks, and read and renew all counters."""
        return [
            self._increment(self._finished, finished),
            self._increment(self._size, 0),
            self._increment(self._added, 0),
            Increment(self._renewed, ttl=self._renewed_ttl),
        ]

    def _on_progress(self, outcome: kvclient.TxnResult) -> Status:
        """Derive the status from the results of `_progress`, and renew the data if it is this task's turn."""
        counters: tuple[Any, ...] = outcome.results[:4]
        finished, size, added, since_renewal = (counter.value for counter in counters)
        if size and finished >= size + added:
            return Status.COMPLETE
        if since_renewal == 1 and self._ttl:
            self._renew_data()
        return Status.RUNNING

    def _renew_data(self) -> None:
        small = []
        for item in self._kv.range(prefix=self._data):
            if item.value.startswith(_DATA) and len(item.key) + len(item.value) <= _RENEWAL_SIZE_BYTES_MAX:
                small.append(kvclient.Expire(item.key, self._data_ttl))
            else:
                run(self._values.expire(item.key, self._data_ttl))
        for start in range(0, len(small), _RENEWAL_KEYS_MAX):
            self._kv.txn().then(*small[start : start + _RENEWAL_KEYS_MAX]).commit()
