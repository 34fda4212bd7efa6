"""Tracks a shard's lease time, its keys in order of expiry, and the keys of each lease.

This is replicated state. The module only finds the keys that are due. The state machine deletes them when it
applies an entry, and until then they stay visible to all readers.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Final

from kvapi.v1 import kv_pb2
from kvcommon.key_text import quote_key
from kvnode import rules
from kvnode.errors import LeaseEnded
from kvnode.invariant import invariant
from kvnode.protocol.lease_clock import expiry
from kvnode.protocol.two_phase_commit.locks import revision_lock_of
from kvnode.shard.budget import Budget, SpaceAllowance, WorkMeter, delete_space, read_cost, write_cost
from kvnode.shard.leases import LeaseGrants, LeaseNames, Leases
from kvnode.shard.placement import Table
from kvnode.shard.version import Version

LEASE_TIME_ROW: Final = b"a"
EXPIRING: Final = b"x"
LEASED: Final = b"k"
LEASES: Final = b"q"
LEASE_TIME_FIELDS: Final = struct.Struct(">QQQ")
EXPIRED: Final[int] = kv_pb2.EVENT_CAUSE_EXPIRED
REVOKED: Final[int] = kv_pb2.EVENT_CAUSE_REVOKED
LOOKAHEAD_MS: Final = 2_000
"""A scan for due keys looks this far ahead for the next expiry, so that no scan is needed until then.

