"""The transaction lock table of one shard, and the wound-wait rule (Rosenkrantz, Stearns and Lewis 1978).

Written keys are locked exclusively, and read keys are locked shared. A range read takes a shared lock on the
whole interval, including missing keys, so that no phantom can appear before the transaction ends.

Invariant: the table never holds conflicting locks of two transactions. This is strict two-phase locking. A
vote takes the locks and the transaction's resolution releases them, so transactions serialize in the order in
which they are resolved.

A transaction that writes a key of a keyspace also locks the keyspace's revision. It gets its revision only
when it is resolved, and its client may have its response before that. No other change of the keyspace may
therefore come between the vote and the resolution (invariant 32).

A deletion in steps locks its whole keyspace exclusively, under a name that is older than every transaction
(invariant 36). Transactions that have read other keys of the keyspace before keep their locks.

No check compares every wanted lock with every held one, and the work that remains is counted (invariant 48).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import or_, xor
from typing import Final, NamedTuple

from kvcommon.keyspaces import KEY_PREFIX
from kvnode import rules
from kvnode.invariant import invariant
from kvnode.protocol.two_phase_commit.sorted_masks import SortedMasks
from kvnode.types import Txn, Value

WORK_COUNTED_MIN: Final = 16
"""An operation with less work is not counted, because the request that causes it costs far more."""
UNSORTED_LOCKS_MAX: Final = 32
"""This many locks stay unsorted until a check needs their order, which small transactions rarely do."""
HOLDERS_PER_UNIT: Final = 4
_MASKS_PER_UNIT: Final = 8


def revision_lock_of(key: bytes) -> bytes:
    """Return the key that stands for the revision of the key's keyspace, or b"" if it is not in one.

    That key is the keyspace's prefix. The result does not depend on whether the keyspace exists.
    """
    return key[: key.find(b"}") + 1] if key.startswith(KEY_PREFIX) else b""


def deletion_of(prefix: bytes) -> Txn:
    """Return the name under which a deletion in steps locks the keyspace with this prefix."""
    return Txn(0, prefix)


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

    @property
    def count(self) -> int:
        """The number of keys and ranges."""
        return len(self.writes) + len(self.reads) + len(self.ranges)

    def cover_any(self, keys: Iterable[bytes]) -> bool:
        """Return True if the locks cover one of the keys."""
        locked = dict.fromkeys(self.writes + self.reads)
        intervals = self.covered_intervals()
        starts = [interval.start for interval in intervals]
        for key in keys:
            after = bisect_right(starts, key)
            if key in locked or (after and intervals[after - 1].holds(key)):
                return True
        return False

    def covered_intervals(self) -> list[Interval]:
        """Return the locked ranges and keyspaces, in ascending order and without overlaps."""
        revisions = [key for key in self.writes if key == revision_lock_of(key)]
        if not revisions and not self.ranges:
            return []
        return _merged(
            [*self.ranges, *[Interval(key, key[:-1] + b"~") for key in revisions]]
        )  # "~" is "}" + 1.


_NO_LOCKS: Final = Locks()


def _merged(intervals: Iterable[Interval]) -> list[Interval]:
    """Return the union of the intervals as disjoint ones, in ascending order."""
    merged: list[Interval] = []
    for interval in sorted(intervals, key=lambda each: each.start):
        if not interval.holds(interval.start):
            continue
        if not merged or not merged[-1].holds(interval.start):
            merged.append(interval)
        elif interval.end is None or not merged[-1].holds(interval.end):
            merged[-1] = Interval(merged[-1].start, interval.end)
    return merged


class _Grant:
    """The locks of one holder, and the bit that stands for that holder in masks."""

    __slots__ = ("bit", "locks", "slot")

    def __init__(self, locks: Locks, slot: int) -> None:
        self.locks = locks
        self.slot = slot
        self.bit = 1 << slot


class _SortedLocks:
    """Locks in the order of their keys."""

    def __init__(self) -> None:
        self.writes = SortedMasks(or_)
        self.reads = SortedMasks(or_)
        self.bounds = SortedMasks(xor)
        """The bounds of ranges. A holder covers a key if it has an odd number of bounds up to that key."""

    def toggle(self, grant: _Grant) -> None:
        """Add the locks, or remove them if they were added before."""
        for key in dict.fromkeys(grant.locks.writes):
            self.writes.toggle(key, grant.bit)
        for key in dict.fromkeys(grant.locks.reads):
            self.reads.toggle(key, grant.bit)
        for interval in _merged(grant.locks.ranges):
            self.bounds.toggle(interval.start, grant.bit)
            if interval.end is not None:
                self.bounds.toggle(interval.end, grant.bit)

    def take_work(self) -> int:
        """Return the work of the queries since the last call."""
        masks = self.writes.masks_read + self.reads.masks_read + self.bounds.masks_read
        self.writes.masks_read = 0
        self.reads.masks_read = 0
        self.bounds.masks_read = 0
        return masks // _MASKS_PER_UNIT


class LockIndex[Holder]:
    """The locks of many holders, which may conflict with each other.

    A set of holders is a bit mask, so a check costs little however many holders share a key or a range.
    Holders are reported in the order of the wanted locks, and for each lock in the order of their addition.
    """

    def __init__(self) -> None:
        self._grants: dict[Holder, _Grant] = {}
        self._slots: dict[int, tuple[int, Holder]] = {}
        """The holder that each bit stands for, after its position in the order of addition."""
        self._free_slots: list[int] = []
        self._added = 0
        self._writers: dict[bytes, int] = {}
        self._readers: dict[bytes, int] = {}
        self._keyspaces: dict[bytes, int] = {}
        """The holders that count as the writers of every key of a keyspace, by its prefix."""
        self._sorted = _SortedLocks()
        self._sorted_holders = 0
        """The mask of the present holders whose locks are in `_sorted`."""
        self._unsorted: dict[int, _Grant] = {}
        self._unsorted_count = 0
        self._removed: list[_Grant] = []
        """Removed locks that are still in `_sorted`. Additions clear them, so mass releases are cheap."""
        self._work = 0
        self.count = 0
        """The number of key locks and range locks."""
        self.ranges = 0
        """The number of range locks."""

    def __bool__(self) -> bool:
        """Return True if there is any holder."""
        return bool(self._grants)

    def __contains__(self, holder: Holder) -> bool:
        return holder in self._grants

    def held(self, holder: Holder) -> Locks:
        """Return the holder's locks. This is the object that was added."""
        grant = self._grants.get(holder)
        return _NO_LOCKS if grant is None else grant.locks

    def take_work(self) -> int:
        """Return the work since the last call, in the units of `shard.budget`.

        It differs between replicas, so it may delay other work but must never decide an entry's result.
        """
        work = self._work
        self._work = 0
        return work

    def add(self, holder: Holder, locks: Locks) -> None:
        """Add the locks of a new holder."""
        slot = self._free_slots.pop() if self._free_slots else len(self._grants) + len(self._removed)
        self._added += 1
        grant = _Grant(locks, slot)
        self._grants[holder] = grant
        self._slots[slot] = (self._added, holder)
        _set_bit(self._writers, locks.writes, grant.bit)
        _set_bit(self._readers, locks.reads, grant.bit)
        count = locks.count
        self.count += count
        self.ranges += len(locks.ranges)
        self._unsorted[slot] = grant
        self._unsorted_count += count
        if self._unsorted_count > UNSORTED_LOCKS_MAX:
            self._sort()

    def add_keyspace(self, holder: Holder, prefix: bytes) -> None:
        """Add a new holder that locks a keyspace's revision, and keeps new readers from all its keys."""
        self.add(holder, Locks((prefix,)))
        self._keyspaces[prefix] = self._grants[holder].bit

    def release(self, holder: Holder) -> None:
        """Remove all locks of a holder, if it has any."""
        grant = self._grants.pop(holder, None)
        if grant is None:
            return
        del self._slots[grant.slot]
        locks = grant.locks
        _clear_bit(self._writers, locks.writes, grant.bit)
        if self._keyspaces:
            _clear_bit(self._keyspaces, locks.writes, grant.bit)
        _clear_bit(self._readers, locks.reads, grant.bit)
        count = locks.count
        self.count -= count
        self.ranges -= len(locks.ranges)
        if self._unsorted.pop(grant.slot, None) is not None:
            self._unsorted_count -= count
            self._free_slots.append(grant.slot)
        else:
            self._sorted_holders ^= grant.bit
            self._removed.append(grant)
        if self._removed and not self._grants:
            self._sorted = _SortedLocks()
            self._removed = []
            self._free_slots = []

    def conflicting(self, wanted: Locks, with_revisions: bool) -> list[Holder]:
        """Return the distinct holders whose locks conflict with `wanted`.

        With `with_revisions`, a write also conflicts with the lock on the revision of its keyspace.
        """
        found: list[Holder] = []
        seen = 0
        for key in wanted.writes:
            writers = self._writers.get(key, 0)
            if with_revisions and not writers:
                writers = self._writers.get(revision_lock_of(key), 0)
            if writers:
                seen = self._collect(writers, seen, found)
            if key in self._readers:
                seen = self._collect(self._readers[key], seen, found)
            if self.ranges:
                seen = self._collect(self._covering(key), seen, found)
        for key in wanted.reads:
            if writers := self._writing_key(key):
                seen = self._collect(writers, seen, found)
        for interval in wanted.ranges:
            seen = self._collect(self._writing(interval), seen, found)
        self._count_work(wanted.count + len(found) // HOLDERS_PER_UNIT)
        return found

    def writers_by_target(
        self, targets: Sequence[bytes | Interval]
    ) -> list[tuple[bytes | Interval, list[Holder]]]:
        """Return each key or interval with the holders that write in it, but in no earlier target."""
        result: list[tuple[bytes | Interval, list[Holder]]] = []
        seen = 0
        holders = 0
        for target in targets:
            writers = self._writing_key(target) if isinstance(target, bytes) else self._writing(target)
            if writers:
                found: list[Holder] = []
                seen = self._collect(writers, seen, found)
                result.append((target, found))
                holders += len(found)
        self._count_work(len(targets) + holders // HOLDERS_PER_UNIT)
        return result

    def writer(self, key: bytes) -> Holder | None:
        """Return a holder of the key's exclusive lock, if there is one."""
        writers = self._writers.get(key, 0)
        return self._slots[writers.bit_length() - 1][1] if writers else None

    @property
    def write_locks(self) -> int:
        """The number of keys that are locked exclusively."""
        return len(self._writers)

    def writers_within(self, interval: Interval) -> list[Holder]:
        """Return the distinct holders of exclusive locks in the interval."""
        return self.conflicting(Locks((), (), (interval,)), False)

    def read_keys_within(self, interval: Interval) -> list[bytes]:
        """Return one key of each shared lock that overlaps the interval. The key need not exist.

        Only the first `rules.READ_LOCKS_LISTED_MAX` key locks are included. The caller asks again once they
        are free.
        """
        self._sort()
        keys: list[bytes] = []
        for key in self._sorted.reads.keys_within(interval.start, interval.end):
            if len(keys) == rules.READ_LOCKS_LISTED_MAX:
                break
            if key in self._readers:
                keys.append(key)
        if self.ranges:
            for grant in self._grants.values():
                for locked in grant.locks.ranges:
                    first = max(locked.start, interval.start)
                    if locked.holds(first) and interval.holds(first):
                        keys.append(first)
        self._count_work(len(keys) + self.ranges)
        return keys

    def is_locked(self, key: bytes) -> bool:
        """Return True if a write of the key would conflict with a lock."""
        if key in self._writers or key in self._readers or revision_lock_of(key) in self._writers:
            return True
        if not self.ranges:
            return False
        is_covered = self._covering(key) != 0
        self._count_work(self.ranges // _MASKS_PER_UNIT)
        return is_covered

    def _covering(self, key: bytes) -> int:
        """Return the mask of the holders that have a range with the key."""
        self._sort()
        return self._sorted.bounds.combined(b"", key + b"\0") & self._sorted_holders

    def _writing_key(self, key: bytes) -> int:
        """Return the mask of the holders that write the key."""
        writers = self._writers.get(key, 0)
        return writers | self._keyspaces.get(revision_lock_of(key), 0) if self._keyspaces else writers

    def _writing(self, interval: Interval) -> int:
        """Return the mask of the holders that write a key in the interval."""
        self._sort()
        writers = self._sorted.writes.combined(interval.start, interval.end) & self._sorted_holders
        # An interval that starts before a keyspace and reaches into it has the key of its revision.
        return writers | self._keyspaces.get(revision_lock_of(interval.start), 0)

    def _collect(self, mask: int, seen: int, found: list[Holder]) -> int:
        """Append the holders of `mask` that are not in `seen` to `found`, and return both masks together."""
        left = mask & ~seen
        if not left:
            return seen
        numbered: list[tuple[int, Holder]] = []
        while left:
            slot = left.bit_length() - 1
            numbered.append(self._slots[slot])
            left ^= 1 << slot
        numbered.sort()
        found.extend([holder for _, holder in numbered])
        return seen | mask

    def _sort(self) -> None:
        """Move the unsorted locks to `_sorted`, and clear at least as many removed ones from it."""
        if not self._unsorted:
            return
        cleared = 0
        added = self._unsorted_count + len(self._unsorted)
        while self._removed and cleared < added:
            grant = self._removed.pop()
            self._sorted.toggle(grant)
            self._free_slots.append(grant.slot)
            cleared += 1 + grant.locks.count
        for grant in self._unsorted.values():
            self._sorted.toggle(grant)
            self._sorted_holders |= grant.bit
        # A grant is cleared as a whole, so a small addition may clear far more than it adds.
        if self._unsorted_count > 2 * UNSORTED_LOCKS_MAX or cleared - added >= WORK_COUNTED_MIN:
            self._work += 2 * (self._unsorted_count + cleared)
        self._unsorted = {}
        self._unsorted_count = 0

    def _count_work(self, work: int) -> None:
        if self._sorted_holders:
            work += self._sorted.take_work()
        if work >= WORK_COUNTED_MIN:
            self._work += work


def _set_bit(masks: dict[bytes, int], keys: tuple[bytes, ...], bit: int) -> None:
    for key in keys:
        masks[key] = masks[key] | bit if key in masks else bit


def _clear_bit(masks: dict[bytes, int], keys: tuple[bytes, ...], bit: int) -> None:
    for key in keys:
        others = masks.pop(key, 0) & ~bit
        if others:
            masks[key] = others


class LockTable(LockIndex[Txn]):
    """The locks held in one shard, of which no two conflict."""

    def take(self, txn: Txn, locks: Locks) -> None:
        """Grant the locks to a transaction. They must not conflict with any held lock."""
        invariant(txn not in self._grants, "transaction %s takes locks twice", txn)
        conflicts = self.conflicts(locks)
        invariant(not conflicts, "transaction %s takes locks that %s holds", txn, conflicts)
        self.add(txn, locks)

    def conflicts(self, wanted: Locks, me: Txn | None = None) -> tuple[Txn, ...]:
        """Return the distinct transactions, other than `me`, whose locks conflict with `wanted`."""
        if not self._grants:
            return ()
        found = self.conflicting(wanted, True)
        if me is not None and me in found:
            found.remove(me)
        return tuple(found)


def wounded_by(asker: Txn, holders: Iterable[Txn]) -> tuple[Txn, ...]:
    """Return the holders that are younger than `asker`, which it tries to abort. It waits for the others.

    Every lasting wait is then of a younger transaction for an older one, so there can be no deadlock.
    """
    return tuple(holder for holder in holders if asker < holder)
