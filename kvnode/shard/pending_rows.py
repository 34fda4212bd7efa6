"""Eventual writes without a place in the log, as rows of the store that belong to this replica alone."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.shard.row_validation import readable
from kvnode.types import Origin

LOCAL: Final = b"l"
"""What the keys of such rows begin with."""


class PendingWriteRows:
    """Remembers which of them the store has: with them there, the log's records from before a flush may be cut."""

    def __init__(self) -> None:
        self._stored: dict[bytes, bool] = {}
        """The keys of the rows in the store. A row whose value is False must be written again."""
        self._in_flush: dict[bytes, bool] = {}
        self.stored_up_to: dict[Origin, int] = {}
        """The sequence of each origin's last stored write."""
        self._in_flush_up_to: dict[Origin, int] = {}

    def due(self, writes: Iterable[Write]) -> list[tuple[bytes, bytes | None]]:
        """Return the changes for a flush: the held writes that the store lacks, and None for those that are held no more."""
        rows: list[tuple[bytes, bytes | None]] = []
        held: dict[bytes, bool] = {}
        self._in_flush_up_to = {}
        for write in writes:
            key = LOCAL + f"{write.origin.node}\0{write.origin.incarnation}\0{write.sequence}".encode()
            held[key] = True
            self._in_flush_up_to[write.origin] = write.sequence
            if not self._stored.get(key, False):
                rows.append((key, write.encode()))
        rows.extend((key, None) for key in self._stored if key not in held)
        # The store has them when `on_flushed` says so: after a flush that failed the old ones are still to be deleted.
        self._in_flush = held
        return rows

    def on_flushed(self) -> None:
        """The store has what `due` returned last."""
        self._stored = self._in_flush
        self.stored_up_to = self._in_flush_up_to

    def on_damaged(self) -> None:
        """Make the next flush write every row again. A snapshot repairs the shard's other rows, but not these."""
        self._stored = dict.fromkeys(self._stored, False)
        self.stored_up_to = {}

    @readable("a stored eventual write that waits for its place")
    def read(self, rows: Iterable[tuple[bytes, bytes]]) -> list[Write]:
        """Those of the last flush, at the start. Raises `Corrupt`."""
        writes = []
        for key, row in rows:
            write = decode_write(row)
            self._stored[key] = True
            self.stored_up_to[write.origin] = max(write.sequence, self.stored_up_to.get(write.origin, 0))
            writes.append(write)
        return writes
