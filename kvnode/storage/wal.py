"""The segmented write-ahead log (WAL) that all shards of a node share.

A record must be durable here before any message that depends on it leaves the node. The WAL does not
interpret entries, never retries a failed write or sync, and never changes a durable byte.

Invariants:
- `write` returns only after its records are durable, and a frame is written only after the previous one is
  durable.
- A segment is renamed to `log-<number>` only when it has its full length and its first frame is durable. The
  first frame of a segment can therefore never be torn, and segment numbers have no gaps.
- Every segment starts with the hard state of every shard and the latest node record of each kind below
  `NODE_KINDS_KEPT`, because any segment may become the oldest.
- An unreadable frame is truncated only if `frame.find_corruption` identifies it as a torn write. Otherwise
  recovery raises `Corrupt`, and never truncates silently (Alagappan et al., "Protocol-Aware Recovery", FAST
  2018, section 3.3).
- The next segment is preallocated as a spare file, so a full disk is detected before a write and not during
  one. While there is no spare, the end of the active segment is reserved for hard states and node records.
- A truncated segment that a lagging follower needs is renamed to `log-retained-<number>`. Recovery deletes
  such files without reading them, and they count toward none of the WAL's sizes.
- `rewrite` never changes the log that recovery yields after a shard's flushed index.

Only the WAL thread calls `write`, `reserve_spare`, `truncate`, `rewrite`, `trim_retained` and `index_of`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final

from kvnode.errors import RESTORE_ADVICE, Corrupt
from kvnode.invariant import invariant
from kvnode.storage import data_format, frame, records
from kvnode.storage.disk import Disk, OutOfSpace, release_retained
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, NodeRecord, Record
from kvnode.storage.wal_index import (
    BLOCK_SIZE_BYTES,
    SNAPSHOT_MARK,
    Block,
    ShardIndex,
    retained_name,
    segment_name,
)
from kvnode.types import Entry, Index, Shard

SEGMENT_SIZE_BYTES_DEFAULT: Final = 64 * 1024 * 1024
SPARE_NAME: Final = "log-spare"
FLUSHED_RECORD: Final = 7
"""The kind of node record that names a segment before which all eventual writes and events are flushed."""
_NAME: Final = re.compile(r"log-(\d{16})")
_SEGMENT: Final = struct.Struct("<HHIQQ")
"""The segment header: format version, two reserved fields, segment number, and size in bytes.

The records that are carried over from earlier segments follow it.
"""
_RESERVE_SIZE_BYTES_MIN: Final = 2048
_ENTRY_OVERHEAD_BYTES: Final = 32
"""An upper bound on the size of an entry's record without its data."""
_CHEAP_COPY_BYTES_MAX: Final = 256 * 1024 * 1024
"""A copy blocks all other writes. Above this size in bytes, only a WAL that is nearly full makes one."""

_Logs = dict[Shard, Sequence[Entry]]


def _copy_bytes(logs: _Logs) -> int:
    """Return an upper bound on the size of a frame with these entries and one short node record."""
    size_bytes = sum(len(entry.data) + _ENTRY_OVERHEAD_BYTES for log in logs.values() for entry in log)
    return frame.frame_size(size_bytes + _ENTRY_OVERHEAD_BYTES)


class _Segment:
    """One WAL file. `largest` maps each shard to its highest entry index here that is not superseded."""

    __slots__ = ("largest", "name", "number", "size_bytes", "used_bytes")

    def __init__(self, number: int, size_bytes: int) -> None:
        self.number = number
        self.name = segment_name(number)
        self.size_bytes = size_bytes
        self.used_bytes = 0
        self.largest: dict[Shard, Index] = {}

    def pinned_by(self, flushed: Mapping[Shard, Index]) -> list[Shard]:
        """Return the shards with entries after their `flushed` index."""
        return [shard for shard, index in self.largest.items() if index > flushed.get(shard, 0)]


