"""The transaction lock table of one shard, and the wound-wait rule (Rosenkrantz, Stearns and Lewis 1978).

Written keys are locked exclusively, and read keys are locked shared. A range read takes a shared lock on the
whole interval, including missing keys, so that no phantom can appear before the transaction ends.

Invariant: the table never holds conflicting locks of two transactions. This is strict two-phase locking. A
vote takes the locks and the transaction's resolution releases them, so transactions serialize in the order in
which they are resolved.

A transaction that writes a key of a keyspace also locks the keyspace's revision. It gets its revision only
when it is resolved, and its client may have its response before that. No other change of the keyspace may
therefore come between the vote and the resolution (invariant 32).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvcommon.keyspaces import KEY_PREFIX
from kvnode.invariant import invariant
from kvnode.types import Txn, Value


def revision_lock_of(key: bytes) -> bytes:
    """Return the key that stands for the revision of the key's keyspace, or b"" if it is not in one.

    That key is the keyspace's prefix. The result does not depend on whether the keyspace exists.
    """
    return key[: key.find(b"}") + 1] if key.startswith(KEY_PREFIX) else b""


class Interval(NamedTuple):
    """The keys in [start, end). An `end` of None means no upper bound."""

    start: bytes
    end: bytes | None

    def holds(self, key: bytes) -> bool:
        """Return True if the key is in the interval."""
        return self.start <= key and (self.end is None or key < self.end)


class Locks(Value):
    """The locks that one transaction needs in one shard."""

    __slots__ = ("ranges", "reads", "writes")

    def __init__(
        self, writes: tuple[bytes, ...] = (), reads: tuple[bytes, ...] = (), ranges: tuple[Interval, ...] = ()
    ) -> None:
        self.writes = writes
        self.reads = reads
        self.ranges = ranges

    def _fields(self) -> tuple[object, ...]:
        return self.writes, self.reads, self.ranges

    def cover(self, key: bytes) -> bool:
        """Return True if any of the locks covers the key."""
        if key in self.writes or key in self.reads or revision_lock_of(key) in self.writes:
            return True
        return any(interval.holds(key) for interval in self.ranges)


class LockTable:
    """The locks held in one shard, indexed by transaction and by key."""

    def __init__(self) -> None:
        self._held: dict[Txn, Locks] = {}
        self._writers: dict[bytes, Txn] = {}
        self._readers: dict[bytes, dict[Txn, None]] = {}
        self._ranges: dict[Txn, tuple[Interval, ...]] = {}

    def __bool__(self) -> bool:
        """Return True if any transaction holds locks."""
        return bool(self._held)

    def __contains__(self, txn: Txn) -> bool:
        return txn in self._held

    @property
    def count(self) -> int:
        """The number of key locks and range locks held."""
        return len(self._writers) + sum(map(len, self._readers.values())) + self.ranges

    @property
    def write_locks(self) -> int:
        """The number of exclusive locks held."""
        return len(self._writers)

    @property
    def ranges(self) -> int:
        """The number of range locks held."""
        return sum([len(intervals) for intervals in self._ranges.values()]) if self._ranges else 0

    def held(self, txn: Txn) -> Locks:
        """Return the locks that the transaction holds."""
        return self._held.get(txn, Locks())

    def take(self, txn: Txn, locks: Locks) -> None:
        """Grant the locks to a transaction. They must not conflict with any held lock."""
        invariant(txn not in self._held, "transaction %s takes locks twice", txn)
        conflicts = self.conflicts(locks)
        invariant(not conflicts, "transaction %s takes locks that %s holds", txn, conflicts)
        self._held[txn] = locks
        for key in locks.writes:
            self._writers[key] = txn
        for key in locks.reads:
            self._readers.setdefault(key, {})[txn] = None
        if locks.ranges:
            self._ranges[txn] = locks.ranges

    def release(self, txn: Txn) -> None:
        """Release all locks of a transaction."""
        locks = self._held.get(txn)
        if locks is None:
            return
        del self._held[txn]
        for key in locks.writes:
            del self._writers[key]
        for key in locks.reads:
            readers = self._readers[key]
            del readers[txn]
            if not readers:
                del self._readers[key]
        if locks.ranges:
            del self._ranges[txn]

    def writer(self, key: bytes) -> Txn | None:
        """Return the transaction that holds the key's exclusive lock, if any."""
        return self._writers.get(key)

    def writers_within(self, interval: Interval) -> Iterator[Txn]:
        """Yield the holder of each exclusive lock in the interval. A transaction may appear several times."""
        return (txn for key, txn in self._writers.items() if interval.holds(key))

    def read_keys_within(self, interval: Interval) -> list[bytes]:
        """Return one key of each shared lock that overlaps the interval. The key need not exist."""
        keys = [key for key in self._readers if interval.holds(key)]
        for intervals in self._ranges.values():
            for locked in intervals:
                first = max(locked.start, interval.start)
                if locked.holds(first) and interval.holds(first):
                    keys.append(first)
        return keys

    def holders(self, key: bytes) -> Iterator[Txn]:
        """Yield every transaction whose locks conflict with a write of the key."""
        writer = self._writers.get(key) or self._writers.get(revision_lock_of(key))
        if writer is not None:
            yield writer
        yield from self._readers.get(key, ())
        for txn, intervals in self._ranges.items():
            if any(interval.holds(key) for interval in intervals):
                yield txn

    def is_locked(self, key: bytes) -> bool:
        """Return True if a write of the key would conflict with a held lock."""
        if key in self._writers or key in self._readers or revision_lock_of(key) in self._writers:
            return True
        return len(self._ranges) > 0 and next(self.holders(key), None) is not None

    def conflicts(self, wanted: Locks, me: Txn | None = None) -> tuple[Txn, ...]:
        """Return the distinct transactions, other than `me`, whose locks conflict with `wanted`."""
        if not self._held:
            return ()
        found: dict[Txn, None] = {}
        for key in wanted.writes:
            if self.is_locked(key):
                found.update(dict.fromkeys(self.holders(key)))
        for key in wanted.reads:
            writer = self._writers.get(key)
            if writer is not None:
                found[writer] = None
        for interval in wanted.ranges:
            found.update(dict.fromkeys(self.writers_within(interval)))
        if not found:
            return ()
        if me is not None:
            found.pop(me, None)
        return tuple(found)


def wounded_by(asker: Txn, holders: Iterable[Txn]) -> tuple[Txn, ...]:
    """Return the holders that are younger than `asker`, which it tries to abort. It waits for the others.

    Every lasting wait is then of a younger transaction for an older one, so there can be no deadlock.
    """
    return tuple(holder for holder in holders if asker < holder)
