"""The leases of one shard.

Leases are replicated state. They are kept in memory, and written in rows of up to 256 when the table is
frozen. A lease is first active, then ending while it still has keys, and then removed. Its id contains the
log index of its grant, so an unknown lease has ended permanently (invariant 19).
"""

from __future__ import annotations

import heapq
import struct
from collections.abc import Iterable
from typing import Final

from kvcommon.lease_ids import OWNER_SHIFT, SHARD_BITS
from kvnode.codec.messages import RequestId
from kvnode.protocol.lease_clock import expiry
from kvnode.shard.placement import Table
from kvnode.types import Hlc, Index, Shard

LEASE_FIELDS: Final = struct.Struct(">QIQ")
"""The id, TTL and expiry time of an active lease, or the id, 0 and the `EventCause` of an ending one."""
NAMED_LEASE_FIELDS: Final = struct.Struct(">QQ")
"""The id and the TTL of a named lease, whose TTL may be too long for `LEASE_FIELDS`."""
LEASE_NAME: Final = b"z"
GRANT_FIELDS: Final = struct.Struct(">16sQIQ")
"""The session, sequence number, owner and keys digest of a `RequestId`."""
GRANT: Final = b"y"
_SHARED_SHIFT: Final = 52
"""The bits of a stored expiry time from this one on hold `Lease.shared`."""
_TTL_MS_STORED_MAX: Final = (1 << 32) - 1
_ROW_BITS: Final = SHARD_BITS + 8
"""The grants of 256 entries share a row."""


def lease_id(history: Hlc, index: Index, shard: Shard, owner: int) -> int:
    """Return a lease id made of 12 bits for the owner, 41 for the log index and 10 for the shard.

    The index is offset by a value derived from the shard's generation, so a recreated cluster is unlikely to
    accept the lease ids of its predecessor.
    """
    number = 1 + (index + ((history >> 16 & 0xFFFFF) << 21)) % ((1 << 41) - 1)
    return owner << OWNER_SHIFT | number << SHARD_BITS | shard


def is_granted_before(lease: int, history: Hlc, index: Index) -> bool:
    """Return True if a lease of this generation was granted before a log index."""
    number = lease_id(history, index, 0, 0) >> SHARD_BITS
    distance = (number - (lease >> SHARD_BITS & (1 << 41) - 1)) % ((1 << 41) - 1)
    return 0 < distance < 1 << 40


class Lease:
    """An active lease: the TTL that a renewal grants and the lease time at which it expires, in ms."""

    __slots__ = ("expires", "shared", "ttl_ms")

    def __init__(self, ttl_ms: int, expires: int, shared: int = 0) -> None:
        self.ttl_ms = ttl_ms
        self.expires = expires
        self.shared = shared
        """The number of shards at the grant if a split has copied the lease since, and otherwise 0."""


def shared_row(row: bytes, shards: int) -> bytes:
    """Return a row of leases as the children of a split store it. `shards` is the number before the split."""
    marked: list[bytes] = []
    for lease, ttl_ms, last in LEASE_FIELDS.iter_unpack(row):
        is_new = ttl_ms and not last >> _SHARED_SHIFT
        marked.append(LEASE_FIELDS.pack(lease, ttl_ms, last | shards << _SHARED_SHIFT if is_new else last))
    return b"".join(marked)


