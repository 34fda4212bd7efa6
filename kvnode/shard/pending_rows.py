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
        self._stored: dict[bytes, bool] = {}
        """The keys of the rows in the store. A row whose value is False must be written again."""
        self._in_flush: dict[bytes, bool] = {}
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
        pending: dict[bytes, bool] = {}
        self._in_flush_up_to = {}
        for write in writes:
            key = _key_of(write)
            pending[key] = True
            self._in_flush_up_to[write.origin] = write.sequence
            if not self._stored.get(key, False):
                rows.append((key, write))
        rows.extend((key, None) for key in self._stored if key not in pending)
        # `_stored` changes only in `on_flushed`, because after a failed flush the obsolete rows must still be
        # deleted.
        self._in_flush = pending
        return rows

    def on_flushed(self) -> None:
        """Record that the store has the changes that `due` returned last."""
        self._stored = self._in_flush
        self.stored_up_to = self._in_flush_up_to

    def stored_rows(self, writes: Iterable[Write]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows that the store should have for `writes`. No flush may end meanwhile."""
        for write in writes:
            key = _key_of(write)
            if key in self._stored:
                yield key, write.encode()

    def on_corrupt(self) -> None:
        """Make the next flush rewrite every row, because a snapshot repairs only the replicated rows."""
        self._stored = dict.fromkeys(self._stored, False)
        self.stored_up_to = {}
        self._in_flush = dict.fromkeys(self._in_flush, False)  # A running flush has skipped the stored rows.
        self._in_flush_up_to = {}

    @readable("a stored pending eventual write")
    def read(self, rows: Iterable[tuple[bytes, bytes]]) -> list[Write]:
        """Decode the rows of the last flush at startup. Raise `Corrupt` if a row is unreadable."""
        writes = []
        for key, row in rows:
            write = decode_write(row)
            self._stored[key] = True
            self.stored_up_to[write.origin] = max(write.sequence, self.stored_up_to.get(write.origin, 0))
            writes.append(write)
        return writes
