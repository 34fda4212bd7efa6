"""Finds and reads the Raft entries of a shard in the WAL's files, for followers that lag far behind.

The index divides the WAL into *blocks* of consecutive frames. For each shard, it keeps one checkpoint per
block and term, so it is small and a write rarely changes it. It lives only in memory.

Invariant 35: an entry that is served from the WAL is exactly the committed entry of its index.

- The checkpoints describe the log that replaying the shard's records would produce. `ShardIndex.locate` uses
  them only if that log contains a given committed entry. By Log Matching (Ongaro 2014, section 3.5), all its
  earlier entries are then committed too.
- `read_block` selects records by index and term, which identify an entry, so it cannot return a superseded
  one. It returns nothing unless every frame of the block is intact.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final, NamedTuple

from kvnode.errors import Corrupt
from kvnode.storage import frame, records
from kvnode.storage.disk import RETAINED_PREFIX, Disk
from kvnode.storage.records import EntryRecord
from kvnode.types import Entry, Index, Shard, Term

BLOCK_SIZE_BYTES: Final = 1024 * 1024
"""A block takes no further frame once it has this size."""
SNAPSHOT_MARK: Final = 0
"""The kind of an entry record that discards the shard's log. See `runtime.wal_replay.SNAPSHOT_MARK`."""


def segment_name(number: int) -> str:
    """Return the file name of a segment that recovery reads."""
    return f"log-{number:016d}"


def retained_name(number: int) -> str:
    """Return the file name of a segment that is kept only for lagging followers."""
    return f"{RETAINED_PREFIX}{number:016d}"


class Block:
    """Consecutive frames of one segment, from byte `start` to byte `end`. The newest block still grows."""

    __slots__ = ("end", "segment", "start")

    def __init__(self, segment: int, start: int) -> None:
        self.segment = segment
        self.start = start
        self.end = start


class _Checkpoint:
    """The entries from `first` up to the next checkpoint, which all have `term` and lie in `block`."""

    __slots__ = ("block", "first", "previous_term", "term")

    def __init__(self, first: Index, term: Term, previous_term: Term, block: Block) -> None:
        self.first = first
        self.term = term
        self.previous_term = previous_term
        self.block = block


def _first_of(checkpoint: _Checkpoint) -> Index:
    return checkpoint.first


class Span(NamedTuple):
    """The committed entries of a shard from `first` to `last`, which all have `term` and lie in `block`."""

    shard: Shard
    first: Index
    last: Index
    term: Term
    previous_term: Term
    """The term of the entry before `first`."""
    block: Block


class ShardIndex:
    """The location of one shard's entries. An entry is indexed only if its predecessor's term is known."""

    def __init__(self, shard: Shard) -> None:
        self._shard = shard
        self._checkpoints: list[_Checkpoint] = []
        self._open_block: Block | None = None
        """The block of the last checkpoint, or None if there is no checkpoint."""
        self._last_term: Term = 0
        self.last_index: Index = 0

    def add(self, record: EntryRecord, block: Block) -> None:
        """Index a durable record. It replaces the entries from its index on, and a gap restarts the log."""
        index = record.index
        is_mark = record.kind == SNAPSHOT_MARK
        is_next = index == self.last_index + 1 and record.term == self._last_term
        if is_mark or not is_next or block is not self._open_block:
            checkpoints = self._checkpoints
            previous_term = 0 if is_mark else self._term(index - 1)
            while checkpoints and (checkpoints[-1].first >= index or not previous_term):
                checkpoints.pop()
            if previous_term:
                checkpoints.append(_Checkpoint(index, record.term, previous_term, block))
            self._open_block = block if previous_term else None
            self._last_term = record.term
        self.last_index = index

    def forget_before(self, segment: int) -> None:
        """Drop the checkpoints of the segments before this one, because they have been deleted."""
        self._checkpoints = [each for each in self._checkpoints if each.block.segment >= segment]
        if not self._checkpoints:
            self._open_block = None

    def locate(self, index: Index, committed: Index, committed_term: Term) -> Span | None:
        """Return the span that contains `index`, or None if the WAL does not have that entry.

        Args:
            index: The wanted entry, at most `committed`.
            committed: The index of a committed entry. The span ends there at the latest.
            committed_term: The term of that entry.
        """
        position = bisect_right(self._checkpoints, index, key=_first_of)
        if not position or self._term(committed) != committed_term:
            return None
        found = self._checkpoints[position - 1]
        last = committed
        if position < len(self._checkpoints):
            last = min(last, self._checkpoints[position].first - 1)
        return Span(self._shard, found.first, last, found.term, found.previous_term, found.block)

    def _term(self, index: Index) -> Term:
        """Return the term of the entry at `index`, or 0 if it is unknown."""
        if index >= self.last_index:
            return self._last_term if index == self.last_index else 0
        position = bisect_right(self._checkpoints, index + 1, key=_first_of)
        if not position:
            return 0
        found = self._checkpoints[position - 1]
        return found.previous_term if index < found.first else found.term


def read_block(disk: Disk, block: Block, spans: list[Span]) -> list[list[Entry]]:
    """Read a block once, and return the entries of each of its spans. Any thread may call this.

    Raises:
        FileNotFoundError: The segment has been deleted.
        Corrupt: A frame is corrupt, or an entry is missing.
        DiskFailed: The read failed.
    """
    size_bytes = block.end - block.start
    name = segment_name(block.segment)
    try:
        data = disk.read(name, block.start, size_bytes)
        disk.size(name)  # The file may have been freed and reused during the read.
    except FileNotFoundError:
        name = retained_name(block.segment)
        data = disk.read(name, block.start, size_bytes)
    by_shard: dict[Shard, list[EntryRecord]] = {span.shard: [] for span in spans}
    offset = 0
    while offset < size_bytes:
        header = frame.read_header(data, offset)
        payload = None if header is None else frame.read_payload(data, offset, header)
        if header is None or payload is None:
            raise Corrupt(f"WAL segment {name} is corrupt at byte {block.start + offset}", file=name)
        for record in records.decode_all(payload, header.records_offset, header.payload_size_bytes):
            if isinstance(record, EntryRecord) and record.kind != SNAPSHOT_MARK and record.shard in by_shard:
                by_shard[record.shard].append(record)
        offset += header.frame_size_bytes
    return [_entries_of(span, by_shard[span.shard], name) for span in spans]


def _entries_of(span: Span, candidates: list[EntryRecord], name: str) -> list[Entry]:
    entries: list[Entry] = []
    wanted = span.first
    for record in candidates:
        if record.index == wanted and record.term == span.term and wanted <= span.last:
            entries.append(Entry(wanted, record.term, record.kind, record.data))
            wanted += 1
    if wanted <= span.last:
        raise Corrupt(f"WAL segment {name} lacks entry {wanted} of shard {span.shard}", file=name)
    return entries
