"""An in-memory buffer of a shard's recent key changes, from which watches read.

The Raft log cannot serve this purpose: it holds commands, and the outcome of a comparison, a branch or a
conflict is known only at apply time. The buffer is not replicated state. It is nevertheless identical on all
replicas as far back as each one reaches, so a position means the same on every replica, and a new replica can
take the buffer of its leader.

Invariant: the buffer holds every event of every entry above `floor`, in order.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import Any, Final

from librt.strings import BytesWriter, read_f64_le, write_f64_le

from kvcommon.hashing import shard_of
from kvnode.codec.protobuf import UNLIMITED, Reader, UnusualEncoding, varint
from kvnode.protocol.eventual.conflict import Superseded
from kvnode.shard.changed_keys import ChangedKeys
from kvnode.shard.version import Version, decode_version, row_of
from kvnode.types import Index

Position = int
"""An event's log index and its ordinal within the entry, combined into one sortable integer."""
ORDINAL_BITS: Final = 20
ORDINAL_MAX: Final = (1 << ORDINAL_BITS) - 1
"""An ordinal that is higher than that of any event in an entry."""
EVENT_OVERHEAD_BYTES: Final = 150
"""The approximate memory that an event needs in addition to its payload."""
_TIME_SIZE_BYTES: Final = 8
"""A packed event ends with the time at which it was applied."""
BLOCK_SIZE_BYTES_MIN: Final = 16 * 1024
BLOCK_SIZE_BYTES_MAX: Final = 256 * 1024
"""Consecutive events are joined into a block if their total size is within these bounds."""


def position_after(place: Index, ordinal: int = ORDINAL_MAX) -> Position:
    """Return the position of a watcher that has received the given event, by default the whole entry."""
    return place << ORDINAL_BITS | ordinal


def last_complete_index(position: Position) -> Index:
    """Return the index of the last entry that a watcher at `position` has received completely."""
    return ((position + 1) >> ORDINAL_BITS) - 1


class Source:
    """The origin of the events of one write or transaction."""

    __slots__ = ("cause", "name", "traceparent", "writer")

    def __init__(self, cause: int, name: str = "", traceparent: str = "", writer: bytes = b"") -> None:
        """Create a source.

        Args:
            cause: An `EventCause`.
            name: The id of a cross-shard transaction, or of an eventual write without its shard number.
            traceparent: The W3C trace context of the request.
            writer: The client's `RequestId.session`.
        """
        self.cause = cause
        self.name = name
        self.traceparent = traceparent
        self.writer = writer


class Event:
    """One write to one key. `row` is the encoded `Version`. If `superseded` is set, it had no effect."""

    __slots__ = ("at", "key", "old", "position", "row", "source", "superseded")

    def __init__(
        self,
        position: Position,
        key: bytes,
        row: bytes,
        old: Version | None,
        source: Source,
        lost: Superseded | None,
        at: float,
    ) -> None:
        self.position = position
        self.key = key
        self.row = row
        self.source = source
        self.superseded = lost
        self.old = old
        """The key's previous version, or None if the key did not exist."""
        self.at = at
        """The time at which this replica applied the write, on the clock that times request stages."""

    @property
    def index(self) -> Index:
        """The log index of the event's entry."""
        return self.position >> ORDINAL_BITS