class Leases:
    """The active and the ending leases of a shard, by id."""

    def __init__(self, rows: Iterable[bytes]) -> None:
        """Load the leases from their stored rows."""
        self.active: dict[int, Lease] = {}
        self.ending: dict[int, int] = {}
        """The `EventCause` with which the keys of each ending lease are deleted."""
        self._count_by_owner: dict[int, int] = {}
        self._rows: dict[int, dict[int, None]] = {}
        self._changed: dict[int, None] = {}
        self._by_expiry: list[tuple[int, int]] = []
        """A heap of (expiry time, id).

        Entries of renewed or ended leases are corrected when they reach the top.
        """
        for row in rows:
            for lease, ttl_ms, last in LEASE_FIELDS.iter_unpack(row):
                self._rows.setdefault(lease >> _ROW_BITS, {})[lease] = None
                if ttl_ms:
                    self.active[lease] = Lease(ttl_ms, last & (1 << _SHARED_SHIFT) - 1, last >> _SHARED_SHIFT)
                    self._count(lease, 1)
                else:
                    self.ending[lease] = last
        self._sort()

    def _sort(self) -> None:
        self._by_expiry = sorted([(state.expires, lease) for lease, state in self.active.items()])

    def _touch(self, lease: int) -> None:
        self._rows.setdefault(lease >> _ROW_BITS, {})[lease] = None
        self._changed[lease >> _ROW_BITS] = None

    def _count(self, lease: int, change: int) -> None:
        owner = lease >> OWNER_SHIFT
        self._count_by_owner[owner] = self.held_by(owner) + change
        if not self._count_by_owner[owner]:
            del self._count_by_owner[owner]

    @property
    def owners(self) -> int:
        """The number of users who have active leases."""
        return len(self._count_by_owner)

    def held_by(self, owner: int) -> int:
        """Return the number of active leases of the user with the number `owner`."""
        return self._count_by_owner.get(owner, 0)

    def grant(self, lease: int, ttl_ms: int, lease_time_ms: int) -> None:
        """Add a new lease that expires `ttl_ms` after the lease time `lease_time_ms`."""
        if len(self._by_expiry) > 2 * len(self.active) + 1_024:
            self._sort()
        if lease not in self.active:
            self._count(lease, 1)
        granted = self.active[lease] = Lease(ttl_ms, expiry(lease_time_ms, ttl_ms))
        heapq.heappush(self._by_expiry, (granted.expires, lease))
        self._touch(lease)

    def renew(self, lease: int, lease_time_ms: int) -> None:
        """Renew a lease if it is active, even if it is past its expiry time and no entry has ended it yet."""
        state = self.active.get(lease)
        if state is not None:
            state.expires = expiry(lease_time_ms, state.ttl_ms)
            self._changed[lease >> _ROW_BITS] = None

    def end(self, lease: int, cause: int) -> None:
        """Mark a lease as ending, whatever its previous state."""
        if self.active.pop(lease, None) is not None:
            self._count(lease, -1)
        self.ending.setdefault(lease, cause)
        self._touch(lease)

    def forget(self, lease: int) -> None:
        """Remove an ending lease that has no keys left."""
        del self.ending[lease]
        del self._rows[lease >> _ROW_BITS][lease]
        self._changed[lease >> _ROW_BITS] = None

    def first_due(self, lease_time_ms: int) -> int:
        """Return the first lease that has expired at lease time `lease_time_ms`, or 0 if there is none.

        Leases are ordered by expiry time and id, so all replicas choose the same one.
        """
        heap = self._by_expiry
        while heap and heap[0][0] <= lease_time_ms:
            expires, lease = heap[0]
            state = self.active.get(lease)
            if state is None:
                heapq.heappop(heap)
            elif state.expires == expires:
                return lease
            else:
                heapq.heapreplace(heap, (state.expires, lease))
        return 0

    def some_due(self, lease_time_ms: int, count_max: int) -> list[int]:
        """Return expired leases, from a search of the earliest `count_max` entries of the heap."""
        heap = self._by_expiry
        due: list[int] = []
        frontier = [(heap[0][0], 0)] if heap else []
        for _ in range(count_max):
            if not frontier or frontier[0][0] > lease_time_ms:
                break
            at = heapq.heappop(frontier)[1]
            state = self.active.get(heap[at][1])
            if state is not None and state.expires <= lease_time_ms:
                due.append(heap[at][1])
            for child in range(2 * at + 1, min(2 * at + 3, len(heap))):
                heapq.heappush(frontier, (heap[child][0], child))
        return due

    def rows_due(self) -> list[tuple[int, bytes | None]]:
        """Return the number and content of each row changed since the last call. None deletes the row."""
        due: list[tuple[int, bytes | None]] = []
        for number in self._changed:
            row = b"".join([self._encoded(lease) for lease in sorted(self._rows[number])])
            due.append((number, row or None))
            if not self._rows[number]:
                del self._rows[number]
        self._changed = {}
        return due

    def _encoded(self, lease: int) -> bytes:
        state = self.active.get(lease)
        if state is None:
            return LEASE_FIELDS.pack(lease, 0, self.ending[lease])
        return LEASE_FIELDS.pack(
            lease, min(state.ttl_ms, _TTL_MS_STORED_MAX), state.expires | state.shared << _SHARED_SHIFT
        )


class LeaseGrants:
    """The ids of the requests whose `new_lease` still exists.

    A client that has lost the response must be able to revoke its lease (invariant 28). The stored result
    does not suffice for that, because it may be evicted long before the lease expires.
    """

    def __init__(self, table: Table) -> None:
        self._table = table
        self._by_lease: dict[int, bytes] = {}
        self._by_request: dict[bytes, int] = {}
        for key, row in table.scan(GRANT, bytes([GRANT[0] + 1])):
            lease = int.from_bytes(key[1:], "big")
            self._by_lease[lease] = row
            self._by_request[row] = lease

    def lease_of(self, request: RequestId) -> int:
        """Return the lease that a request has granted, or 0 if there is none or it has been removed."""
        return self._by_request.get(_grant_row(request), 0)

    def add(self, lease: int, request: RequestId) -> None:
        """Record the lease of a request that has none."""
        row = _grant_row(request)
        self._by_lease[lease] = row
        self._by_request[row] = lease
        self._table.put(GRANT + lease.to_bytes(8, "big"), row)

    def discard(self, lease: int) -> None:
        """Forget the request that has granted a lease, if there is one."""
        if lease in self._by_lease:
            del self._by_request[self._by_lease.pop(lease)]
            self._table.delete(GRANT + lease.to_bytes(8, "big"))


def _grant_row(request: RequestId) -> bytes:
    return GRANT_FIELDS.pack(request.session, request.sequence, request.owner, request.keys_digest)


class LeaseNames:
    """The names of the leases that belong to keyspaces. A lease keeps its name until it has no keys left."""

    def __init__(self, table: Table, leases: Leases) -> None:
        """Load the names, and give their leases their full TTLs."""
        self._table = table
        self.by_lease: dict[int, bytes] = {}
        self.by_name: dict[bytes, int] = {}
        for key, row in table.scan(LEASE_NAME, bytes([LEASE_NAME[0] + 1])):
            lease, ttl_ms = NAMED_LEASE_FIELDS.unpack(row)
            self.by_lease[lease] = key[1:]
            self.by_name[key[1:]] = lease
            if lease in leases.active:
                leases.active[lease].ttl_ms = ttl_ms

    def add(self, lease: int, name: bytes, ttl_ms: int) -> None:
        """Name a lease, or change the TTL of a named one."""
        self.by_lease[lease] = name
        self.by_name[name] = lease
        self._table.put(LEASE_NAME + name, NAMED_LEASE_FIELDS.pack(lease, ttl_ms))

    def remove(self, lease: int) -> None:
        """Free the name of a lease."""
        name = self.by_lease.pop(lease)
        del self.by_name[name]
        self._table.delete(LEASE_NAME + name)
