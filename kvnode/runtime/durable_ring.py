"""A bounded, durable sequence of events, kept in the WAL until a flush moves them into the store.

Appending never waits for the disk. An event becomes durable with the next WAL batch, and no response depends
on it.

Invariants:

1. Sequence numbers increase, and an event keeps its number in the WAL, in the store and across restarts.
2. The WAL holds every event that is not in the store, because a flush commits before it truncates the WAL.
3. Replay skips the WAL's events that are numbered below the first unflushed one, so no event is duplicated,
   however long the WAL retains it.
4. Memory and the store each hold at most `EVENTS_KEPT` events. The transaction that adds rows also deletes
   the oldest ones.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from google.protobuf.message import Message

from kvnode import limits
from kvnode.runtime.driver import Driver
from kvnode.shard.row_validation import readable
from kvnode.storage.records import NodeRecord

NUMBER = struct.Struct(">Q")


class Kind(NamedTuple):
    """The message type of a ring's events, and where they are stored."""

    message: type[Message]
    record: int
    """The kind of the WAL records, each of which holds a sequence number and an event."""
    row: bytes
    """The key prefix in the store. The sequence number follows it."""


class DurableRing[Event: Message]:
    """A ring of events of one kind. A flush writes `rows()` and then calls `on_flushed`."""

    def __init__(
        self, driver: Driver, kind: Kind, rows: Iterable[tuple[bytes, bytes]], logged: Iterable[bytes] = ()
    ) -> None:
        """Load the ring from its ordered rows and its WAL records. Raise `Corrupt` if one is invalid."""
        self._driver = driver
        self._kind = kind
        with readable(f"a stored {kind.message.DESCRIPTOR.name}"):
            found = {NUMBER.unpack(key.removeprefix(kind.row))[0]: row for key, row in rows}
            self._next = max(found, default=-1) + 1
            self._flushed = self._next
            """The number of the first event that is not in the store."""
            self._in_flush = self._next
            """The value that `_flushed` will have when the current flush completes."""
            for record in sorted(logged):  # The big-endian number comes first, so it decides the order.
                (number,) = NUMBER.unpack_from(record)
                if number >= self._next:
                    found[number] = record[NUMBER.size :]
                    self._next = number + 1
            self._events: deque[tuple[int, bytes]] = deque(found.items(), maxlen=limits.EVENTS_KEPT)
            """The events, serialized because each protobuf message has its own arena in the C heap."""
            for data in found.values():
                self._decode(data)  # A corrupt event must fail startup rather than a later read.

    def __iter__(self) -> Iterator[Event]:
        """Iterate over the events, oldest first."""
        return (self._decode(data) for _, data in self._events)

    def __reversed__(self) -> Iterator[Event]:
        """Iterate over the events, newest first."""
        return (self._decode(data) for _, data in reversed(self._events))

    def append(self, event: Event) -> None:
        """Record an event. It becomes durable with the next WAL batch."""
        data = event.SerializeToString()
        self._events.append((self._next, data))
        self._driver.write_node_record(NodeRecord(self._kind.record, NUMBER.pack(self._next) + data))
        self._next += 1

    def rows(self) -> list[tuple[bytes, bytes | None]]:
        """Return the changes for the next flush: the unflushed events, and deletions of the oldest ones."""
        rows: list[tuple[bytes, bytes | None]] = []
        for number, data in self._events:
            if number >= self._flushed:
                rows.append((self._key(number), data))
        oldest_stored = max(0, self._flushed - limits.EVENTS_KEPT)
        for number in range(oldest_stored, min(self._flushed, self._next - limits.EVENTS_KEPT)):
            rows.append((self._key(number), None))
        self._in_flush = self._next
        return rows

    def on_flushed(self) -> None:
        """Record that the changes from the last call of `rows` are in the store."""
        self._flushed = self._in_flush

    def _key(self, number: int) -> bytes:
        return self._kind.row + NUMBER.pack(number)

    def _decode(self, data: bytes) -> Event:
        event: Event = self._kind.message.FromString(data)  # type: ignore[assignment]
        return event
