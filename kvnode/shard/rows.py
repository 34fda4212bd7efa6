"""Reads the versions of a shard's keys, and charges the work to the meter."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Final

from kvnode import rules
from kvnode.errors import CorruptRow
from kvnode.shard.budget import SpaceAllowance, WorkMeter, read_cost
from kvnode.shard.expiry import Expiry
from kvnode.shard.keyspace.history import Keyspaces
from kvnode.shard.placement import Table
from kvnode.shard.row_layout import ALLOWANCE, DATA, TOMBSTONE, after_prefix
from kvnode.shard.tombstone_archive import TombstoneArchive
from kvnode.shard.version import Version, decode_version, is_tombstone
from kvnode.types import Index

_ROW_COST: Final = 3
"""Reading a small row takes about as long as counting this many keys. Each KiB of a row adds one."""
_TOMBSTONE_COST: Final = 8
"""Finding a tombstone through its index takes about as long as counting this many keys."""
_U64: Final = struct.Struct(">Q")


class Rows:
    """The current version of each key of a shard, and the indexes that every write updates.

    Only a `RowWriter` changes the keys. This object outlives a snapshot, so a read that runs in slices may
    keep it.
    """

    def __init__(self, table: Table, meter: WorkMeter) -> None:
        self.table = table
        self.meter = meter

    def reload(self, index: Index, *, gc_threshold: Index, keys: int, tombstones: int) -> None:
        """Load the indexes from the table. The arguments are fields of its META row."""
        self.index = index
        """The index of the entry that is being applied, or else of the last one."""
        self.gc_threshold = gc_threshold
        """The index up to which tombstones may have been collected."""
        self.keys = keys
        self.tombstones = tombstones
        self.corruption: CorruptRow | None = None
        """The corrupt row that left an entry half applied.

        While this is set, nothing is read, applied or flushed. Only a snapshot clears it.
        """
        self.archive = TombstoneArchive(self.table, self.meter)
        self.expiry = Expiry(self.table)
        allowance = self.table.get(ALLOWANCE)
        self.space = SpaceAllowance(_U64.unpack(allowance)[0] if allowance else 0)
        self.keyspaces = Keyspaces(self.table, self.meter, self.space)

    def before_freeze(self) -> None:
        """Write the in-memory state of the indexes to the table."""
        self.archive.before_freeze()
        self.expiry.before_freeze()
        self.keyspaces.before_freeze()
        if self.space.total:
            self.table.put(ALLOWANCE, _U64.pack(self.space.total))

    def version(self, key: bytes) -> Version | None:
        """Return the key's version, which may be a tombstone, or None if there is none."""
        self._check_not_corrupt()
        row = self.table.get(DATA + key)
        self.meter.total += read_cost(key, 0 if row is None else len(row))
        return None if row is None else decode_version(row)

    def scan(self, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[tuple[bytes, Version]]:
        """Yield the versions of the keys in [start, end), including tombstones, in either direction."""
        for key, row in self.scan_rows(start, end, reverse):
            live_key = key[1:]
            self.meter.total += read_cost(live_key, len(row))
            yield live_key, decode_version(row)

    def scan_rows(self, start: bytes, end: bytes | None, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the table's rows behind `scan`. Their keys still start with the byte `DATA`.

        The caller must charge the meter.
        """
        self._check_not_corrupt()
        return self.table.scan(DATA + start, after_prefix(DATA) if end is None else DATA + end, reverse)

    def count(self, start: bytes, end: bytes | None, budget: int) -> tuple[int, bytes | None]:
        """Count the live keys in [start, end). `budget` and the result are those of `Table.count`.

        A key does not show whether its row is a tombstone. If the shard has few tombstones, their index
        identifies them. Otherwise, and during a flush, all rows are read and verified.
        """
        self._check_not_corrupt()
        if self.tombstones * _TOMBSTONE_COST > budget or self.table.is_flushing:
            return self.count_by_rows(start, end, budget, is_tombstone)
        count, rest = self.table.count(
            DATA + start, after_prefix(DATA) if end is None else DATA + end, budget
        )
        if rest is not None:
            rest = rest[1:]
        return count - self._tombstones_in(start, end if rest is None else rest), rest

    def _tombstones_in(self, start: bytes, end: bytes | None) -> int:
        if not self.tombstones:
            return 0
        count = 0
        # The index also lists keys that have been written or deleted again.
        for key in dict.fromkeys([row_key[9:] for row_key, _ in self.tombstone_rows(self.index)]):
            if start <= key and (end is None or key < end):
                version = self.version(key)
                if version is not None and version.value is None:
                    count += 1
        return count

    def count_by_rows(
        self, start: bytes, end: bytes | None, budget: int, is_absent: Callable[[bytes], bool]
    ) -> tuple[int, bytes | None]:
        """Count the rows for which `is_absent` is False, in one scan during which the store may change."""
        count = 0
        for key, row in self.scan_rows(start, end, False):
            if budget <= 0:
                return count, key[1:]
            budget -= _ROW_COST * rules.scan_cost(key) + len(row) // 1024
            if not is_absent(row):
                count += 1
        return count, None

    def _check_not_corrupt(self) -> None:
        if self.corruption is not None:
            raise CorruptRow(self.corruption.message, **self.corruption.metadata)

    # ---- tombstones ----------------------------------------------------------------------------------------

    def tombstone_rows(self, up_to: Index) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the index of the tombstones, from the oldest to those of the entry `up_to`."""
        # Start at the GC threshold. Until the next flush, a scan from the beginning would step over every
        # collected tombstone.
        return self.table.scan(
            TOMBSTONE + _U64.pack(min(self.gc_threshold, up_to)), TOMBSTONE + _U64.pack(up_to + 1)
        )

    def oldest_tombstones(self, count: int, up_to: Index) -> Index:
        """Return the GC threshold that collects the oldest `count` tombstones up to index `up_to`, or 0 if
        none.
        """
        horizon = 0
        for row_key, _ in self.tombstone_rows(up_to):
            horizon = _U64.unpack_from(row_key, 1)[0]
            count -= rules.scan_cost(row_key)
            if count <= 0:
                break
        return horizon