class EventBuffer:
    """The recent events of one replica. The node limits its size by calling `evict`.

    Events are stored packed, in parallel lists. Most are never read, and creating an object for each one
    slows down every write. The events of earlier entries share blocks, which come from the C heap. Python
    keeps objects of up to 512 bytes in arenas of its own, so a buffer of single events would take its memory
    twice once their size has crossed that line.
    """

    def __init__(self) -> None:
        self.positions: list[Position] = []  # After a restore, positions need more than 64 bits.
        self.keys: list[bytes] = []
        self._blocks: list[bytes] = []
        self._starts: list[int] = []
        """The block of each event, and the event's offset in it. A new event is a block of its own."""
        self._unjoined = 0
        self._unjoined_bytes = 0
        """The number and the packed size of the events at the end that `_join` has not seen."""
        self.floor: Index = 0
        self.evicted = ChangedKeys(0)
        """The keys of the events before `floor`."""
        self.size_bytes = 0
        self.source = Source(0)
        """The source that `add` attaches to new events."""
        self.now = 0.0
        self.is_watched = False
        self._last: Position = 0
        self._commit_ends: list[Position] = []
        self._commit_votes: list[Index] = []
        """The position of the last event, and the index of the vote, of each transaction across shards."""

    def reset(self, applied: Index) -> None:
        """Drop all events, because the state has jumped to index `applied`."""
        self._drop(len(self.keys))
        self.floor = applied
        self.evicted = ChangedKeys(applied)
        self.size_bytes = 0
        self._last = 0

    def divide(self, parts: list[EventBuffer], shards: int, start: int, count: int) -> int:
        """Copy up to `count` events from offset `start` on into the buffers of a split's children.

        `shards` is the number of shards after the split. The events keep their positions, so a token of the
        parent is valid in each child. Return the next offset.
        """
        shards_before = shards // len(parts)
        stop = min(start + count, len(self.keys))
        for at in range(start, stop):
            key = self.keys[at]
            part = parts[shard_of(key, shards) // shards_before]
            offset = self._starts[at]
            packed = self._blocks[at][offset : offset + self._packed_bytes(at)]
            part.positions.append(self.positions[at])
            part.keys.append(key)
            part._blocks.append(packed)
            part._starts.append(0)
            part.size_bytes += EVENT_OVERHEAD_BYTES + len(key) + len(packed)
        return stop

    def complete(self, parts: list[EventBuffer]) -> None:
        """Give the buffers that `divide` has filled the floor and the transactions of this one."""
        for part in parts:
            part.evict(UNLIMITED, self.floor)
            part.floor = self.floor
            part.evicted = self.evicted.copy()
            part._commit_ends = self._commit_ends.copy()
            part._commit_votes = self._commit_votes.copy()

    def take_over(self, other: EventBuffer) -> None:
        """Replace the events by those of a completed buffer, which must not be used afterwards."""
        self.positions = other.positions
        self.keys = other.keys
        self._blocks = other._blocks
        self._starts = other._starts
        self._commit_ends = other._commit_ends
        self._commit_votes = other._commit_votes
        self.floor = other.floor
        self.evicted = other.evicted
        self.size_bytes = other.size_bytes

    def export(self, up_to: Index, size_bytes_max: int) -> bytes:
        """Encode the newest events up to an index for `load`, as far as whole entries fit into the size."""
        stop = self.after(position_after(up_to))
        start = stop
        size_bytes = 0
        while start > 0 and size_bytes <= size_bytes_max:
            start -= 1
            size_bytes += EVENT_OVERHEAD_BYTES + len(self.keys[start]) + self._packed_bytes(start)
        floor = self.positions[start] >> ORDINAL_BITS if size_bytes > size_bytes_max else self.floor
        if floor >= up_to:
            return b""
        out = BytesWriter()
        varint(out, floor)
        commits = self.commits_between(position_after(floor), position_after(up_to))
        varint(out, len(commits))
        for number in commits:
            _write_position(out, self._commit_ends[number])
            varint(out, self._commit_votes[number])
        for at in range(self.after(position_after(floor)), stop):
            _write_position(out, self.positions[at])
            _write_sized(out, self.keys[at])
            offset = self._starts[at]
            _write_sized(out, self._blocks[at][offset : offset + self._packed_bytes(at) - _TIME_SIZE_BYTES])
        return out.getvalue()

    def load(self, exported: bytes, up_to: Index) -> None:
        """Fill this empty buffer with the result of `export`. Raise `ValueError` if that is malformed."""
        try:
            self._load(exported, up_to)
        except UnusualEncoding:
            raise ValueError("the events of a snapshot are malformed") from None

    def _load(self, exported: bytes, up_to: Index) -> None:
        reader = Reader(exported, UNLIMITED)
        time = BytesWriter()
        write_f64_le(time, self.now)  # The sender's clock means nothing here.
        applied_at = time.getvalue()
        self.reset(reader.uint64())
        for _ in range(reader.uint64()):
            self._commit_ends.append(_read_position(reader))
            self._commit_votes.append(reader.uint64())
        last = position_after(self.floor)
        while reader.at < len(exported):
            position = _read_position(reader)
            if not last < position <= position_after(up_to):
                raise ValueError("the events of a snapshot are out of order")
            last = position
            key = reader.blob()
            packed = reader.blob() + applied_at
            self.positions.append(position)
            self.keys.append(key)
            self._blocks.append(packed)
            self._starts.append(0)
            self.size_bytes += EVENT_OVERHEAD_BYTES + len(key) + len(packed)

    def add(
        self, place: Index, key: bytes, row: bytes, old: Version | None, lost: Superseded | None = None
    ) -> None:
        """Append the next event of the entry that is being applied."""
        first = position_after(place, 0)
        if self._last < first:
            self._last = first
            if self._unjoined_bytes >= BLOCK_SIZE_BYTES_MIN:
                self._join()
        self._last += 1
        packed = _pack(row, old, self.source, lost, self.now)
        self.positions.append(self._last)
        self.keys.append(key)
        self._blocks.append(packed)
        self._starts.append(0)
        self._unjoined += 1
        self._unjoined_bytes += len(packed)
        self.size_bytes += EVENT_OVERHEAD_BYTES + len(key) + len(packed)

    def _join(self) -> None:
        """Move the newest events into one block. Their entries must have been applied completely."""
        if self._unjoined_bytes <= BLOCK_SIZE_BYTES_MAX:
            first = max(0, len(self._blocks) - self._unjoined)  # Some may have been dropped.
            block = b"".join(self._blocks[first:])
            start = 0
            for at in range(first, len(self._blocks)):
                self._starts[at] = start
                start += len(self._blocks[at])
                self._blocks[at] = block
        self._unjoined = self._unjoined_bytes = 0

    def _packed_bytes(self, at: int) -> int:
        end = self._starts[at + 1] if at + 1 < len(self._starts) else 0
        return (end or len(self._blocks[at])) - self._starts[at]

    def on_committed(self, vote: Index, first: int) -> None:
        """Record that the events from offset `first` on are those of the transaction that voted at `vote`."""
        if first < len(self.keys):
            self._commit_ends.append(self._last)
            self._commit_votes.append(vote)

    def commits_between(self, after: Position, up_to: Position) -> range:
        """Return the numbers of the transactions across shards whose last event is in (after, up_to]."""
        return range(bisect_right(self._commit_ends, after), bisect_right(self._commit_ends, up_to))

    def vote_positions(self, commits: range, first: int, up_to: Position) -> dict[int, Position]:
        """Return the events from offset `first` on of those `commits` that have voted before `up_to`.

        The result maps the offset of each event to its position within the entry of the vote.
        """
        moved: dict[int, Position] = {}
        ends = self._commit_ends
        for number in commits:
            vote = position_after(self._commit_votes[number], 0)
            if vote < up_to:
                stop = self.after(ends[number])
                start = self.after(ends[number] & ~ORDINAL_MAX)  # These events are the first of their entry.
                for at in range(max(first, start), stop):
                    moved[at] = vote + (self.positions[at] & ORDINAL_MAX)
        return moved

    def separate_revisions(self, first: int) -> list[Index]:
        """Renumber the events from offset `first` on, so that each key's revisions count up to the entry's
        index.

        Returns:
            The revisions of the writes that took effect, in order.
        """
        writes = [
            (at, event) for at in range(first, len(self.keys)) if (event := self.event(at)).superseded is None
        ]
        later_writes = Counter([event.key for _, event in writes])
        previous: dict[bytes, Version] = {}
        revisions: list[Index] = []
        for at, event in writes:
            later_writes[event.key] -= 1
            version = decode_version(event.row)
            version.revision -= later_writes[event.key]
            old = None if event.old is None else previous.get(event.key, event.old)
            # The packed size does not change, and the events of the current entry are not joined yet.
            self._blocks[at] = _pack(row_of(version), old, event.source, None, event.at)
            previous[event.key] = version
            revisions.append(version.revision)
        return revisions

    def event(self, at: int) -> Event:
        """Decode the event at the given offset in the buffer."""
        block = self._blocks[at]
        reader = Reader(block, UNLIMITED)
        reader.at = self._starts[at]
        row = reader.blob()
        previous = decode_version(reader.blob()) if reader.boolean() else None
        source = Source(reader.uint64(), reader.text(), reader.text(), reader.blob())
        reason: Any = reader.uint64()
        lost = Superseded(reason, reader.uint64()) if reason else None
        now = read_f64_le(block, reader.at)
        return Event(self.positions[at], self.keys[at], row, previous, source, lost, now)

    def reaches(self, position: Position) -> bool:
        """Return True if the buffer holds every event after `position`."""
        return position >= position_after(self.floor)

    def after(self, position: Position) -> int:
        """Return the offset of the first event after `position`."""
        return bisect_right(self.positions, position)

    def evict(self, size_bytes: int, up_to: Index) -> int:
        """Drop the events of the oldest entries until `size_bytes` are freed, and return the bytes freed.

        Entries above `up_to` are kept.
        """
        freed = count = 0
        indexes: list[Index] = []
        for position in self.positions:
            place = position >> ORDINAL_BITS
            if place > self.floor and (freed >= size_bytes or place > up_to):
                break
            self.floor = place
            freed += EVENT_OVERHEAD_BYTES + len(self.keys[count]) + self._packed_bytes(count)
            count += 1
            indexes.append(place)
        self.evicted.add(indexes, self.keys[:count])
        self._drop(count)
        self.size_bytes -= freed
        return freed

    def _drop(self, count: int) -> None:
        if count:
            commits = bisect_right(self._commit_ends, self.positions[count - 1])
            del self._commit_ends[:commits], self._commit_votes[:commits]
        del self.positions[:count], self.keys[:count], self._blocks[:count], self._starts[:count]


def _pack(
    row: bytes, old: Version | None, source: Source, lost: Superseded | None, applied_at: float
) -> bytes:
    """Encode an event's values without tags, in the order in which `EventBuffer.event` reads them."""
    out = BytesWriter()
    _write_sized(out, row)
    varint(out, 0 if old is None else 1)
    if old is not None:
        _write_sized(out, row_of(old))
    varint(out, source.cause)
    _write_text(out, source.name)
    _write_text(out, source.traceparent)
    _write_sized(out, source.writer)
    varint(out, 0 if lost is None else lost.reason)
    if lost is not None:
        varint(out, lost.by)
    write_f64_le(out, applied_at)
    return out.getvalue()


def _write_position(out: BytesWriter, position: Position) -> None:
    varint(out, position >> ORDINAL_BITS)
    varint(out, position & ORDINAL_MAX)


def _read_position(reader: Reader) -> Position:
    index: Index = reader.uint64()
    return position_after(index, reader.uint64())


def _write_sized(out: BytesWriter, value: bytes) -> None:
    varint(out, len(value))
    out.write(value)


def _write_text(out: BytesWriter, value: str) -> None:
    _write_sized(out, value.encode() if value else b"")
