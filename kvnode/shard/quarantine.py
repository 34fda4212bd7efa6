"""Keeps the eventual writes that have outlived a shard's memory of deletions, until an operator decides.

Such a write may undo a deletion, so it cannot take effect. It was acknowledged, so it must not vanish either
(invariant 11). This is replicated state.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from kvnode import rules
from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.shard.budget import WorkMeter
from kvnode.shard.placement import Table
from kvnode.shard.row_layout import QUARANTINED, after_prefix

QUARANTINE_FIELDS: Final = struct.Struct(">QQ")


def _key_of(number: int) -> bytes:
    return QUARANTINED + number.to_bytes(8, "big")


class Quarantine:
    """The quarantined writes of one shard, numbered from 1 in log order."""

    def __init__(self, table: Table, meter: WorkMeter) -> None:
        self._table = table
        self._meter = meter
        fields = QUARANTINE_FIELDS.unpack(table.get(QUARANTINED) or bytes(QUARANTINE_FIELDS.size))
        self.discarded: int = fields[0]
        """The number of the last discarded write."""
        self.total: int = fields[1]
        """The number of the last write."""

    @property
    def count(self) -> int:
        """The number of writes that are in quarantine now."""
        return self.total - self.discarded

    def add(self, write: Write) -> None:
        """Store a write under the next number."""
        self.total += 1
        self._table.put(_key_of(self.total), write.encode())
        self._save()

    def writes_after(self, number: int) -> Iterator[tuple[int, Write]]:
        """Yield the writes above a number, each with its own. The caller must not let other code run."""
        start = _key_of(min(max(number, self.discarded), self.total) + 1)
        for key, row in self._table.scan(start, after_prefix(QUARANTINED)):
            yield int.from_bytes(key[1:], "big"), decode_write(row)

    def discard(self, up_to: int) -> None:
        """Delete the writes up to a number, or as many of them as one step of work allows."""
        last = min(up_to, self.total, self.discarded + rules.STEP_WORK_MAX // rules.WRITE_COST)
        while self.discarded < last:
            self.discarded += 1
            self._table.delete(_key_of(self.discarded))
            self._meter.total += rules.WRITE_COST
            self._save()

    def _save(self) -> None:
        self._table.put(QUARANTINED, QUARANTINE_FIELDS.pack(self.discarded, self.total))
