"""What a shard's latest entries did to its keys, in memory: the history that watches read.

The log cannot serve for that: it holds commands, and only apply knows which comparison, branch or verdict held. Not part of the
replicated state, but the same on all replicas as far back as each has it, so that a position means the same everywhere.

Invariant: every event of every entry above `floor` is here, in order.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import Any, Final

from librt.strings import BytesWriter, read_f64_le, write_f64_le

from kvnode.codec import protobuf
from kvnode.protocol.eventual.conflict import Superseded
from kvnode.shard.version import Version, decode_version, row_of
from kvnode.types import Index

Position = int
"""An event's place in the log and its ordinal in that entry, as one number that orders them."""
ORDINAL_BITS: Final = 20
WHOLE: Final = (1 << ORDINAL_BITS) - 1
"""The ordinal behind all that an entry can have."""
EVENT_OVERHEAD_BYTES: Final = 150
"""What an event takes in memory beside its bytes, about."""


def behind(place: Index, ordinal: int = WHOLE) -> Position:
    """The position of who has been told this event, or the whole entry."""
    return place << ORDINAL_BITS | ordinal


def complete(position: Position) -> Index:
    """The last entry that has been told whole."""
    return ((position + 1) >> ORDINAL_BITS) - 1


class Source:
    """What made events."""

    __slots__ = ("cause", "name", "traceparent", "writer")

    def __init__(self, cause: int, name: str = "", traceparent: str = "", writer: bytes = b"") -> None:
        """`cause`: an `EventCause`; `name`: of a transaction over shards, or of an eventual write without its shard; `writer`:
        a `RequestId.session`."""
        self.cause = cause
        self.name = name
        self.traceparent = traceparent
        self.writer = writer


class Event:
    """One write of one key; `row` is its encoded `Version`. With `lost` it took no effect."""

    __slots__ = ("at", "key", "lost", "old", "position", "row", "source")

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
        self.lost = lost
        self.old = old
        """What the key held before; None: it did not exist."""
        self.at = at
        """When it was applied here, by the clock of stages."""

    @property
    def place(self) -> Index:
        """Its entry."""
        return self.position >> ORDINAL_BITS


class EventBuffer:
    """Of one replica. Its node says how much it may keep (`forget`).

    Events are kept packed, in columns: most are never read, and as objects they made every write slower.
    """

    def __init__(self) -> None:
        self.positions: list[Position] = []  # (After a restore they take more than 64 bits.)
        self.keys: list[bytes] = []
        self._packed: list[bytes] = []
        self.floor: Index = 0
        self.size_bytes = 0
        self.source = Source(0)
        """Of what is added now."""
        self.now = 0.0
        self.is_watched = False
        self._last: Position = 0

    def reset(self, applied: Index) -> None:
        """The state is that of `applied`, and how it came about is not known."""
        self._drop(len(self.keys))
        self.floor = applied
        self.size_bytes = 0
        self._last = 0

    def add(
        self, place: Index, key: bytes, row: bytes, old: Version | None, lost: Superseded | None = None
    ) -> None:
        """The next event of the entry that is being applied."""
        self._last = max(self._last, behind(place, 0)) + 1
        packed = _pack(row, old, self.source, lost, self.now)
        self.positions.append(self._last)
        self.keys.append(key)
        self._packed.append(packed)
        self.size_bytes += EVENT_OVERHEAD_BYTES + len(key) + len(packed)

    def separate_revisions(self, first: int) -> list[Index]:
        """Renumber the events from the column `first` on, so that the writes of each key count up to the entry's index.

        Returns:
            The revisions of the writes that took effect, in order.
        """
        writes = [
            (at, event) for at in range(first, len(self.keys)) if (event := self.event(at)).lost is None
        ]
        later_writes = Counter([event.key for _, event in writes])
        previous: dict[bytes, Version] = {}
        revisions: list[Index] = []
        for at, event in writes:
            later_writes[event.key] -= 1
            version = decode_version(event.row)
            version.revision -= later_writes[event.key]
            old = None if event.old is None else previous.get(event.key, event.old)
            self._packed[at] = _pack(
                row_of(version), old, event.source, None, event.at
            )  # Its size does not change.
            previous[event.key] = version
            revisions.append(version.revision)
        return revisions

    def event(self, at: int) -> Event:
        """The one at that index of the columns."""
        packed = self._packed[at]
        reader = protobuf.Reader(packed[:-8])
        now = read_f64_le(packed, len(packed) - 8)
        row = reader.blob(1)
        old = reader.nested(2)
        source = Source(reader.number(3), reader.blob(4).decode(), reader.blob(5).decode(), reader.blob(6))
        reason: Any = reader.number(7)
        lost = Superseded(reason, reader.fixed(8)) if reason else None
        return Event(
            self.positions[at],
            self.keys[at],
            row,
            None if old is None else decode_version(old),
            source,
            lost,
            now,
        )

    def reaches(self, position: Position) -> bool:
        """Whether everything behind the position is here."""
        return position >= behind(self.floor)

    def after(self, position: Position) -> int:
        """Where in the columns the first event behind the position is."""
        return bisect_right(self.positions, position)

    def forget(self, size_bytes: int, up_to: Index) -> int:
        """Drops the oldest entries' events until so much is free, but none above `up_to`; answers how much that was."""
        freed = count = 0
        for position in self.positions:
            place = position >> ORDINAL_BITS
            if place > self.floor and (freed >= size_bytes or place > up_to):
                break
            self.floor = place
            freed += EVENT_OVERHEAD_BYTES + len(self.keys[count]) + len(self._packed[count])
            count += 1
        self._drop(count)
        self.size_bytes -= freed
        return freed

    def _drop(self, count: int) -> None:
        del self.positions[:count], self.keys[:count], self._packed[:count]


def _pack(
    row: bytes, old: Version | None, source: Source, lost: Superseded | None, applied_at: float
) -> bytes:
    out = BytesWriter()
    protobuf.write_message(out, 1, row)
    if old is not None:
        protobuf.write_message(out, 2, row_of(old))
    protobuf.write_varint(out, 3, source.cause)
    if source.name or source.traceparent:
        protobuf.write_bytes(out, 4, source.name.encode())
        protobuf.write_bytes(out, 5, source.traceparent.encode())
    protobuf.write_bytes(out, 6, source.writer)
    if lost is not None:
        protobuf.write_varint(out, 7, lost.reason)
        protobuf.fixed(out, 8, lost.by)
    write_f64_le(out, applied_at)
    return out.getvalue()
