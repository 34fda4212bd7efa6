"""The segmented write-ahead log (WAL) that all shards of a node share.

A record must be durable here before any message that depends on it leaves the node. The WAL does not
interpret entries, never retries a failed write or sync, and never changes a durable byte of a segment.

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
- The segments and the spare files together have a fixed size. The spares can always hold a *checkpoint*,
  which is a segment that begins with a copy of all live records and replaces the earlier segments. A write
  therefore never waits for a flush or for space, provided that `size_bytes_for` has been given a bound on the
  live records. Beyond that bound, the WAL takes further space from the disk until the next truncation.
- A truncated segment that a lagging follower needs is renamed to `log-retained-<number>`. Recovery deletes
  such files without reading them, and they count toward none of the WAL's sizes.

Only the WAL thread calls the methods. Any thread may read the properties.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final

from kvnode.errors import RESTORE_ADVICE, Corrupt
from kvnode.invariant import invariant
from kvnode.storage import data_format, frame, records
from kvnode.storage.disk import SECTOR_SIZE_BYTES, Disk, OutOfSpace, release_retained
from kvnode.storage.live_records import FLUSH_BEGAN, LiveRecords, is_flush_record
from kvnode.storage.records import EntryRecord, Record
from kvnode.storage.spare_segments import SPARE_PREFIX, SpareSegments
from kvnode.storage.wal_index import BLOCK_SIZE_BYTES, Block, ShardIndex, retained_name, segment_name
from kvnode.types import Index, Shard

SEGMENT_SIZE_BYTES_DEFAULT: Final = 32 * 1024 * 1024
_NAME: Final = re.compile(r"log-(\d{16})")
_CHEAP_CHECKPOINT_GAIN: Final = 8
"""A truncation writes a checkpoint if the WAL is this many times larger, which keeps recovery short."""


def size_bytes_for(live_bytes_max: int, segment_size_bytes: int) -> int:
    """Return the size of a WAL whose live records, with a new batch, take at most `live_bytes_max` on disk.

    The WAL must hold a checkpoint, the batch, and a checkpoint of both. Each is rounded up to whole segments.
    """
    return (2 * live_bytes_max // segment_size_bytes + 3) * segment_size_bytes


def has_segments(names: Iterable[str]) -> bool:
    """Return True if a directory with these files has a WAL."""
    return any(_NAME.fullmatch(name) for name in names)


def allocated_bytes_of(sizes: Mapping[str, int]) -> int:
    """Return the size of the segments and the spares among the files with these sizes."""
    return sum(size for name, size in sizes.items() if _NAME.fullmatch(name) or name.startswith(SPARE_PREFIX))


class _Segment:
    """One WAL file. `largest` maps each shard to its highest entry index here that is not superseded."""

    __slots__ = ("largest", "name", "number", "size_bytes", "used_bytes")

    def __init__(self, number: int, size_bytes: int) -> None:
        self.number = number
        self.name = segment_name(number)
        self.size_bytes = size_bytes
        self.used_bytes = 0
        self.largest: dict[Shard, Index] = {}


class Wal:
    """The write-ahead log in the files of `disk`. Exhaust `recover` before the first `write`."""

    def __init__(
        self,
        disk: Disk,
        segment_size_bytes: int = SEGMENT_SIZE_BYTES_DEFAULT,
        size_bytes: int = 0,
        clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Create the WAL without reading it.

        Args:
            disk: The data directory.
            segment_size_bytes: The size of one file.
            size_bytes: The result of `size_bytes_for`. With 0, which suits offline tools, the WAL allocates
                no space in advance and writes no checkpoints.
            clock: Returns seconds, and is used to time syncs.
        """
        self._disk = disk
        self._clock = clock
        self.sync_s = 0.0
        """The time that the disk took to make the last frame durable, in seconds."""
        self.written_bytes = 0
        """The size of all batches since the start."""
        self.checkpoints = 0
        """The number of checkpoints since the start."""
        self.format_version = data_format.VERSION
        """The format version for the headers of new segments, which follows the cluster version."""
        self._block_size_bytes = disk.block_size_bytes
        self._segment_size_bytes = segment_size_bytes - segment_size_bytes % self._block_size_bytes
        self._fixed_size_bytes = size_bytes
        self._segments: dict[int, _Segment] = {}
        self._active = _Segment(0, 0)
        self._spares = SpareSegments(disk, self._segment_size_bytes)
        self._log_id = 0
        self._sequence = 1
        self._chain_crc = 0
        self._live = LiveRecords()
        self._unwritten: list[Record] = []
        """The records about flushes that `_live` has seen. They need no sync of their own."""
        self._recovered = False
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
        return self._active.number

    @property
    def size_bytes(self) -> int:
        """The bytes written to the existing segments, not counting their unused preallocated space."""
        return sum(segment.used_bytes for segment in list(self._segments.values()))

    @property
    def allocated_bytes(self) -> int:
        """The disk space of the segments and the spares."""
        return sum(segment.size_bytes for segment in list(self._segments.values())) + self._spares.size_bytes

    @property
    def live_bytes(self) -> int:
        """The size of the records that recovery needs."""
        return self._live.size_bytes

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
        numbers = self._segment_numbers()
        first = max([at for at, number in enumerate(numbers) if self._is_checkpoint(number)], default=0)
        for number in numbers[first:]:
            yield from self._recover_segment(number, number == numbers[-1])
        release_retained(self._disk)
        self._spares.adopt(is_same_wal=bool(numbers))
        self._disk.sync_directory()
        for number in numbers[:first]:
            self._spares.put(segment_name(number))
            self._disk.sync_directory()
        if not numbers:
            self._log_id = int.from_bytes(self._disk.random_bytes(8), "little")
            with suppress(OutOfSpace):
                self._roll(0)
        if self._fixed_size_bytes:  # An offline tool leaves the node its spares.
            self._restore_size()
        self._recovered = True

    def _segment_numbers(self) -> list[int]:
        numbers = sorted(int(match[1]) for name in self._disk.names() if (match := _NAME.fullmatch(name)))
        for before, number in pairwise(numbers):
            if number != before + 1:
                raise self._corrupt(
                    segment_name(before + 1), 0, f"the file is missing, but segment {number} exists"
                )
        return numbers

    def _is_checkpoint(self, number: int) -> bool:
        header = frame.read_header(self._disk.read(segment_name(number), 0, frame.HEADER_SIZE_BYTES), 0)
        return header is not None and header.kind == frame.CHECKPOINT

    def _recover_segment(self, number: int, is_last: bool) -> Iterator[Record]:
        data = self._disk.read(segment_name(number))
        segment = _Segment(number, len(data))
        yield from self._recover_first_frame(segment, data)
        first_sequence = self._sequence - 1
        tail = segment.used_bytes
        while (header := frame.read_header(data, segment.used_bytes)) is not None and self._follows(header):
            payload = frame.read_payload(data, segment.used_bytes, header)
            if payload is None:
                break
            tail = segment.used_bytes
            yield from self._recover_frame(segment, header, payload)
        end = segment.used_bytes
        written = frame.new_sectors(data, end, first_sequence)
        corruption = frame.find_corruption(data, end, self._sequence, written)
        if end in written and not is_last:
            corruption = f"frame {self._sequence} is corrupt, and another segment follows"
        if corruption is not None:
            raise self._corrupt(segment.name, end, corruption)
        if is_last:
            # The last frame may exist only in the page cache: the process was killed before its sync, or the
            # sync failed and left the pages marked clean. The torn sectors are erased, so that none of them
            # can pass for a part of the next frame.
            torn_bytes = max(written) + SECTOR_SIZE_BYTES - end if written else 0
            self._disk.write(segment.name, tail, data[tail:end] + bytes(torn_bytes))
            self._disk.sync(segment.name)

    def _recover_first_frame(self, segment: _Segment, data: bytes) -> list[Record]:
        header = frame.read_header(data, 0)
        payload = None if header is None else frame.read_payload(data, 0, header)
        if header is None or header.kind == frame.BATCH or payload is None:
            raise self._corrupt(segment.name, 0, "the segment's first frame is corrupt")
        version, _, _, number, size_bytes = frame.SEGMENT_HEADER.unpack_from(payload)
        data_format.check(data_format.FormatVersion(version), f"WAL segment {segment.name}")
        if number != segment.number or size_bytes != len(data):
            found = f"its header says segment {number} of {size_bytes} bytes; the file has {len(data)} bytes"
            raise self._corrupt(segment.name, 0, found)
        is_oldest = not self._segments
        if is_oldest:
            self._log_id = header.log_id
        elif not self._follows(header):
            raise self._corrupt(
                segment.name, 0, f"frame {header.sequence} does not follow frame {self._sequence - 1}"
            )
        self._segments[number] = self._active = segment
        carried_over = self._recover_frame(segment, header, payload)
        return carried_over if is_oldest else []

    def _follows(self, header: frame.Header) -> bool:
        expected = (self._sequence, self._log_id, self._chain_crc)
        return (header.sequence, header.log_id, header.previous_crc) == expected

    def _recover_frame(self, segment: _Segment, header: frame.Header, payload: bytes) -> list[Record]:
        try:
            found = records.decode_all(payload, header.records_offset, header.payload_size_bytes)
        except Corrupt as error:
            raise self._corrupt(segment.name, segment.used_bytes, error.message) from error
        self._sequence = header.sequence
        self._account(found, header.frame_size_bytes, header.crc)
        return [record for record in found if not is_flush_record(record)]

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
        """Append the records with one write, and block until they are durable.

        Raises:
            OutOfSpace: Nothing was written, because the disk is full and has refused another segment.
            DiskFailed: The records may or may not be durable, and all later writes will fail.
        """
        invariant(self._recovered, "the WAL must be recovered before it is written")
        if not batch:
            return
        payload = records.encode_all(batch)
        if self._would_block_checkpoints(len(payload)):
            self._maybe_checkpoint()
        if self._unwritten:
            payload = records.encode_all(self._unwritten) + payload
        size_bytes = frame.frame_size(len(payload), self._block_size_bytes)
        if size_bytes > self._active.size_bytes - self._active.used_bytes:
            self._roll(size_bytes)
        crc = self._write_frame(self._active.name, self._active.used_bytes, payload, frame.BATCH)
        self._unwritten.clear()
        self.written_bytes += size_bytes
        self._account(batch, size_bytes, crc)

    def check_writable(self) -> None:
        """Raise `OutOfSpace` if the disk refuses even the WAL's own space, as an injected fault does."""
        self._disk.preallocate(self._active.name, self._active.size_bytes, True)

    def _file_size(self, records_bytes: int, free_bytes: int = 0) -> int:
        """Return the size of a segment that begins with these records and has `free_bytes` left."""
        size_bytes = frame.frame_size(frame.SEGMENT_HEADER.size + records_bytes, self._block_size_bytes)
        return -(-(size_bytes + free_bytes) // self._segment_size_bytes) * self._segment_size_bytes

    def _would_block_checkpoints(self, payload_bytes: int) -> bool:
        """Return True if the spares would have no space for a checkpoint after a batch of this size."""
        if self._unwritten:
            payload_bytes += len(records.encode_all(self._unwritten))
        size_bytes = frame.frame_size(payload_bytes, self._block_size_bytes)
        spare_bytes = self._spares.size_bytes
        if size_bytes > self._active.size_bytes - self._active.used_bytes:
            spare_bytes -= self._file_size(len(records.encode_all(self._live.carried_over())), size_bytes)
        return spare_bytes < self._file_size(self._live.size_bytes + payload_bytes)

    def _maybe_checkpoint(self) -> None:
        """Replace all segments by a copy of their live records, if that frees at least half a segment."""
        live_bytes = self._live.size_bytes
        unused_bytes = self._spares.size_bytes + self._active.size_bytes - self._active.used_bytes
        gain_bytes = (
            self.allocated_bytes - unused_bytes - frame.frame_size(live_bytes, self._block_size_bytes)
        )
        if not self._fixed_size_bytes or 2 * gain_bytes < self._segment_size_bytes:
            return
        with suppress(OutOfSpace):
            size_bytes = self._file_size(live_bytes)
            name = self._spares.take(size_bytes)
            self._begin_segment(name, size_bytes, self._live.checkpoint(), frame.CHECKPOINT)
            self.checkpoints += 1
        self._free_segments()

    def _roll(self, free_bytes: int) -> None:
        """Begin a segment that has `free_bytes` left for a frame."""
        carried_over = self._live.carried_over()
        size_bytes = self._file_size(len(records.encode_all(carried_over)), free_bytes)
        self._begin_segment(self._spares.take(size_bytes), size_bytes, carried_over, frame.SEGMENT)

    def _begin_segment(self, name: str, size_bytes: int, first: list[Record], kind: int) -> None:
        """Write the records of a segment's first frame to a spare file, and make it the active segment."""
        segment = _Segment(self._active.number + 1, size_bytes)
        header = frame.SEGMENT_HEADER.pack(self.format_version, 0, 0, segment.number, size_bytes)
        payload = header + records.encode_all(first)
        crc = self._write_frame(name, 0, payload, kind)
        try:
            self._disk.rename(name, segment.name)
        except OutOfSpace:
            self._disk.remove(name)  # A full XFS needs some free space for the next attempt.
            raise
        self._disk.sync_directory()
        self._disk.close(self._active.name)
        self._segments[segment.number] = self._active = segment
        if kind == frame.CHECKPOINT:
            self._live = LiveRecords()
            self._unwritten.clear()
        self._account(first, frame.frame_size(len(payload), self._block_size_bytes), crc)

    def _write_frame(self, name: str, offset: int, payload: bytes, kind: int) -> int:
        """Write the next frame durably, and return its header CRC."""
        data, crc = frame.encode_frame(
            payload, self._block_size_bytes, kind, self._sequence, self._log_id, self._chain_crc
        )
        began = self._clock()
        self._disk.write_durably(name, offset, data)
        self.sync_s = self._clock() - began
        return crc

    def _account(self, batch: Sequence[Record], frame_size_bytes: int, crc: int) -> None:
        """Record that a durable frame has been appended to the active segment."""
        segment = self._active
        block = self._block
        if block.segment != segment.number or block.end - block.start >= BLOCK_SIZE_BYTES:
            block = self._block = Block(segment.number, segment.used_bytes)
        segment.used_bytes += frame_size_bytes
        block.end = segment.used_bytes
        self._sequence += 1
        self._chain_crc = crc
        for record in batch:
            self._live.add(record, segment.number)
            if isinstance(record, EntryRecord):
                shard_index = self.index_of(record.shard)
                if record.index <= shard_index.last_index:
                    self._supersede(record.shard, record.index)
                shard_index.add(record, block)
                segment.largest[record.shard] = record.index

    def index_of(self, shard: Shard) -> ShardIndex:
        """Return the index of the shard's entries in the live and the retained segments."""
        shard_index = self._indexes.get(shard)
        if shard_index is None:
            shard_index = self._indexes[shard] = ShardIndex(shard)
        return shard_index

    def _supersede(self, shard: Shard, index: Index) -> None:
        """Stop retaining the shard's entries from `index` on, because a later record replaces them."""
        for segment in self._segments.values():
            if segment.largest.get(shard, 0) >= index:
                segment.largest[shard] = index - 1

    # Truncation.

    def begin_flush(self) -> None:
        """Record that a flush has begun. No record that was created after it may have been written yet."""
        self._note(FLUSH_BEGAN)

    def truncate(self, flushed: Mapping[Shard, Index]) -> int:
        """Free the oldest segments that recovery no longer needs after a flush, and return their number.

        Args:
            flushed: The index of each shard that the flush has stored and synced, together with its pending
                eventual writes. `NODE_ROWS` stands for the node's events. Other shards keep their records.
        """
        self._note(self._live.flush_ended(flushed))
        freed = self._free_segments()
        if self.size_bytes > max(
            2 * self._segment_size_bytes, _CHEAP_CHECKPOINT_GAIN * self._live.size_bytes
        ):
            self._maybe_checkpoint()
        return freed

    def _note(self, record: Record) -> None:
        self._live.add(record, self._active.number)
        self._unwritten.append(record)

    def _free_segments(self) -> int:
        freed = 0
        for number, segment in list(self._segments.items()):
            if segment is self._active or self._live.needs(number):
                break
            # Retained segments have no gaps, and `trim_retained` deletes any excess one file at a time.
            if self._retained or (segment.size_bytes <= self.retention_bytes and self._is_needed(segment)):
                try:
                    self._disk.rename(segment.name, retained_name(number))
                except OutOfSpace:  # Readers expect that a full disk deletes retained segments.
                    self._disk.remove(segment.name)
                self._retained.append(segment)
            else:
                self._spares.put(segment.name)
            # Sync each change separately, so that a crash cannot leave a gap between segments.
            self._disk.sync_directory()
            del self._segments[number]
            if self._exceeds_retention():
                self.trim_retained()
            freed += 1
        if freed:
            self._forget_deleted()
        self._restore_size()
        return freed

    def _restore_size(self) -> None:
        self._spares.resize(self._fixed_size_bytes - self.allocated_bytes + self._spares.size_bytes)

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
        self._disk.close(self._active.name)
