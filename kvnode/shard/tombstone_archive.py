"""Remembers deletions for the eventual writes of absent members, outside the rows that ranges scan.

This is replicated state. Only conflict resolution reads it. Besides the tombstones of keys, it has those of
prefixes whose deletion has overtaken pending writes.

Invariant: if a key has no version and was last deleted after the index `forgotten`, the archive has that
tombstone. A write that has seen the log up to `forgotten` therefore depends on its own key alone
(invariant 11).
"""

from __future__ import annotations

import hashlib
import struct
from itertools import islice
from typing import Final

from kvnode import rules
from kvnode.codec.messages import WriteOrder
from kvnode.protocol.eventual.conflict import note_replaced
from kvnode.shard.budget import Budget, WorkMeter
from kvnode.shard.placement import Table
from kvnode.shard.row_layout import ARCHIVE_COUNTERS, ARCHIVE_INDEX, ARCHIVED
from kvnode.shard.version import Version, decode_version, row_of
from kvnode.types import Index

ARCHIVE_FIELDS: Final = struct.Struct(">QQQQQ")
"""The counters. The lengths of the archived prefixes follow them, in two bytes each."""
_U64: Final = struct.Struct(">Q")


def archived_key(key: bytes) -> bytes:
    """Return the key of a tombstone's row. Its length is bounded, and similar keys share a page."""
    size_max = rules.ARCHIVED_KEY_SIZE_BYTES_MAX
    if len(key) <= size_max:
        return ARCHIVED + key
    return ARCHIVED + key[:size_max] + hashlib.blake2b(key, digest_size=16).digest()


def _prefix_key(prefix: bytes) -> bytes:
    """Return the key of the row of a prefix's tombstone. No result of `archived_key` has this length."""
    return ARCHIVED + hashlib.blake2b(prefix).digest().ljust(rules.ARCHIVED_KEY_SIZE_BYTES_MAX + 1)


def row_of_index(index_key: bytes) -> bytes:
    """Return the key of the row to which a row of the archive's index refers."""
    return ARCHIVED + index_key[9:]


def _index_key(row_key: bytes, row: bytes) -> bytes:
    return ARCHIVE_INDEX + _U64.pack(decode_version(row).effective_index) + row_key[1:]


def _size_bytes(row_key: bytes, row: bytes) -> int:
    return 2 * (len(row_key) + rules.DELETE_ROW_SIZE_BYTES) + len(row)


