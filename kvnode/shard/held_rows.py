"""Eventual writes without a place in the log, as rows of the store that belong to this replica alone."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.shard.rows import readable

LOCAL: Final = b"l"
"""What the keys of such rows begin with."""


class HeldRows:
    """Remembers which of them the store has: with them there, the log's records from before a flush may be cut."""

    def __init__(self) -> None:
        self._stored: dict[bytes, None] = {}
        self._in_flush: dict[bytes, None] = {}

    def due(self, writes: Iterable[Write]) -> list[tuple[bytes, bytes | None]]:
        """For a flush: what is held now; None deletes what the last flush held and is history since."""
        rows: list[tuple[bytes, bytes | None]] = [
            (LOCAL + f"{w.origin.node}\0{w.origin.incarnation}\0{w.sequence}".encode(), w.encode()) for w in writes
        ]
        held = dict.fromkeys(key for key, _ in rows)
        rows.extend((key, None) for key in self._stored if key not in held)
        # The store has them when `on_flushed` says so: after a flush that failed the old ones are still to be deleted.
        self._in_flush = held
        return rows

    def on_flushed(self) -> None:
        """The store has what `due` returned last."""
        self._stored = self._in_flush

    @readable("a stored eventual write that waits for its place")
    def read(self, rows: Iterable[tuple[bytes, bytes]]) -> list[Write]:
        """Those of the last flush, at the start. Raises `Corrupt`."""
        writes = []
        for key, row in rows:
            self._stored[key] = None
            writes.append(decode_write(row))
        return writes
