"""What ends when in a shard: its age, its keys in the order of their expiry, and the keys of each lease. Replicated state.

It says which keys are due, and deletes none: an entry does (`state_machine`). Until then a key is there for everybody.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Final

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.errors import LeaseEnded
from kvnode.protocol.lease_clock import expiry
from kvnode.shard.leases import Leases
from kvnode.shard.placement import Table
from kvnode.shard.version import Version

AGE = b"a"
EXPIRING = b"x"
LEASED = b"k"
LEASES = b"q"
AGE_FIELDS: Final = struct.Struct(">QQQ")
EXPIRED: Final[int] = kv_pb2.EVENT_CAUSE_EXPIRED
REVOKED: Final[int] = kv_pb2.EVENT_CAUSE_REVOKED
OVERDUE_MS: Final = 200
_U64: Final = struct.Struct(">Q")
Due = list[tuple[bytes, int]]
"""Keys to delete, each with its `EventCause`."""


class Expiry:
    """Of one shard."""

    def __init__(self, table: Table) -> None:
        """As the table's last freeze has it."""
        self._table = table
        self.age_ms = self.keys = self.expired_total = 0
        """See `protocol/lease_clock`; keys with a time of their own; keys that were ever deleted for a time or a lease."""
        if row := table.get(AGE):
            self.age_ms, self.keys, self.expired_total = AGE_FIELDS.unpack(row)
        self.leases = Leases([row for _, row in table.scan(LEASES, b"r")])
        self._none_before = 0
        """No key expires at a lower age: scans need not pass over the rows that were deleted there."""

    def before_freeze(self) -> None:
        """Writes what is in memory into the table; nothing in a shard where nothing ever expired."""
        if self.age_ms or self.keys or self.expired_total or self._table.get(AGE):
            self._table.put(AGE, AGE_FIELDS.pack(self.age_ms, self.keys, self.expired_total))
        for number, row in self.leases.rows_due():
            if row is None:
                self._table.delete(LEASES + _U64.pack(number))
            else:
                self._table.put(LEASES + _U64.pack(number), row)

    # ---- reading ----------------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits for the shard to age."""
        return not (self.keys or self.leases.living or self.leases.ending)

    def left_ms(self, version: Version, age_ms: int = 0) -> int | None:
        """What is left of a key's time at that age, or at the applied one; None: it stays."""
        expires = version.expires
        if version.lease:
            lease = self.leases.living.get(version.lease)
            expires = lease.expires if lease is not None else 1
        return max(0, expires - 1 - max(age_ms, self.age_ms)) if expires else None

    def keys_of(self, lease: int) -> Iterator[bytes]:
        """In order."""
        for row_key, _ in self._table.scan(LEASED + _U64.pack(lease), LEASED + _U64.pack(lease + 1)):
            yield row_key[9:]

    def check_lease(self, key: bytes, lease: int) -> None:
        """Raises `LeaseEnded` unless a key may be put with it; 0 is none."""
        if lease and lease not in self.leases.living:
            raise LeaseEnded(f"key {key!r}: lease {lease} has ended; nothing was written", lease=lease)

    def lifetime(self, ttl_ms: int, lease: int, kept: Version | None) -> tuple[int, int]:
        """Expiry and lease of a version that is written now; those of `kept`, if that has any."""
        if kept is not None and (kept.expires or kept.lease):
            return kept.expires, kept.lease
        return expiry(self.age_ms, ttl_ms) if ttl_ms else 0, lease

    def has_due(self, age_ms: int) -> bool:
        """Whether an entry of that age would find something to end."""
        return (
            bool(self.leases.ending or self.leases.first_due(age_ms))
            or next(self._due_keys(age_ms), None) is not None
        )

    def overdue(self) -> Iterator[bytes]:
        """The first keys that entries should have deleted by now."""
        yield from islice(self._due_keys(self.age_ms - OVERDUE_MS), limits.EXPIRE_MAX)
        yield from islice(
            chain.from_iterable(map(self.keys_of, sorted(self.leases.ending))), limits.EXPIRE_MAX
        )

    def _due_keys(self, age_ms: int) -> Iterator[bytes]:
        since = self._none_before
        is_first = True
        if self.keys and since <= age_ms:
            for row_key, _ in self._table.scan(EXPIRING + _U64.pack(since), EXPIRING + _U64.pack(age_ms + 1)):
                if is_first:
                    self._none_before = _U64.unpack_from(row_key, 1)[0]
                    is_first = False
                yield row_key[9:]
        if is_first:  # (Not before the scan, which may meet a damaged row.)
            self._none_before = max(since, age_ms + 1)

    # ---- applying ---------------------------------------------------------------------------------------------------

    def on_write(self, key: bytes, old: Version | None, expires: int, lease: int) -> None:
        """A key gets another version, or is deleted."""
        if old is not None and old.lease:
            self._table.delete(LEASED + _U64.pack(old.lease) + key)
        elif old is not None and old.expires:
            self._table.delete(EXPIRING + _U64.pack(old.expires) + key)
            self.keys -= 1
        if lease:
            self._table.put(LEASED + _U64.pack(lease) + key, b"")
            if lease not in self.leases.living:  # It has ended between a transaction's vote and its commit.
                self.leases.end(lease, EXPIRED)
        elif expires:
            self._table.put(EXPIRING + _U64.pack(expires) + key, b"")
            self.keys += 1
            self._none_before = min(self._none_before, expires)

    def expire(self, is_locked: Callable[[bytes], bool]) -> Due:
        """Ends the first leases whose time is over, and answers the first keys that are due; what is locked waits. Keys of
        leases and others have half of the room each, and what the others leave."""
        for _ in range(limits.EXPIRE_MAX):
            if not (lease := self.leases.first_due(self.age_ms)):
                break
            self.leases.end(lease, EXPIRED)
        due: Due = []
        room = limits.EXPIRE_MAX // 2 if self.leases.ending else limits.EXPIRE_MAX
        for key in self._due_keys(self.age_ms):
            if len(due) == room:
                break
            if not is_locked(key):
                due.append((key, EXPIRED))
        for ending in sorted(self.leases.ending):
            if len(due) == limits.EXPIRE_MAX:
                break
            self._drain(ending, due, is_locked)
        return due

    def revoke(self, lease: int, is_locked: Callable[[bytes], bool]) -> Due:
        """Ends a lease, and answers the first of its keys."""
        due: Due = []
        self.leases.end(lease, REVOKED)
        self._drain(lease, due, is_locked)
        return due

    def _drain(self, lease: int, due: Due, is_locked: Callable[[bytes], bool]) -> None:
        is_empty = True
        for key in self.keys_of(lease):
            if len(due) == limits.EXPIRE_MAX:
                return
            if is_locked(key):
                is_empty = False
            else:
                due.append((key, self.leases.ending[lease]))
        if is_empty:
            self.leases.forget(lease)
