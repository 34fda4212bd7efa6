"""An index of a keyspace's history by key, so that a read of the past need not scan all later changes.

The index is in memory, and is not replicated state. It receives each change that the replica stores. Changes
from before a restart or a snapshot are backfilled from the history when a read first needs them.

Invariant: the segments have every stored change from `first_revision` on, in the order of the history. A
backfill may repeat changes of the revision at which the replica was loaded, which alters no answer.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from librt.strings import BytesWriter, read_i64_be, write_i64_be

from kvnode.shard.budget import WorkMeter

SEGMENT_CHANGES_MAX = 4_096
"""Sorting this many keys takes about a millisecond."""
_SEGMENT_SIZE_BYTES_MAX: Final = 1024 * 1024
_RECORD_SIZE: Final = 16
"""A record has a change's revision, and then its ordinal with the two flags in the lowest bits."""
_EXISTED: Final = 2
_EXISTS: Final = 1
_KEY_OVERHEAD_BYTES: Final = 56
"""The memory of a key beyond its length: an object header, a list slot and the end of its records."""
_KEYS_PER_UNIT: Final = 16
"""Visiting this many keys of a segment takes about as long as reading one row."""


class ChangedKey:
    """The first change of a key after some revision, and whether the key exists before it and now."""

    __slots__ = ("existed", "exists", "ordinal", "revision")

    def __init__(self, revision: int, ordinal: int, existed: bool) -> None:
        self.revision = revision
        self.ordinal = ordinal
        self.existed = existed
        self.exists = existed


class _Segment:
    """Consecutive changes, grouped by key. A full segment packs the records of all keys into one object."""

    def __init__(self) -> None:
        self.last_revision = 0
        self.size_bytes = 0
        self.is_packed = False
        self._changes = 0
        self._keys: list[bytes] = []
        self._is_sorted = True
        self._records_by_key: dict[bytes, bytes] = {}
        self._records = b""
        self._bounds = b""
        """The offset of each key's records and the end of the last key's, as 64-bit integers."""

    def add(self, key: bytes, revision: int, ordinal: int, existed: bool, exists: bool) -> None:
        out = BytesWriter()
        write_i64_be(out, revision)
        write_i64_be(out, ordinal << 2 | (_EXISTED if existed else 0) | (_EXISTS if exists else 0))
        earlier = self._records_by_key.get(key)
        if earlier is None:
            self._records_by_key[key] = out.getvalue()
            self._keys.append(key)
            self._is_sorted = False
            self.size_bytes += len(key) + _KEY_OVERHEAD_BYTES
        else:
            self._records_by_key[key] = earlier + out.getvalue()
        self.last_revision = revision
        self.size_bytes += _RECORD_SIZE
        self._changes += 1
        if self._changes >= SEGMENT_CHANGES_MAX or self.size_bytes >= _SEGMENT_SIZE_BYTES_MAX:
            self.pack()

    def pack(self) -> None:
        if self.is_packed:
            return
        records = BytesWriter()
        bounds = BytesWriter()
        write_i64_be(bounds, 0)
        for key in self.keys():
            records.write(self._records_by_key[key])
            write_i64_be(bounds, len(records))
        self._records = records.getvalue()
        self._bounds = bounds.getvalue()
        self._records_by_key = {}
        self.is_packed = True

    def keys(self) -> list[bytes]:
        if not self._is_sorted:
            self._keys.sort()
            self._is_sorted = True
        return self._keys

    def find(self, since: int, start: bytes, end: bytes, found: dict[bytes, ChangedKey]) -> int:
        """Add the keys in [start, end) that change after revision `since`. Return how many were visited."""
        keys = self.keys()
        first: int = bisect_left(keys, start)
        at = first
        while at < len(keys) and keys[at] < end:
            key = keys[at]
            records = self._records if self.is_packed else self._records_by_key[key]
            low: int = read_i64_be(self._bounds, 8 * at) if self.is_packed else 0
            high: int = read_i64_be(self._bounds, 8 * at + 8) if self.is_packed else len(records)
            at += 1
            last = high - _RECORD_SIZE
            if read_i64_be(records, last) > since:
                changed = found.get(key)
                if changed is None:
                    changed = _first_after(since, records, low, last)
                    found[key] = changed
                changed.exists = read_i64_be(records, last + 8) & _EXISTS != 0
        return at - first


def _first_after(since: int, records: bytes, low: int, high: int) -> ChangedKey:
    """Search the records from offset `low` up to the one at `high`, whose revision is above `since`."""
    while low < high:
        middle = low + (high - low) // (2 * _RECORD_SIZE) * _RECORD_SIZE
        if read_i64_be(records, middle) > since:
            high = middle
        else:
            low = middle + _RECORD_SIZE
    place: int = read_i64_be(records, low + 8)
    return ChangedKey(read_i64_be(records, low), place >> 2, place & _EXISTED != 0)


