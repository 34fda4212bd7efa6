"""Tracks the *live* records of the WAL, which are those that recovery still needs (invariant 14).

A record is live until a later record replaces it, or until a flush that began after it has stored it. The
beginning and the end of a flush are records too, so recovery arrives at the same live records.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import Final

from kvnode.storage.records import (
    NODE_KINDS_KEPT,
    EntryRecord,
    HardStateRecord,
    NodeRecord,
    Record,
    encoded_size,
)
from kvnode.storage.wal_index import SNAPSHOT_MARK
from kvnode.types import Index, Shard

NODE_ROWS: Final[Shard] = 65_535
"""The pseudo-shard for the node's own rows. It sorts after every real shard."""
FLUSH_RECORD: Final = 7
"""The kind of node record that marks a flush: without data its beginning, and otherwise its end."""
FLUSH_BEGAN: Final = NodeRecord(FLUSH_RECORD, b"")
_FLUSHED: Final = struct.Struct("<HQ")

_BySegment = dict[int, list[Record]]


def is_flush_record(record: Record) -> bool:
    """Return True if the WAL has written the record for its own use."""
    return type(record) is NodeRecord and record.kind == FLUSH_RECORD


def _shard_of(record: Record) -> Shard:
    if isinstance(record, EntryRecord):
        return record.shard
    return NODE_ROWS if isinstance(record, NodeRecord) else record.shard


class LiveRecords:
    """The live records in write order. Entries share their data with the Raft logs."""

    def __init__(self) -> None:
        self.size_bytes = encoded_size(FLUSH_BEGAN)
        """The encoded size of `checkpoint`. Any thread may read this."""
        self._latest: dict[tuple[Shard, int], Record] = {}
        self._before_flush: _BySegment = {}
        self._after_flush: _BySegment = {}
        """The other records, before and after the beginning of the last flush."""
        self._last_indexes: dict[Shard, Index] = {}
        """The last entry of each shard that has had a record."""

    def add(self, record: Record, segment: int) -> None:
        """Add a record that was written to the numbered segment."""
        if isinstance(record, EntryRecord):
            if record.kind == SNAPSHOT_MARK or record.index <= self._last_indexes.get(record.shard, 0):
                self._drop_replaced(record)
            self._last_indexes[record.shard] = record.index
        elif isinstance(record, HardStateRecord):
            self._set_latest((record.shard, 0), record)
            return
        elif isinstance(record, NodeRecord) and record.kind < NODE_KINDS_KEPT:
            if record.kind == FLUSH_RECORD:
                self._on_flush(dict(_FLUSHED.iter_unpack(record.data)))
            else:
                self._set_latest((NODE_ROWS, record.kind), record)
            return
        else:
            self._last_indexes.setdefault(_shard_of(record), 0)
        if segment not in self._after_flush:
            self._after_flush[segment] = []
        self._after_flush[segment].append(record)
        self.size_bytes += encoded_size(record)

    def flush_ended(self, flushed: Mapping[Shard, Index]) -> NodeRecord:
        """Return the record for the end of a flush. See `Wal.truncate` for the argument."""
        known = [shard for shard in self._last_indexes if shard in flushed]
        return NodeRecord(FLUSH_RECORD, b"".join(_FLUSHED.pack(shard, flushed[shard]) for shard in known))

    def carried_over(self) -> list[Record]:
        """Return the hard states and the node records of which the latest one always stays live."""
        return list(self._latest.values())

    def checkpoint(self) -> list[Record]:
        """Return all live records. Adding them to an empty object yields the state of this one."""
        before = [record for group in self._before_flush.values() for record in group]
        after = [record for group in self._after_flush.values() for record in group]
        return [*self._latest.values(), *before, FLUSH_BEGAN, *after]

    def needs(self, segment: int) -> bool:
        """Return True if the segment has a live record that later segments do not carry over."""
        return segment in self._before_flush or segment in self._after_flush

    def _set_latest(self, key: tuple[Shard, int], record: Record) -> None:
        if key in self._latest:
            self.size_bytes -= encoded_size(self._latest[key])
        self._latest[key] = record
        self.size_bytes += encoded_size(record)

    def _on_flush(self, flushed: dict[Shard, Index]) -> None:
        def is_stored(record: Record) -> bool:
            index = record.index if isinstance(record, EntryRecord) else 0
            return index <= flushed.get(_shard_of(record), -1)

        if flushed:
            self._drop(self._before_flush, is_stored)
            return
        for segment, group in self._after_flush.items():
            self._before_flush.setdefault(segment, []).extend(group)
        self._after_flush = {}

    def _drop_replaced(self, new: EntryRecord) -> None:
        """Drop the records that `ShardRecovery.on_entry` discards when it replays `new`."""

        def is_replaced(record: Record) -> bool:
            if _shard_of(record) != new.shard:
                return False
            if isinstance(record, EntryRecord):
                return new.kind == SNAPSHOT_MARK or record.index >= new.index
            return not new.index

        self._drop(self._before_flush, is_replaced)
        self._drop(self._after_flush, is_replaced)

    def _drop(self, groups: _BySegment, is_dead: Callable[[Record], bool]) -> None:
        for segment, group in list(groups.items()):
            kept = []
            for record in group:
                if is_dead(record):
                    self.size_bytes -= encoded_size(record)
                else:
                    kept.append(record)
            if kept:
                groups[segment] = kept
            else:
                del groups[segment]