class Wal:
    """The write-ahead log in the files of `disk`. Exhaust `recover` before the first `write`."""

    def __init__(
        self,
        disk: Disk,
        segment_size_bytes: int = SEGMENT_SIZE_BYTES_DEFAULT,
        clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Create the WAL without reading it. `clock` returns seconds and is used to time syncs."""
        self._disk = disk
        self._clock = clock
        self.sync_s = 0.0
        """The duration of the last sync, in seconds."""
        self.format_version = data_format.VERSION
        """The format version for the headers of new segments, which follows the cluster version."""
        self.allowance_bytes: int | None = None
        """The WAL's own space limit, which replaces the quota, or None. Two segments are always allowed."""
        self.pinned_allowance_bytes = 0
        """The larger limit for the records that a shard needs in order to stop preventing truncation."""
        self.peak_bytes_max = 0
        """The still larger limit for a rewrite, and for the conflicting entries that must precede it."""
        self._segment_size_bytes = frame.frame_size(segment_size_bytes - frame.HEADER_SIZE_BYTES - 1)
        self._reserve_size_bytes = max(_RESERVE_SIZE_BYTES_MIN, self._segment_size_bytes // 16)
        self._segments: dict[int, _Segment] = {}
        self._active: _Segment | None = None
        self._spare_size_bytes = 0
        self._log_id = 0
        self._sequence = 1
        self._chain_crc = 0
        self._hard_states: dict[Shard, HardStateRecord] = {}
        self._node_records: dict[int, NodeRecord] = {}
        self._recovered = False
        self._is_starting = False
        self.pinned_by: list[Shard] = []
        """The shards whose unflushed entries stopped the last truncation from deleting a segment."""
        self._is_stuck = False
        """True if the last truncation left the WAL without a spare, and no rewrite has followed."""
        self._awaits_conflict = False
        """True from when `rewrite` finds entries replaced in memory until they are replaced here too."""
        self.retention_bytes = 0
        """The space that retained segments may take."""
        self.needed_after: Mapping[Shard, Index] = {}
        """For each shard, the index after which some replica may still need entries."""
        self._retained: list[_Segment] = []
        """The retained segments, which directly precede the others. A full disk may have deleted them."""
        self._indexes: dict[Shard, ShardIndex] = {}
        self._block = Block(0, 0)

    @property
    def active_segment(self) -> int:
        """The number of the segment being written, from 1. It is 0 if there has never been space for one."""
        return self._active.number if self._active else 0

    @property
    def size_bytes(self) -> int:
        """The bytes written to the existing segments, not counting their unused preallocated space."""
        return sum(segment.used_bytes for segment in list(self._segments.values()))

    @property
    def needs_truncation(self) -> bool:
        """True if the WAL has old segments and needs their space for the next one."""
        return len(self._segments) > 1 and not (self._spare_size_bytes and self._may_reserve())

    @property
    def room_bytes(self) -> int:
        """The bytes that the allowance permits before the next truncation.

        After a complete truncation, this is at least one segment.
        """
        count = max(2, (self.allowance_bytes or 0) // self._segment_size_bytes)
        segments = list(self._segments.values())
        active_bytes = min(segments[-1].used_bytes, self._segment_size_bytes) if segments else 0
        closed_bytes = sum(segment.size_bytes for segment in segments[:-1])
        return count * self._segment_size_bytes - closed_bytes - active_bytes

    @property
    def preallocated_room_bytes(self) -> int:
        """The size of the largest batch of entries that fits without more space from the disk."""
        active = self._active
        active_bytes = 0 if active is None else active.size_bytes - active.used_bytes
        return max(active_bytes, self._spare_size_bytes) - self._reserve_size_bytes

    def _may_reserve(self) -> bool:
        allowance_bytes = self.allowance_bytes
        segments = list(self._segments.values())
        if allowance_bytes is None or (len(segments) <= 1 and not self._spare_size_bytes):
            return True
        size_bytes = sum(segment.size_bytes for segment in segments) + self._spare_size_bytes
        return size_bytes + self._segment_size_bytes <= allowance_bytes

    # Recovery.

    def recover(self) -> Iterator[Record]:
        """Yield all records in write order, starting with those carried over into the oldest segment.

        Afterwards, a torn write has been erased, the remaining tail is durable, and the WAL accepts writes.

        Raises:
            Corrupt: Durable data is corrupt. The error names the file and the offset. Nothing was changed.
            UnknownFormat: A segment has an unsupported format version. Nothing was changed.
            DiskFailed: A read, write or sync failed.
        """
        invariant(not self._segments and not self._recovered, "the WAL must be recovered only once")
        data = b""
        tail = 0
        written_end = 0
        numbers = self._segment_numbers()
        for number in numbers:
            segment = _Segment(number, 0)
            data = self._disk.read(segment.name)
            written_end = frame.written_end(data)
            yield from self._recover_first_frame(segment, data)
            while True:
                header = frame.read_header(data, segment.used_bytes)
                if (
                    header is None
                    or not self._follows(header)
                    or not frame.payload_is_intact(data, segment.used_bytes, header)
                ):
                    break
                tail = segment.used_bytes
                yield from self._recover_frame(segment, data, header, 0)
            self._check_tail(segment, data, written_end, number == numbers[-1])
        self._make_tail_durable(data, tail, written_end)
        self._recovered = True

    def _segment_numbers(self) -> list[int]:
        numbers = sorted(int(match[1]) for name in self._disk.names() if (match := _NAME.fullmatch(name)))
        for before, number in pairwise(numbers):
            if number != before + 1:
                raise self._corrupt(
                    segment_name(before + 1), 0, f"the file is missing, but segment {number} exists"
                )
        return numbers

    def _recover_first_frame(self, segment: _Segment, data: bytes) -> Iterator[Record]:
        header = frame.read_header(data, 0)
        if header is None or header.kind != frame.SEGMENT or not frame.payload_is_intact(data, 0, header):
            raise self._corrupt(segment.name, 0, "the segment's first frame is corrupt")
        version, _, _, number, size_bytes = _SEGMENT.unpack_from(data, frame.HEADER_SIZE_BYTES)
        data_format.check(data_format.FormatVersion(version), f"WAL segment {segment.name}")
        if number != segment.number or size_bytes != len(data):
            found = f"its header says segment {number} of {size_bytes} bytes; the file has {len(data)} bytes"
            raise self._corrupt(segment.name, 0, found)
        oldest = not self._segments
        if oldest:
            self._log_id = header.log_id
            self._sequence = header.sequence
            self._chain_crc = header.previous_crc
        elif not self._follows(header):
            raise self._corrupt(
                segment.name, 0, f"frame {header.sequence} does not follow frame {self._sequence - 1}"
            )
        segment.size_bytes = size_bytes
        self._segments[number] = self._active = segment
        kept = self._recover_frame(segment, data, header, _SEGMENT.size)
        if oldest:
            yield from kept

    def _follows(self, header: frame.Header) -> bool:
        expected = (self._sequence, self._log_id, self._chain_crc)
        return (header.sequence, header.log_id, header.previous_crc) == expected

    def _recover_frame(
        self, segment: _Segment, data: bytes, header: frame.Header, skipped_bytes: int
    ) -> list[Record]:
        payload = segment.used_bytes + frame.HEADER_SIZE_BYTES
        try:
            found = records.decode_all(data, payload + skipped_bytes, payload + header.payload_size_bytes)
        except Corrupt as error:
            raise self._corrupt(segment.name, segment.used_bytes, error.message) from error
        segment.used_bytes += header.frame_size_bytes
        self._account(segment, found, header.frame_size_bytes)
        self._sequence = header.sequence + 1
        self._chain_crc = header.crc
        return found

    def _check_tail(self, segment: _Segment, data: bytes, written_end: int, last: bool) -> None:
        """Raise `Corrupt` unless the rest of the segment is unused or is a torn write."""
        offset = segment.used_bytes
        if written_end <= offset:
            return
        if not last:
            raise self._corrupt(
                segment.name, offset, f"frame {self._sequence} is corrupt, and another segment follows"
            )
        corruption = frame.find_corruption(
            data, offset, written_end, self._sequence, self._log_id, self._chain_crc
        )
        if corruption is not None:
            raise self._corrupt(segment.name, offset, corruption)

    def _make_tail_durable(self, data: bytes, tail: int, written_end: int) -> None:
        """Rewrite and sync the last frame, and zero any torn write after it.

        The last frame may exist only in the page cache: the process was killed before its sync, or the sync
        failed and left the pages marked clean. The torn bytes are zeroed so that no remnant of them can
        appear after a later frame.
        """
        self._disk.remove(SPARE_NAME)
        release_retained(self._disk)
        segment = self._active
        if segment is None:
            self._log_id = int.from_bytes(self._disk.random_bytes(8), "little")
            self.reserve_spare()
            if self._spare_size_bytes:
                self._roll(0)
            return
        end = segment.used_bytes
        if end > tail > 0:
            self._disk.write(segment.name, tail, data[tail:end])
        if written_end > end:
            self._disk.write(segment.name, end, bytes(written_end - end))
        self._disk.sync(segment.name)
        self._disk.sync_directory()
        self.reserve_spare()

    def _corrupt(self, name: str, offset: int, found: str) -> Corrupt:
        advice = (
            "Nothing was changed, and the other replicas continue without this node. "
            "Do not delete only this file. Check the disk; " + RESTORE_ADVICE
        )
        return Corrupt(
            f"WAL segment {name} is corrupt at byte {offset}: {found}. {advice}", file=name, offset=offset
        )

    # Writing.

    def write(self, batch: Sequence[Record]) -> None:
        """Append the records with one write and one sync, and block until they are durable.

        Raises:
            OutOfSpace: Nothing was written. A batch of only hard states may still fit.
            DiskFailed: The records may or may not be durable, and all later writes will fail.
        """
        invariant(self._recovered, "the WAL must be recovered before it is written")
        if not batch:
            return
        parts: list[bytes] = []
        size_bytes = records.encode_into(parts, batch)
        invariant(
            size_bytes <= frame.PAYLOAD_SIZE_BYTES_MAX,
            "a WAL batch of %s bytes exceeds the maximum frame size",
            size_bytes,
        )
        self._make_room(frame.frame_size(size_bytes), batch)
        segment = self._active
        assert segment is not None
        self._append(segment.name, segment, parts, size_bytes, frame.BATCH)
        self._account(segment, batch, frame.frame_size(size_bytes))

    def write_at_start(self, batch: Sequence[Record]) -> None:
        """Write records that the node needs to start. They may use the segment's reserve and the ballast."""
        self._is_starting = True
        try:
            self.write(batch)
        except OutOfSpace:
            self._disk.release_ballast()
            self.write(batch)
        finally:
            self._is_starting = False

    def _make_room(self, size_bytes: int, batch: Sequence[Record]) -> None:
        """Ensure that the active segment has room for a frame of `size_bytes`, or raise `OutOfSpace`."""
        room = self._active.size_bytes - self._active.used_bytes if self._active else 0
        if not self._spare_size_bytes:
            self.reserve_spare()
        if not self._spare_size_bytes:
            bulky = not self._is_starting and any(
                isinstance(record, EntryRecord | EventualRecord) for record in batch
            )
            # Data cannot be deleted from a node that cannot start, so the last quarter of the reserve is kept
            # for startup (invariant 31).
            start_bytes = 0 if self._is_starting else self._reserve_size_bytes // 4
            if size_bytes <= room - (self._reserve_size_bytes if bulky else start_bytes):
                return
            is_only_segment = self.allowance_bytes is not None and len(self._segments) == 1
            may_unpin = self._may_exceed_allowance(size_bytes, batch, bulky)
            if not (is_only_segment or (self._is_starting and self._segments) or may_unpin):
                raise OutOfSpace(
                    f"no space for the next WAL segment of {self._segment_size_bytes} bytes; "
                    "nothing was written"
                )
            # The active segment can never be deleted. Rolling over to a small segment lets the next flush
            # free the current one, or lets the node start.
            self._roll(size_bytes)
        elif size_bytes > room:
            self._roll(size_bytes)

    def _may_exceed_allowance(self, size_bytes: int, batch: Sequence[Record], bulky: bool) -> bool:
        """Return True if a shard that prevents truncation may need the batch to catch up (invariant 31).

        No flush frees the WAL before then. The shard can answer its leader only after the hard states and
        node records. A snapshot's marker, or an entry that conflicts, replaces the entries in the way.
        """
        replaces_entries = any(
            isinstance(record, EntryRecord)
            and (record.kind == SNAPSHOT_MARK or record.index <= self.index_of(record.shard).last_index)
            for record in batch
        )
        # Node records never stop, so they would take the room for a rewrite while a slow flush delays it.
        if not self.pinned_by or not (replaces_entries or (self._is_stuck and not bulky)):
            return False
        limit_bytes = self.pinned_allowance_bytes
        if (replaces_entries or self._awaits_conflict) and size_bytes <= self._segment_size_bytes:
            # The shard cannot be rewritten until this batch has been written.
            limit_bytes = max(limit_bytes, self.peak_bytes_max)
        return self._allocated_bytes() + size_bytes + self._reserve_size_bytes <= limit_bytes

    def reserve_spare(self) -> bool:
        """Preallocate the next segment if there is space. Return True if it is preallocated."""
        if not (self._spare_size_bytes or self._may_reserve()):
            return False
        try:
            self._disk.preallocate(SPARE_NAME, self._segment_size_bytes, self.allowance_bytes is not None)
        except OutOfSpace:
            return False
        self._spare_size_bytes = max(self._spare_size_bytes, self._segment_size_bytes)
        return True

    def _roll(self, size_bytes: int, batch: Sequence[Record] = ()) -> None:
        """Turn the spare file into the new active segment, with room for a frame of `size_bytes`.

        If that frame's `batch` is given, the segment survives a crash only together with it.
        """
        parts = [b""]
        kept_bytes = records.encode_into(parts, self._hard_states.values())
        kept_bytes += records.encode_into(parts, self._node_records.values())
        kept_bytes += _SEGMENT.size
        needed_bytes = frame.frame_size(kept_bytes) + size_bytes + self._reserve_size_bytes
        self._disk.preallocate(SPARE_NAME, needed_bytes, self.allowance_bytes is not None)
        self._spare_size_bytes = max(self._spare_size_bytes, needed_bytes)
        segment = _Segment(self.active_segment + 1, self._spare_size_bytes)
        parts[0] = _SEGMENT.pack(self.format_version, 0, 0, segment.number, segment.size_bytes)
        chain = (self._sequence, self._chain_crc)
        self._append(SPARE_NAME, segment, parts, kept_bytes, frame.SEGMENT)
        header_bytes = segment.used_bytes
        if batch:
            parts = []
            self._append(SPARE_NAME, segment, parts, records.encode_into(parts, batch), frame.BATCH)
        try:
            self._disk.rename(SPARE_NAME, segment.name)
        except OutOfSpace:
            # The frames never became a part of the WAL, and the next spare must read as zeros.
            self._sequence, self._chain_crc = chain
            self._disk.remove(SPARE_NAME)
            self._spare_size_bytes = 0
            raise
        self._disk.sync_directory()
        if self._active:
            self._disk.close(self._active.name)
        self._segments[segment.number] = self._active = segment
        self._spare_size_bytes = 0
        if batch:
            self._account(segment, batch, segment.used_bytes - header_bytes)
        self.reserve_spare()

    def _append(self, name: str, segment: _Segment, parts: list[bytes], size_bytes: int, kind: int) -> None:
        data, crc = frame.encode_frame(parts, size_bytes, kind, self._sequence, self._log_id, self._chain_crc)
        self._disk.write(name, segment.used_bytes, data)
        synced_from = self._clock()
        self._disk.sync(name)
        self.sync_s = self._clock() - synced_from
        segment.used_bytes += len(data)
        self._sequence += 1
        self._chain_crc = crc

    def _account(self, segment: _Segment, batch: Sequence[Record], frame_size_bytes: int) -> None:
        """Index the segment's last frame, and track the records to carry over and the indexes that pin it."""
        block = self._block
        if block.segment != segment.number or block.end - block.start >= BLOCK_SIZE_BYTES:
            block = self._block = Block(segment.number, segment.used_bytes - frame_size_bytes)
        block.end = segment.used_bytes
        largest = segment.largest
        for record in batch:
            if isinstance(record, EntryRecord):
                shard = record.shard
                index = record.index
                shard_index = self.index_of(shard)
                if index <= shard_index.last_index:
                    self._supersede(shard, index)
                shard_index.add(record, block)
                largest[shard] = index
            elif type(record) is HardStateRecord:
                self._hard_states[record.shard] = record
            elif type(record) is NodeRecord and record.kind < records.NODE_KINDS_KEPT:
                self._node_records[record.kind] = record

    def index_of(self, shard: Shard) -> ShardIndex:
        """Return the index of the shard's entries in the live and the retained segments."""
        shard_index = self._indexes.get(shard)
        if shard_index is None:
            shard_index = self._indexes[shard] = ShardIndex(shard)
        return shard_index

    def _supersede(self, shard: Shard, index: Index) -> None:
        """Unpin the shard's earlier entries from `index` on, because a later record replaces them."""
        self._awaits_conflict = False
        for segment in self._segments.values():
            if segment.largest.get(shard, 0) >= index:
                segment.largest[shard] = index - 1

    # Truncation.

    def truncate(self, flushed: Mapping[Shard, Index], eventual_flushed_before_segment: int) -> int:
        """Delete or retain the oldest segments that recovery no longer needs, and return their number.

        Truncation stops at the first segment that must stay, and the active segment always stays. Both
        arguments must describe only flushes that have been synced.

        Args:
            flushed: The highest flushed index of each shard, 0 if absent. A segment with a higher entry
                stays.
            eventual_flushed_before_segment: Segments from this number on stay, because they may hold
                unflushed eventual writes.
        """
        removed = 0
        pinned_by: list[Shard] = []
        for number, segment in list(self._segments.items()):
            if segment is self._active or number >= eventual_flushed_before_segment:
                break
            pinned_by = segment.pinned_by(flushed)
            if pinned_by:
                break
            # Retained segments have no gaps, and `trim_retained` deletes any excess one file at a time.
            if self._retained or (segment.size_bytes <= self.retention_bytes and self._is_needed(segment)):
                try:
                    self._disk.rename(segment.name, retained_name(number))
                except OutOfSpace:  # Readers expect that a full disk deletes retained segments.
                    self._disk.remove(segment.name)
                self._retained.append(segment)
            else:
                self._disk.remove(segment.name)
            # Sync each removal separately, so that a crash cannot leave a gap between segments.
            self._disk.sync_directory()
            del self._segments[number]
            if self._exceeds_retention():
                self.trim_retained()
            removed += 1
        self.pinned_by = pinned_by
        self._awaits_conflict = self._awaits_conflict and bool(pinned_by)
        if removed:
            self._forget_deleted()
        if removed and not self._spare_size_bytes:
            self.reserve_spare()  # Do this now, before the store or another program takes the space.
        self._is_stuck = not self._spare_size_bytes
        return removed

    def rewrite(
        self, stalled: Mapping[Shard, Sequence[Entry]], flushed: Mapping[Shard, Index], before_segment: int
    ) -> bool:
        """Copy the entries that stopped `truncate` to the end of the WAL, and truncate again (invariant 31).

        Only durable entries are copied, so the copy may overtake the batches that are waiting for space.

        Args:
            stalled: The entries after the `flushed` index of each shard that has nothing to flush.
            flushed: The first argument of that truncation.
            before_segment: Its second argument.

        Returns:
            False if nothing was written, because a copy does not fit or is not worth its cost yet.
            Otherwise, another flush may free more.

        Raises:
            DiskFailed: All later writes will fail.
        """
        self._awaits_conflict = False
        durable: _Logs = {}
        for shard, entries in stalled.items():
            if prefix := self.index_of(shard).durable_prefix(entries):
                durable[shard] = prefix
            elif entries and entries[0].index <= self.index_of(shard).last_index:
                self._awaits_conflict = True
        logs = self._choose_copy(durable, flushed, before_segment)
        try:
            if logs:
                self._write_copy(logs, before_segment)
            elif self._needs_roll_for_copy(durable, flushed, before_segment):
                self._roll(0)
            else:
                return False
        except OutOfSpace:
            return False
        self.truncate(flushed, before_segment)
        self._is_stuck = False
        return True

    def _write_copy(self, logs: _Logs, before_segment: int) -> None:
        # After a crash, no flush may fit until the truncation has been repeated.
        batch: list[Record] = [NodeRecord(FLUSHED_RECORD, b"%d" % before_segment)]
        # Each record discards the shard's later entries, so all of them must be in one frame.
        for shard, entries in logs.items():
            batch.extend(EntryRecord(shard, e.index, e.term, e.kind, e.data) for e in entries)
        size_bytes = _copy_bytes(logs)
        if self._fits_active_segment(size_bytes):
            self.write(batch)
        else:
            self._roll(size_bytes, batch)  # An empty segment would take the room of the next attempt.

    def _fits_active_segment(self, size_bytes: int) -> bool:
        active = self._segments[self.active_segment]
        return active.used_bytes + size_bytes + self._reserve_size_bytes <= active.size_bytes

    def _needs_roll_for_copy(
        self, stalled: _Logs, flushed: Mapping[Shard, Index], before_segment: int
    ) -> bool:
        """Return True if a copy will fit once the active segment of a full WAL can be deleted too."""
        if not stalled or self._spare_size_bytes or before_segment != self.active_segment:
            return False
        if any(shard not in stalled for each in self._segments.values() for shard in each.pinned_by(flushed)):
            return False
        return self._copy_fits(stalled, flushed, before_segment + 1, 2 * self._reserve_size_bytes)

    def _choose_copy(self, stalled: _Logs, flushed: Mapping[Shard, Index], before_segment: int) -> _Logs:
        """Return the logs to copy now: all of them, those that pin the oldest segment, or none."""
        oldest = {shard: stalled[shard] for shard in self.pinned_by if shard in stalled}
        if oldest and self.needs_truncation:
            # A full WAL rejects a new leader's first entry, without which the stalled entries cannot commit.
            gain_bytes = self._allocated_bytes() - _copy_bytes(stalled) - self._reserve_size_bytes
            gains = gain_bytes >= self._segment_size_bytes
            # A complete copy leaves one segment, which always gets a spare, however little it has freed.
            is_useful = gains or not self._spare_size_bytes
            if is_useful and self._copy_fits(stalled, flushed, before_segment):
                return stalled
            if gains and self._copy_fits(oldest, flushed, before_segment):
                return oldest
        # A copy of more than half a segment must free several times as much as it writes.
        cheap_bytes = min(max(self._segment_size_bytes, self.size_bytes // 2), self.room_bytes) // 2
        if len(oldest) < len(stalled):  # Shards that take turns free only what none of them needs.
            cheap_bytes = min(cheap_bytes, self.size_bytes - _copy_bytes(stalled))
        return oldest if _copy_bytes(oldest) <= min(cheap_bytes, _CHEAP_COPY_BYTES_MAX) else {}

    def _copy_fits(
        self, logs: _Logs, flushed: Mapping[Shard, Index], before_segment: int, margin_bytes: int = 0
    ) -> bool:
        """Return True if the disk has room for the copy, and the copy takes none that a flush may need."""
        size_bytes = _copy_bytes(logs)
        added_bytes = 0 if self._fits_active_segment(size_bytes) else size_bytes + self._reserve_size_bytes
        kept_bytes = 0
        for segment in self._segments.values():
            is_pinned = any(shard not in logs for shard in segment.pinned_by(flushed))
            if kept_bytes or is_pinned or segment.number >= before_segment:
                kept_bytes += segment.size_bytes
        total_bytes = self._allocated_bytes()
        return (
            size_bytes <= frame.PAYLOAD_SIZE_BYTES_MAX
            and total_bytes + added_bytes + margin_bytes <= self.peak_bytes_max
            # The entries may commit before the next flush has freed the segments that stay.
            and kept_bytes + added_bytes <= max(total_bytes, self.pinned_allowance_bytes - size_bytes)
        )

    def _allocated_bytes(self) -> int:
        return sum(segment.size_bytes for segment in self._segments.values())

    @property
    def has_retained(self) -> bool:
        """True if there are retained segments. Any thread may read this."""
        return bool(self._retained)

    def trim_retained(self) -> bool:
        """Delete the oldest retained segment if it is not needed or does not fit. Return True if so."""
        if not self._retained or (self._is_needed(self._retained[0]) and not self._exceeds_retention()):
            return False
        self._disk.remove(retained_name(self._retained.pop(0).number))
        self._forget_deleted()
        return True

    def _is_needed(self, segment: _Segment) -> bool:
        needed_after = self.needed_after
        return any(index > needed_after.get(shard, index) for shard, index in segment.largest.items())

    def _exceeds_retention(self) -> bool:
        return sum(segment.size_bytes for segment in self._retained) > self.retention_bytes

    def _forget_deleted(self) -> None:
        oldest = min(self._segments) - len(self._retained)
        for shard_index in self._indexes.values():
            shard_index.forget_before(oldest)

    def close(self) -> None:
        """Close the files. Everything that was written is already durable."""
        self._disk.close(SPARE_NAME)
        if self._active:
            self._disk.close(self._active.name)
