"""Persists a replica's pending eventual writes as local rows of the store, which are not replicated."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.shard.row_validation import readable
from kvnode.types import LOCAL_PREFIX, Origin

LOCAL: Final = LOCAL_PREFIX
"""The key prefix of local rows."""

FlushRow = tuple[bytes, Write | bytes | None]
"""A key with its new value, which is None for a delete."""


def encode_rows(rows: Iterable[FlushRow]) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the rows as the store takes them. Encoding a backlog is too much work for the event loop."""
    for key, value in rows:
        yield key, value.encode() if isinstance(value, Write) else value


def _key_of(write: Write) -> bytes:
    return LOCAL + f"{write.origin.node}\0{write.origin.incarnation}\0{write.sequence}".encode()


class PendingWriteRows:
    """Tracks which pending writes are in the store, so that a flush can drop their WAL records."""

    def __init__(self) -> None:
        self._stored: dict[bytes, Write] = {}
        """The rows in the store. A row is written again if the pending write is another object."""
        self._in_flush: dict[bytes, Write] = {}
        self._is_corrupt = False
        """True if every row must be written again."""
        self._is_repairing = False
        self.stored_up_to: dict[Origin, int] = {}
        """The sequence of each origin's last stored write."""
        self._in_flush_up_to: dict[Origin, int] = {}

    @property
    def count(self) -> int:
        """The number of rows in the store."""
        return len(self._stored)

    def due(self, writes: Iterable[Write]) -> list[FlushRow]:
        """Return the changes for a flush: a row for each write not yet stored, and None for each obsolete
        row.
        """
        rows: list[FlushRow] = []
        pending: dict[bytes, Write] = {}
        self._is_repairing = self._is_corrupt
        self._in_flush_up_to = {}
        for write in writes:
            key = _key_of(write)
            pending[key] = write
            self._in_flush_up_to[write.origin] = write.sequence
            if self._is_corrupt or self._stored.get(key) is not write:
                rows.append((key, write))
        rows.extend((key, None) for key in self._stored if key not in pending)
        # `_stored` changes only in `on_flushed`, because after a failed flush the obsolete rows must still be
        # deleted.
        self._in_flush = pending
        return rows

    def on_flushed(self) -> None:
        """Record that the store has the changes that `due` returned last."""
        self._stored = self._in_flush
        self._is_corrupt = self._is_corrupt and not self._is_repairing
        self.stored_up_to = self._in_flush_up_to

    def stored_rows(self, writes: Iterable[Write]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows that the store should have for `writes`. No flush may end meanwhile."""
        first: dict[Origin, int] = {}
        for write in writes:
            first.setdefault(write.origin, write.sequence - write.skipped)
        # A write that was coalesced since the last flush keeps its row, or a restart would find a gap.
        for key, write in self._stored.items():
            if write.origin in first and write.sequence >= first[write.origin]:
                yield key, write.encode()

    def on_corrupt(self) -> None:
        """Make the next flush rewrite every row, because a snapshot repairs only the replicated rows."""
        self._is_corrupt = True
        self.stored_up_to = {}
        self._is_repairing = False  # A running flush may have skipped the stored rows.
        self._in_flush_up_to = {}

    @readable("a stored pending eventual write")
    def read(self, rows: Iterable[tuple[bytes, bytes]]) -> list[Write]:
        """Decode the rows of the last flush at startup. Raise `Corrupt` if a row is unreadable."""
        writes = []
        for key, row in rows:
            write = decode_write(row)
            self._stored[key] = write
            self.stored_up_to[write.origin] = max(write.sequence, self.stored_up_to.get(write.origin, 0))
            writes.append(write)
        return writes
