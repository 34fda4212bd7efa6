"""The leases of a shard: replicated state, in memory, and in rows of some hundred each when the table is frozen.

A lease *lives*, or is *ending* while keys of it are left; then it is forgotten. Its id has its grant's index in it, so one that
is not here has ended for good (invariant 19).
"""

from __future__ import annotations

import heapq
import struct
from collections.abc import Iterable
from typing import Final

from kvcommon.lease_ids import OWNER_SHIFT, SHARD_BITS
from kvnode.protocol.lease_clock import expiry
from kvnode.types import Hlc, Index, Shard

LEASE_FIELDS: Final = struct.Struct(">QIQ")
"""Id, time, expiry; of one that is ending: id, 0, the `EventCause`."""
_ROW_BITS: Final = SHARD_BITS + 8
"""The grants of 256 entries share a row."""


def lease_id(history: Hlc, index: Index, shard: Shard, owner: int) -> int:
    """12 bits of the owner, 41 of the index, 10 of the shard. Each history counts from another place: a cluster that is made
    anew hardly knows an old one's."""
    number = 1 + (index + ((history >> 16 & 0xFFFFF) << 21)) % ((1 << 41) - 1)
    return owner << OWNER_SHIFT | number << SHARD_BITS | shard


class Lease:
    """Milliseconds: what a renewal gives it, and the age at which it ends."""

    __slots__ = ("expires", "ttl_ms")

    def __init__(self, ttl_ms: int, expires: int) -> None:
        self.ttl_ms = ttl_ms
        self.expires = expires


class Leases:
    """By id."""

    def __init__(self, rows: Iterable[bytes]) -> None:
        """As they were stored."""
        self.living: dict[int, Lease] = {}
        self.ending: dict[int, int] = {}
        """Each with the cause of its keys' deletion."""
        self._rows: dict[int, dict[int, None]] = {}
        self._changed: dict[int, None] = {}
        self._by_expiry: list[tuple[int, int]] = []
        """A heap. Renewals and ends leave it as it is: they are found when a lease comes to its top."""
        for row in rows:
            for lease, ttl_ms, last in LEASE_FIELDS.iter_unpack(row):
                self._rows.setdefault(lease >> _ROW_BITS, {})[lease] = None
                if ttl_ms:
                    self.living[lease] = Lease(ttl_ms, last)
                else:
                    self.ending[lease] = last
        self._sort()

    def _sort(self) -> None:
        self._by_expiry = sorted([(one.expires, lease) for lease, one in self.living.items()])

    def _touch(self, lease: int) -> None:
        self._rows.setdefault(lease >> _ROW_BITS, {})[lease] = None
        self._changed[lease >> _ROW_BITS] = None

    def grant(self, lease: int, ttl_ms: int, age_ms: int) -> None:
        """A new one."""
        if len(self._by_expiry) > 2 * len(self.living) + 1_024:
            self._sort()
        granted = self.living[lease] = Lease(ttl_ms, expiry(age_ms, ttl_ms))
        heapq.heappush(self._by_expiry, (granted.expires, lease))
        self._touch(lease)

    def renew(self, lease: int, age_ms: int) -> None:
        """If it lives: also where its time is over, and no entry has said so yet."""
        one = self.living.get(lease)
        if one is not None:
            one.expires = expiry(age_ms, one.ttl_ms)
            self._changed[lease >> _ROW_BITS] = None

    def end(self, lease: int, cause: int) -> None:
        """It is ending from now on, whatever it was."""
        self.living.pop(lease, None)
        self.ending.setdefault(lease, cause)
        self._touch(lease)

    def forget(self, lease: int) -> None:
        """One that was ending has no keys any more."""
        del self.ending[lease]
        del self._rows[lease >> _ROW_BITS][lease]
        self._changed[lease >> _ROW_BITS] = None

    def first_due(self, age_ms: int) -> int:
        """Of those whose time is over at that age the first by expiry and id, which is the same on all replicas; 0: none."""
        heap = self._by_expiry
        while heap and heap[0][0] <= age_ms:
            expires, lease = heap[0]
            one = self.living.get(lease)
            if one is None:
                heapq.heappop(heap)
            elif one.expires == expires:
                return lease
            else:
                heapq.heapreplace(heap, (one.expires, lease))
        return 0

    def rows_due(self) -> list[tuple[int, bytes | None]]:
        """The rows that have changed since the last time, by number; None: it is gone."""
        due: list[tuple[int, bytes | None]] = []
        for number in self._changed:
            due.append(
                (number, b"".join([self._encoded(lease) for lease in sorted(self._rows[number])]) or None)
            )
            if not self._rows[number]:
                del self._rows[number]
        self._changed = {}
        return due

    def _encoded(self, lease: int) -> bytes:
        one = self.living.get(lease)
        return (
            LEASE_FIELDS.pack(lease, 0, self.ending[lease])
            if one is None
            else LEASE_FIELDS.pack(lease, one.ttl_ms, one.expires)
        )
