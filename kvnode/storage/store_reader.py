"""The read side of the LMDB store: lookups, scans and counts that verify the rows they depend on.

It is separate from `store` because it is compiled. The invariants are listed there.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any, Final

import lmdb

from kvnode.errors import Corrupt, CorruptRow
from kvnode.storage import checksums
from kvnode.storage.disk import DiskFailed
from kvnode.types import Shard

Row = tuple[bytes, bytes]
_SHARD_MAX: Final = 0xFFFF
_AFTER_ALL_KEYS: Final = b"\xff" * 512
"""An LMDB key has at most 511 bytes."""


class StoreReader:
    """Reads an LMDB environment, and records the corrupt rows that it finds.

    `get`, `scan` and `count` implement the methods of `Store`. They share one read transaction, and only one
    thread may call them.
    """

    def __init__(self, env: Any, directory: str) -> None:
        self.env = env
        self.corrupt_shards: dict[Shard, str] = {}
        self.skipped: dict[Shard, dict[bytes, None]] | None = None
        """If set to a dict, reads treat corrupt rows as absent and record their keys here by shard."""
        self._directory = directory
        self._lock = threading.Lock()
        self._shared: _SharedRead | None = None
        self._prefixes: dict[Shard, bytes] = {}

    def get(self, shard: Shard, key: bytes) -> bytes | None:
        """Return the value, or None."""
        sought = self.prefix(shard) + key
        try:
            cursor = self._begin().cursor
            if not cursor.set_range(sought):
                has_previous = cursor.last()
            else:
                found, stored = _row_at(cursor)
                if found == sought and checksums.is_intact(found, stored):
                    return stored[: -checksums.SIZE_BYTES]
                if found <= sought or not checksums.is_key_intact(found, stored):
                    self.on_corrupt_row(found, stored)
                has_previous = cursor.prev()
            # The key is absent only if the search has ended between two intact keys that enclose it.
            if has_previous:
                found, stored = _row_at(cursor)
                if found >= sought or not checksums.is_key_intact(found, stored):
                    self.on_corrupt_row(found, stored)
            return None
        except lmdb.Error as error:
            raise self.read_error(error) from error

    def scan(self, shard: Shard, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[Row]:
        """Iterate over a point-in-time view of [start, end) in byte order, or in reverse."""
        try:
            txn = self._begin().txn
        except lmdb.Error as error:
            raise self.read_error(error) from error
        return iter(self.rows(txn, shard, start, end, reverse))

    def rows(self, txn: Any, shard: Shard, start: bytes, end: bytes | None, reverse: bool) -> Rows:
        """Iterate over [start, end) within the transaction `txn`."""
        return Rows(self, txn, self.prefix(shard) + start, self._limit(shard, end), reverse)

    def count(self, shard: Shard, start: bytes, end: bytes | None, rows_max: int) -> tuple[int, bytes | None]:
        """Count up to `rows_max` rows of [start, end). Return the count and the next key, if there is one.

        Only the keys on both sides of each bound are verified. Corruption does not move a row, so every row
        between two intact keys of the range belongs to the range, whatever its key has become.
        """
        first = self.prefix(shard) + start
        limit = self._limit(shard, end)
        try:
            cursor = self._begin().cursor
            is_on_row = seek(cursor, first, False)
            while is_on_row and self._verified_key(cursor) < first:
                is_on_row = cursor.next()
            if not is_on_row:
                return 0, None
            count = 0
            keys: Iterator[bytes] = cursor.iternext(True, False)
            for key in keys:
                if key >= limit or count == rows_max:
                    following = self._verified_key(cursor)
                    if cursor.prev():
                        self._verified_key(cursor)
                    return count, following[2:] if following < limit else None
                count += 1
            cursor.last()
            self._verified_key(cursor)
            return count, None
        except lmdb.Error as error:
            raise self.read_error(error) from error

    def _verified_key(self, cursor: Any) -> bytes:
        key, stored = _row_at(cursor)
        if not checksums.is_key_intact(key, stored):
            self.on_corrupt_row(key, stored)
        return key

    def prefix(self, shard: Shard) -> bytes:
        """Return the two bytes that the LMDB keys of a shard start with."""
        prefix = self._prefixes.get(shard)
        if prefix is None:
            prefix = self._prefixes[shard] = shard.to_bytes(2, "big")
        return prefix

    def _limit(self, shard: Shard, end: bytes | None) -> bytes:
        if end is not None:
            return self.prefix(shard) + end
        return self.prefix(shard + 1) if shard < _SHARD_MAX else _AFTER_ALL_KEYS

    def _begin(self) -> _SharedRead:
        """Return the read transaction that all reads share until `release`, and begin it if necessary."""
        shared = self._shared
        if shared is None:
            # Without the lock, a transaction that began before a commit could be stored after `release` has
            # dropped its predecessor, and reads would be stale.
            with self._lock:
                shared = _SharedRead(self.env.begin(buffers=False))
                self._shared = shared
        return shared

    def release(self) -> None:
        """Drop the shared read transaction, so that later reads see the last commit."""
        self.switch_to(None)

    def switch_to(self, env: Any) -> None:
        """Drop the shared read transaction, and read from `env` from now on unless it is None."""
        with self._lock:
            old = [self.env, self._shared]
            if env is not None:
                self.env = env
            self._shared = None
        old.clear()  # Freeing a large file is slow, so it happens outside the lock.

    def record_corruption(self, key: bytes, stored: bytes) -> Shard:
        """Record a corrupt row, and return the shard that it belongs to."""
        shard = checksums.shard_of(key, stored)
        self.corrupt_shards[shard] = (
            f"row {key[2:82]!r} in {self._directory} fails its checksum or is out of order"
        )
        return shard

    def on_corrupt_row(self, key: bytes, stored: bytes) -> None:
        """Record a corrupt row, and raise `CorruptRow` unless corrupt rows are being skipped.

        The error omits the key, because it may be a neighboring key that the reader is not allowed to see.
        """
        shard = self.record_corruption(key, stored)
        if self.skipped is None:
            raise CorruptRow(
                f"shard {shard}: a stored row is corrupt on this node; other replicas may have it intact",
                shard=shard,
            )
        self.skipped.setdefault(shard, {})[key[2:]] = None

    def read_error(self, error: Exception) -> Exception:
        """Translate an error of LMDB, and drop the shared transaction, which LMDB has invalidated."""
        self.release()
        message = f"cannot read the store in {self._directory}: {error}"
        if isinstance(error, (lmdb.CorruptedError, lmdb.PageNotFoundError)):
            return Corrupt(message, file=self._directory)
        return DiskFailed(message)


class _SharedRead:
    """A read transaction, with a cursor for the reads that finish within one call."""

    def __init__(self, txn: Any) -> None:
        self.txn = txn
        self.cursor = txn.cursor()


class Rows:
    """The verified rows whose LMDB keys are in [first, limit). They are read once, and not ahead of time."""

    def __init__(self, reader: StoreReader, txn: Any, first: bytes, limit: bytes, reverse: bool) -> None:
        self._reader = reader
        self._txn = txn
        self._first = first
        self._limit = limit
        self._reverse = reverse
        self._items: Iterator[Row] | None = None

    def __iter__(self) -> Iterator[Row]:
        # A compiled `__next__` would build a traceback for the `StopIteration` of every scan.
        return iter(self._next, None)

    def _next(self) -> Row | None:
        try:
            items = self._items
            if items is None:
                items = self._open()
                self._items = items
            for key, stored in items:
                is_below = key < self._first
                is_inside = not is_below and key < self._limit
                if is_inside and checksums.is_intact(key, stored):
                    return key[2:], stored[: -checksums.SIZE_BYTES]
                if is_inside or not checksums.is_key_intact(key, stored):
                    self._reader.on_corrupt_row(key, stored)
                elif is_below == self._reverse:
                    break
        except lmdb.Error as error:
            raise self._reader.read_error(error) from error
        self.close()
        return None

    def _open(self) -> Iterator[Row]:
        cursor = self._txn.cursor()
        if not seek(cursor, self._limit if self._reverse else self._first, self._reverse):
            return iter(())
        items: Iterator[Row] = cursor.iterprev() if self._reverse else cursor.iternext()
        return items

    def close(self) -> None:
        """End the iteration and drop the references to the transaction."""
        self._txn = None
        self._items = iter(())


def seek(cursor: Any, bound: bytes, reverse: bool) -> bool:
    """Move the cursor to the nearest intact key before the range that a scan from `bound` covers.

    If there is no such key, move it to the first key in scan order. Return False if the store is empty.
    """
    found = cursor.set_range(bound) or cursor.last()
    while found:
        key: bytes = cursor.key()
        if (key >= bound) == reverse and checksums.is_key_intact(key, cursor.value()):
            return True
        found = cursor.next() if reverse else cursor.prev()
    return bool(cursor.last() if reverse else cursor.first())


def _row_at(cursor: Any) -> Row:
    row: Row = cursor.item()
    return row