def _open_segment(segments: list[_Segment]) -> _Segment:
    if not segments or segments[-1].is_packed:
        segments.append(_Segment())
    return segments[-1]


class Backfill:
    """The progress of indexing the revisions directly before `ChangeIndex.first_revision`."""

    def __init__(self, first_revision: int) -> None:
        self.first_revision = first_revision
        self.revision = first_revision
        self.ordinal = 0
        """This and `revision` are the place of the next change to read."""
        self.segments: list[_Segment] = []

    def add(self, key: bytes, existed: bool, exists: bool) -> None:
        """Add the next change."""
        _open_segment(self.segments).add(key, self.revision, self.ordinal, existed, exists)
        self.ordinal += 1

    def end_revision(self) -> None:
        """Continue with the next revision, because this one has no further changes."""
        self.revision += 1
        self.ordinal = 0


class ChangeIndex:
    """The newest changes of one keyspace, by key."""

    def __init__(self, revision: int, meter: WorkMeter) -> None:
        """Create an empty index for a keyspace that is at `revision`."""
        self.first_revision = revision + 2  # A part of the next revision may be stored already.
        self._meter = meter
        self._segments: list[_Segment] = []
        self._backfill: Backfill | None = None
        self._floor = 0
        """Earlier revisions were evicted, and are not indexed again."""

    @property
    def size_bytes(self) -> int:
        """The approximate memory of the index."""
        older = [] if self._backfill is None else self._backfill.segments
        return sum([segment.size_bytes for segment in older + self._segments])

    def add(self, key: bytes, revision: int, ordinal: int, existed: bool, exists: bool) -> None:
        """Add the history's newest change. The flags tell whether the key has a value before and after it."""
        _open_segment(self._segments).add(key, revision, ordinal, existed, exists)

    def backfill_for(self, revision: int, compacted: int, current: int) -> Backfill | None:
        """Return the backfill that must continue before the index reaches back to `revision`, if any."""
        backfill = self._backfill
        if backfill is not None and backfill.revision >= self.first_revision:
            if backfill.segments:
                backfill.segments[-1].pack()
            self._segments = backfill.segments + self._segments
            self.first_revision = backfill.first_revision
            self._backfill = None
        first = self.first_revision
        if first <= max(revision, self._floor, compacted):
            return None
        if self._backfill is None:
            # Doubling the index keeps a client that steps back one revision at a time from fragmenting it.
            revisions = min(max(first - revision, current - first), SEGMENT_CHANGES_MAX)
            self._backfill = Backfill(max(first - revisions, self._floor, compacted))
        return self._backfill

    def slice_end(self, since: int, start: bytes, end: bytes, keys_max: int, work_max: int) -> bytes:
        """Return a key above `start` and up to `end`, below which `changed_keys` takes about `work_max`.

        No segment has more than `keys_max` keys in that range.
        """
        segments = self._segments_after(since)
        keys_max = max(1, min(keys_max, work_max * _KEYS_PER_UNIT // max(1, len(segments))))
        for segment in segments:
            keys = segment.keys()
            at: int = bisect_left(keys, start) + keys_max
            if at < len(keys) and keys[at] < end:
                end = keys[at]
        return end

    def changed_keys(self, since: int, start: bytes, end: bytes) -> dict[bytes, ChangedKey]:
        """Return the keys in [start, end) that have changed after revision `since`."""
        found: dict[bytes, ChangedKey] = {}
        visited = 0
        for segment in self._segments_after(since):
            visited += segment.find(since, start, end, found)
        self._meter.total += visited // _KEYS_PER_UNIT
        return found

    def _segments_after(self, since: int) -> list[_Segment]:
        segments = [segment for segment in self._segments if segment.last_revision > since]
        self._meter.total += (len(segments) + 3) // 4
        return segments

    def discard_before(self, compacted: int) -> None:
        """Free the segments whose changes are all compacted."""
        if self.first_revision <= compacted:
            self._backfill = None
        while self._segments and self._segments[0].last_revision < compacted:
            self.evict_oldest()

    def evict_oldest(self) -> None:
        """Free the backfill if there is one, and otherwise the oldest segment."""
        if self._backfill is None:
            self.first_revision = max(self.first_revision, self._segments.pop(0).last_revision + 1)
        self._backfill = None
        self._floor = self.first_revision


def limit_memory(indexes: list[ChangeIndex], size_bytes_max: int) -> None:
    """Evict the oldest changes of a node's largest indexes until all fit into `size_bytes_max` together."""
    sizes = [index.size_bytes for index in indexes]
    while sum(sizes) > size_bytes_max:
        largest = sizes.index(max(sizes))
        indexes[largest].evict_oldest()
        sizes[largest] = indexes[largest].size_bytes