The distance is bounded because the scan steps over the rows that were deleted since the last flush.
"""
_U64: Final = struct.Struct(">Q")


class Due:
    """The keys that one entry deletes because they have expired or their lease has ended."""

    def __init__(
        self,
        version: Callable[[bytes], Version | None],
        is_locked: Callable[[bytes], bool],
        meter: WorkMeter,
        space: SpaceAllowance,
    ) -> None:
        self.keys: list[tuple[bytes, Version, int]] = []
        """Each key with its version and its `EventCause`."""
        self.large_leases: list[int] = []
        """The ended leases of keyspaces whose keys are too many for one entry."""
        self.space_bytes = 0
        self.skipped_work = 0
        """The work on keys that must stay. It is limited separately, so that it does not block other keys."""
        self._version = version
        self._is_locked = is_locked
        self._meter = meter
        self._space = space
        self._budget = Budget(meter, rules.STEP_WORK_MAX)

    @property
    def is_full(self) -> bool:
        """True if further keys must wait for the next entry."""
        count = len(self.keys)
        return count >= rules.EXPIRE_MAX or self._budget.left < 0 or self._is_out_of_space(count)

    @property
    def has_skipped_too_much(self) -> bool:
        """True if the entry must stop looking for unlocked keys of leases."""
        return self.skipped_work >= rules.STEP_WORK_MAX + rules.ENTRY_WORK_MAX

    @property
    def is_half_full(self) -> bool:
        """True if half of the keys or half of the work is used."""
        return len(self.keys) >= rules.EXPIRE_MAX // 2 or self._budget.left < rules.STEP_WORK_MAX // 2

    def _is_out_of_space(self, count: int) -> bool:
        return count >= rules.DELETES_WITHOUT_SPACE and not self._space.fits(self.space_bytes)

    def add(self, key: bytes, cause: int) -> bool:
        """Add a key. Return False if it is locked, and must therefore stay."""
        if self.is_locked(key):
            return False
        old = self._version(key)
        invariant(old is not None and old.value is not None, "an expiring key does not exist")
        assert old is not None
        self.keys.append((key, old, cause))
        self._budget.reserve(write_cost(key, 0, old))
        self.space_bytes += delete_space(key, False)
        return True

    def _skip(self, work: int) -> None:
        self.skipped_work += work
        self._meter.total += work
        self._budget.reserve(-work)

    def is_locked(self, key: bytes) -> bool:
        """Return True if the key must stay."""
        is_locked = self._is_locked(key)
        if is_locked:
            self._skip(read_cost(key, 0))
        return is_locked

    def add_at_once(self, lease: int, keys: Iterator[bytes], cause: int) -> bool:
        """Add all keys of a lease and return True, or add none if one is locked or if they are too many."""
        listed: list[bytes] = []
        work = 0
        for key in keys:
            work += read_cost(key, 0)
            if self._is_locked(key):
                self._skip(work)
                return False
            listed.append(key)
            if work > rules.KEYSPACE_DELETE_WORK_MAX:
                break
        first = len(self.keys)
        space_bytes = self.space_bytes
        left = self._budget.left
        for count, key in enumerate(listed):
            if left - self._budget.left > rules.KEYSPACE_DELETE_WORK_MAX or self._is_out_of_space(count):
                break
            self.add(key, cause)
        if len(self.keys) - first == len(listed) and work <= rules.KEYSPACE_DELETE_WORK_MAX:
            return True
        del self.keys[first:]
        self.space_bytes = space_bytes
        self._budget.reserve(self._budget.left - left)
        self._skip(rules.KEYSPACE_DELETE_WORK_MAX)
        self.large_leases.append(lease)
        return False


class Expiry:
    """The expiry state of one shard."""

    def __init__(self, table: Table) -> None:
        """Load the state that was written at the table's last freeze."""
        self._table = table
        self.lease_time_ms = 0
        """The shard's lease time, as defined in `protocol.lease_clock`."""
        self.keys = 0
        """The number of keys with a TTL."""
        self.expired_total = 0
        """The number of keys ever deleted because of a TTL or a lease."""
        self._has_row = False
        """True if the table has `LEASE_TIME_ROW`. A flush must not read it, because it may be corrupt."""
        if row := table.get(LEASE_TIME_ROW):
            self._has_row = True
            self.lease_time_ms, self.keys, self.expired_total = LEASE_TIME_FIELDS.unpack(row)
        self.leases = Leases([row for _, row in table.scan(LEASES, b"r")])
        self.names = LeaseNames(table, self.leases)
        self.grants = LeaseGrants(table)
        self._none_before = 0
        """No key expires before this lease time. Scans start here to skip deleted rows."""

    def before_freeze(self) -> None:
        """Write the in-memory state to the table. A shard that has never used expiry writes nothing."""
        if self.lease_time_ms or self.keys or self.expired_total or self._has_row:
            self._has_row = True
            self._table.put(
                LEASE_TIME_ROW, LEASE_TIME_FIELDS.pack(self.lease_time_ms, self.keys, self.expired_total)
            )
        for number, row in self.leases.rows_due():
            if row is None:
                self._table.delete(LEASES + _U64.pack(number))
            else:
                self._table.put(LEASES + _U64.pack(number), row)

    # ---- reading -------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """True if no key or lease is waiting to expire."""
        return not (self.keys or self.leases.active or self.leases.ending)

    def left_ms(self, version: Version, lease_time_ms: int = 0) -> int | None:
        """Return a key's remaining TTL, or None if it does not expire.

        The TTL is measured from `lease_time_ms` or from the applied lease time, whichever is later.
        """
        expires = version.expires
        if version.lease:
            lease = self.leases.active.get(version.lease)
            expires = lease.expires if lease is not None else 1
        return max(0, expires - 1 - max(lease_time_ms, self.lease_time_ms)) if expires else None

    def keys_of(self, lease: int, start: bytes = b"") -> Iterator[bytes]:
        """Yield the keys that are attached to a lease, in order, from the key `start` on."""
        for row_key, _ in self._table.scan(LEASED + _U64.pack(lease) + start, LEASED + _U64.pack(lease + 1)):
            yield row_key[9:]

    def check_lease(self, key: bytes, lease: int) -> None:
        """Raise `LeaseEnded` unless the lease is active. Lease 0 means no lease."""
        if lease and lease not in self.leases.active:
            raise LeaseEnded(
                f"key {quote_key(key)}: lease {lease} has ended; nothing was written", lease=lease
            )

    def lifetime(self, ttl_ms: int, lease: int, kept: Version | None) -> tuple[int, int]:
        """Return the expiry time and lease of a new version.

        Those of `kept` take precedence if it has either.
        """
        if kept is not None and (kept.expires or kept.lease):
            return kept.expires, kept.lease
        return expiry(self.lease_time_ms, ttl_ms) if ttl_ms else 0, lease

    @property
    def first_due_row(self) -> bytes:
        """The place in the expiry index before which there are no rows."""
        return EXPIRING + _U64.pack(self._none_before)

    def has_due(self, lease_time_ms: int) -> bool:
        """Return True if an entry with lease time `lease_time_ms` would end a lease or delete a key."""
        return (
            bool(self.leases.ending or self.leases.first_due(lease_time_ms))
            or next(self._due_keys(lease_time_ms), None) is not None
        )

    @property
    def has_candidates(self) -> bool:
        """False if `overdue` would certainly yield nothing."""
        return bool(self.leases.ending) or (
            self.keys > 0 and self._none_before <= self.lease_time_ms - rules.OVERDUE_MS
        )

    def overdue(self) -> Iterator[bytes]:
        """Yield the first keys that should already have been deleted."""
        yield from islice(self._due_keys(self.lease_time_ms - rules.OVERDUE_MS), rules.EXPIRE_MAX)
        leased_keys = chain.from_iterable(map(self.keys_of, sorted(self.leases.ending)))
        yield from islice(leased_keys, rules.EXPIRE_MAX)

    def _due_keys(self, lease_time_ms: int) -> Iterator[bytes]:
        for row_key in self._due_rows(lease_time_ms, b""):
            yield row_key[9:]

    def _due_rows(self, lease_time_ms: int, resume_at: bytes) -> Iterator[bytes]:
        if not self.keys or lease_time_ms < self._none_before:
            return
        end = lease_time_ms + LOOKAHEAD_MS
        start = max(resume_at, self.first_due_row)
        if start >= EXPIRING + _U64.pack(end):
            return
        is_first = not len(resume_at)
        for row_key, _ in self._table.scan(start, EXPIRING + _U64.pack(end)):
            expires: int = _U64.unpack_from(row_key, 1)[0]
            if is_first:
                self._none_before = expires
                is_first = False
            if expires > lease_time_ms:
                return
            yield row_key
        if is_first:  # Advance only after the scan, because the scan may fail on a corrupt row.
            self._none_before = end

    # ---- applying ------------------------------------------------------------------------------------------

    def on_write(self, key: bytes, old: Version | None, expires: int, lease: int) -> None:
        """Update the expiry and lease indexes when a key is written or deleted."""
        if old is not None and old.lease:
            self._table.delete(LEASED + _U64.pack(old.lease) + key)
        elif old is not None and old.expires:
            self._table.delete(EXPIRING + old.expires.to_bytes(8, "big") + key)
            self.keys -= 1
        if lease:
            self._table.put(LEASED + _U64.pack(lease) + key, b"")
            # The lease ended between a transaction's vote and its commit.
            if lease not in self.leases.active:
                self.leases.end(lease, EXPIRED)
        elif expires:
            self._table.put(EXPIRING + expires.to_bytes(8, "big") + key, b"")
            self.keys += 1
            self._none_before = min(self._none_before, expires)

    def grant_named(self, lease: int, name: bytes, ttl_ms: int) -> None:
        """Add a keyspace's lease, or restart it with another TTL."""
        self.leases.grant(lease, ttl_ms, self.lease_time_ms)
        self.names.add(lease, name, ttl_ms)

    def expire(self, due: Due, resume_at: bytes) -> bytes:
        """End a batch of expired leases, and fill `due` with keys to delete. Locked keys are skipped.

        While leases are ending, keys with a TTL get at most half of the batch. Keys of leases fill the rest.
        Return the `resume_at` for the next entry, which is empty unless this one stops after locked keys.
        """
        for _ in range(rules.EXPIRE_MAX):
            if not (lease := self.leases.first_due(self.lease_time_ms)):
                break
            self.leases.end(lease, EXPIRED)
        stopped_at = b""
        for row_key in self._due_rows(self.lease_time_ms, resume_at):
            is_full = due.is_full or (len(self.leases.ending) > 0 and due.is_half_full)
            if is_full or due.skipped_work >= rules.STEP_WORK_MAX:
                stopped_at = row_key if due.skipped_work else b""
                break
            due.add(row_key[9:], EXPIRED)
        for ending in sorted(self.leases.ending):
            if due.is_full or due.has_skipped_too_much:
                break
            self._drain(ending, due)
        return stopped_at

    def revoke(self, lease: int, due: Due) -> None:
        """End a lease, and fill `due` with the first batch of its keys."""
        self.leases.end(lease, REVOKED)
        self._drain(lease, due)

    def _drain(self, lease: int, due: Due) -> None:
        cause = self.leases.ending.get(lease, REVOKED)
        name = self.names.by_lease.get(lease)
        if name is not None:
            prefix = revision_lock_of(name)
            if due.is_locked(prefix):
                return
            # etcd's clients expect one revision. Native writes may also attach keys outside the keyspace.
            if next(self.keys_of(lease, prefix + b"\0"), b"").startswith(prefix):
                if due.add_at_once(lease, self.keys_of(lease), cause):
                    self._forget(lease)
                return
        is_empty = True
        for key in self.keys_of(lease):
            if due.is_full or due.has_skipped_too_much:
                return
            is_empty = due.add(key, cause) and is_empty
        if is_empty:
            self._forget(lease)

    def maybe_forget(self, lease: int) -> None:
        """Forget an ended lease, and free its name, if it has no keys left."""
        if lease in self.leases.ending and next(self.keys_of(lease), None) is None:
            self._forget(lease)

    def _forget(self, lease: int) -> None:
        self.leases.forget(lease)
        if lease in self.names.by_lease:
            self.names.remove(lease)
        else:
            self.grants.discard(lease)