class TombstoneArchive:
    """The archived tombstones of one shard. A key has at most one."""

    def __init__(self, table: Table, meter: WorkMeter) -> None:
        self._table = table
        self._meter = meter
        row = table.get(ARCHIVE_COUNTERS) or bytes(ARCHIVE_FIELDS.size)
        fields = ARCHIVE_FIELDS.unpack_from(row)
        self._prefix_sizes = [row[at] << 8 | row[at + 1] for at in range(ARCHIVE_FIELDS.size, len(row), 2)]
        self.forgotten: Index = fields[0]
        """The index of the newest tombstone that the shard has forgotten."""
        self._removed: Index = fields[1]
        """No row is older. Scans start here, so that they do not step over deleted rows."""
        self.count: int = fields[2]
        self.size_bytes: int = fields[3]
        """The approximate disk space of the rows."""
        self.forced: Index = fields[4]
        """See `CollectCommand.forced`. It lets the next leader continue the warning."""

    def before_freeze(self) -> None:
        """Write the counters to the table. A shard that has never collected a tombstone writes nothing."""
        if self.forgotten or self.count:
            fields = ARCHIVE_FIELDS.pack(
                self.forgotten, self._removed, self.count, self.size_bytes, self.forced
            )
            self._table.put(
                ARCHIVE_COUNTERS, fields + b"".join([size.to_bytes(2, "big") for size in self._prefix_sizes])
            )

    def get(self, key: bytes) -> Version | None:
        """Return the last archived tombstone of a key, or None if none is remembered."""
        return self._get(archived_key(key)) if self.count else None

    def get_prefix(self, prefix: bytes) -> Version | None:
        """Return the tombstone of exactly this prefix, if there is one."""
        return self._get(_prefix_key(prefix))

    def prefixes_of(self, key: bytes) -> list[bytes]:
        """Return the prefixes of a key that may have a tombstone."""
        return [key[:size] for size in self._prefix_sizes if size <= len(key)]

    def _get(self, row_key: bytes) -> Version | None:
        self._meter.total += 1
        row = self._table.get(row_key)
        tombstone = None if row is None else decode_version(row)
        # A row that awaits its removal may be older than a forgotten tombstone of the same key.
        return tombstone if tombstone is not None and tombstone.effective_index > self.forgotten else None

    def put(self, key: bytes, tombstone: Version) -> None:
        """Store a key's tombstone in place of its earlier one."""
        self._put(archived_key(key), tombstone)

    def put_prefix(self, prefix: bytes, tombstone: Version) -> None:
        """Store a prefix's tombstone in place of its earlier one."""
        self._put(_prefix_key(prefix), tombstone)
        if len(prefix) not in self._prefix_sizes:
            self._prefix_sizes.append(len(prefix))

    def _put(self, row_key: bytes, tombstone: Version) -> None:
        if self.count:
            self._remove(row_key)
        row = row_of(tombstone)
        self._table.put(row_key, row)
        self._table.put(_index_key(row_key, row), b"")
        self._meter.total += rules.WRITE_COST
        self.count += 1
        self.size_bytes += _size_bytes(row_key, row)

    def add(self, key: bytes, tombstone: Version, forget: Index) -> None:
        """Archive a collected tombstone, or forget it if its index is at most `forget`."""
        if tombstone.effective_index > max(forget, self.forgotten):
            earlier = self.get(key)
            if earlier is not None and len(earlier.order):
                # Strong writes do not read the archive, so only the earlier tombstone knows what it replaced.
                order = WriteOrder.decode(tombstone.order)
                deleted = WriteOrder.decode(earlier.order)
                note_replaced(order, deleted.replaced, deleted.replaced_at)
                tombstone.order = order.encode()
            self.put(key, tombstone)
        else:
            self.forgotten = max(self.forgotten, tombstone.effective_index)

    def forget(self, up_to: Index, count_max: int, budget: Budget) -> None:
        """Remove the oldest tombstones up to an index, within `count_max` and the budget."""
        for index_key in self._index(up_to, min(count_max, rules.STEP_WORK_MAX)):
            self._remove(row_of_index(index_key))
            self._removed = _U64.unpack_from(index_key, 1)[0]
            self.forgotten = max(self.forgotten, self._removed)
            if budget.left < 0:
                break
        if not self.count:
            self._prefix_sizes = []

    def end_of_oldest(self, count: int, up_to: Index) -> Index:
        """Return the index of the last of the oldest `count` tombstones up to `up_to`, or 0 if none."""
        oldest = self._index(up_to, count)
        return int.from_bytes(oldest[-1][1:9], "big") if oldest else 0

    def index_bounds(self, up_to: Index) -> tuple[bytes, bytes]:
        """Return the start and the end of the index rows of the tombstones up to an index."""
        return ARCHIVE_INDEX + _U64.pack(min(self._removed, up_to)), ARCHIVE_INDEX + _U64.pack(up_to + 1)

    def _index(self, up_to: Index, count_max: int) -> list[bytes]:
        if not self.count:
            return []
        start, end = self.index_bounds(up_to)
        return [key for key, _ in islice(self._table.scan(start, end), count_max)]

    def _remove(self, row_key: bytes) -> None:
        self._meter.total += rules.WRITE_COST
        row = self._table.get(row_key)
        if row is not None:
            self._table.delete(row_key)
            self._table.delete(_index_key(row_key, row))
            self.count -= 1
            self.size_bytes -= _size_bytes(row_key, row)
