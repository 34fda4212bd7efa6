"""The read side of the LMDB store: lookups, scans and counts that verify the rows they depend on.

It is separate from `store` because it is compiled. The invariants are listed there.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

import lmdb

from kvnode.errors import Corrupt, CorruptRow
from kvnode.storage import checksums, fragments
from kvnode.storage.digests import DIGEST_KEY, Sums
from kvnode.storage.disk import DiskFailed
from kvnode.storage.long_keys import (
    CHILD_FLAG,
    LINK_SIZE_BYTES,
    LOCAL_FLAG,
    SIDE_FLAG,
    child_of,
    end_of,
    path_of,
)
from kvnode.storage.page_cache import PageCache, Probe
from kvnode.types import LOCAL_PREFIX, Extent, Shard, Span

Row = tuple[bytes, bytes]
_LINK_SIZES: Final = frozenset([LINK_SIZE_BYTES] + [LINK_SIZE_BYTES ^ 1 << bit for bit in range(16)])
"""The key size of a link, and what one flipped bit can turn it into."""
_LINK_SIZE_MIN: Final[int] = min(_LINK_SIZES)
_LOCAL_END: Final = end_of(LOCAL_PREFIX)
_KEY_BYTES_PER_COUNT: Final = 16
_VALUE_BYTES_PER_COUNT: Final = 512
"""Scanning this much of a value, or the amount above of a long key, takes about as long as counting a key."""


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
        self.inactive_bytes: dict[Shard, int] = {}
        """The shards that have inactive rows, with the estimated space of those rows."""
        self._directory = directory
        self._lock = threading.Lock()
        self._shared: _SharedRead | None = None
        self._roots = Roots([])

    def get(self, shard: Shard, key: bytes) -> bytes | None:
        """Return the value, or None."""
        try:
            shared = self._begin()
            root = local_root(shard) if key.startswith(LOCAL_PREFIX) else shared.roots.of(shard)
            sought = root + key
            if len(sought) >= LINK_SIZE_BYTES:
                sought = path_of(root, key)[1]
            cursor = shared.cursor
            if not cursor.set_range(sought):
                has_previous = cursor.last()
            else:
                found, stored = _row_at(cursor)
                if found == sought and checksums.is_intact(found, stored):
                    if not fragments.is_head(found, len(stored)):
                        return stored[: -checksums.SIZE_BYTES]
                    return self.large_value(cursor, found, stored, key, None)
                if found <= sought or not checksums.is_key_intact(found, stored):
                    self.on_corrupt_row(found, stored, sought, key if found == sought else None)
                has_previous = cursor.prev()
            # The key is absent only if the search has ended between two intact keys that enclose it.
            if has_previous:
                found, stored = _row_at(cursor)
                if found >= sought or not checksums.is_key_intact(found, stored):
                    self.on_corrupt_row(found, stored, sought)
            return None
        except lmdb.Error as error:
            raise self.read_error(error) from error

    def large_value(
        self, cursor: Any, head: bytes, stored: bytes, whole_key: bytes, sums: Sums | None
    ) -> bytes | None:
        """Return the value of an intact head. It is None only if it is corrupt, and such rows are skipped."""
        value = fragments.join(cursor, head, stored, sums)
        if value is None:
            self.on_corrupt_row(head, stored, head, whole_key)
        return value

    def scan(self, shard: Shard, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[Row]:
        """Iterate over a point-in-time view of [start, end) in byte order, or in reverse."""
        try:
            shared = self._begin()
        except lmdb.Error as error:
            raise self.read_error(error) from error
        return iter(self.rows(shared.txn, shard, shared.roots.of(shard), start, end, reverse))

    def view(self, shard: Shard) -> Callable[[bytes, bytes], Iterator[Row]]:
        """Implement `Store.view`."""
        try:
            shared = self._begin()
        except lmdb.Error as error:
            raise self.read_error(error) from error
        txn = shared.txn
        root = shared.roots.of(shard)
        return lambda start, end: iter(self.rows(txn, shard, root, start, end, False))

    def rows(
        self,
        txn: Any,
        shard: Shard,
        root: bytes,
        start: bytes,
        end: bytes | None,
        reverse: bool,
        sums: Sums | None = None,
    ) -> Rows:
        """Iterate over [start, end) of the side `root` and its local rows, within the transaction `txn`.

        The LMDB rows that are read are added to `sums`.
        """
        if not _has_local_keys(start, end):
            return Rows(self, txn, root, b"", root + start, _limit(root, end), reverse, sums)
        parts = [
            Rows(self, txn, node, b"", node + first, _limit(node, limit), reverse, sums)
            for node, first, limit in _split_at_local_keys(shard, root, start, end)
        ]
        if reverse:
            parts.reverse()
        for index in range(1, len(parts)):
            parts[index - 1].following = parts[index]
        return parts[0]

    def begin_snapshot(self, shard: Shard) -> tuple[Any, bytes]:
        """Return a new read transaction, and the root of the shard's rows in it."""
        with self._lock:
            return self.env.begin(buffers=False), self._roots.of(shard)

    def count(self, shard: Shard, start: bytes, end: bytes | None, rows_max: int) -> tuple[int, bytes | None]:
        """Count up to `rows_max` rows of [start, end). Return the count and the next key, if there is one.

        Only the keys on both sides of each bound are verified. Corruption does not move a row, so every row
        between two intact keys of the range belongs to the range, whatever its key has become. A link stands
        for any number of rows, so the count continues as a scan from the first row that may be a link.
        """
        try:
            shared = self._begin()
            root = shared.roots.of(shard)
            if not _has_local_keys(start, end):
                return self._count(shared.cursor, shard, root, start, end, rows_max)
            total = 0
            for node, first, limit in _split_at_local_keys(shard, root, start, end):
                count, rest = self._count(shared.cursor, shard, node, first, limit, rows_max - total)
                total += count
                if rest is not None:
                    return total, rest
            return total, None
        except lmdb.Error as error:
            raise self.read_error(error) from error

    def _count(
        self, cursor: Any, shard: Shard, root: bytes, start: bytes, end: bytes | None, rows_max: int
    ) -> tuple[int, bytes | None]:
        first = root + start
        limit = _limit(root, end)
        if len(first) >= LINK_SIZE_BYTES:
            return self._count_by_scan(shard, start, end, rows_max)
        is_on_row = seek(cursor, first, False)
        while is_on_row and self._verified_key(cursor, first) < first:
            is_on_row = cursor.next()
        if not is_on_row:
            return 0, None
        count = 0
        keys: Iterator[bytes] = cursor.iternext(True, False)
        for key in keys:
            may_be_link = len(key) >= _LINK_SIZE_MIN and len(key) in _LINK_SIZES
            if key >= limit or count == rows_max or may_be_link:
                following = self._verified_key(cursor, first)
                if cursor.prev():
                    self._verified_key(cursor, first)
                if following >= limit:
                    return count, None
                if not may_be_link:
                    return count, following[2:]
                scanned, rest = self._count_by_scan(shard, following[2:], end, rows_max - count)
                return count + scanned, rest
            count += 1
        cursor.last()
        self._verified_key(cursor, first)
        return count, None

    def _count_by_scan(
        self, shard: Shard, start: bytes, end: bytes | None, budget: int
    ) -> tuple[int, bytes | None]:
        """Count rows by reading them, with about the work that counting `budget` short keys takes."""
        count = 0
        for key, value in self.scan(shard, start, end):
            if budget <= 0:
                return count, key
            count += 1
            budget -= 1 + len(key) // _KEY_BYTES_PER_COUNT + len(value) // _VALUE_BYTES_PER_COUNT
        return count, None

    def missing_pages(
        self, cache: PageCache, shard: Shard, rows: bytes | Span, work_max: int
    ) -> tuple[list[Extent], int]:
        """Implement `Store.missing_pages`."""
        probe = Probe(cache, work_max)
        root = self.root(shard)
        if isinstance(rows, Span):
            probe.span(root, rows)
        else:
            probe.row(path_of(root, rows)[1])
        return probe.missing, probe.work

    def _verified_key(self, cursor: Any, near: bytes) -> bytes:
        key, stored = _row_at(cursor)
        if not checksums.is_key_intact(key, stored):
            self.on_corrupt_row(key, stored, near)
        return key

    def root(self, shard: Shard) -> bytes:
        """Return the root of the shard's active side."""
        return self._roots.of(shard)

    def set_flagged(self, shards: list[Shard]) -> None:
        """Make later reads use the side with `SIDE_FLAG` for these shards, and the other side for the rest.

        A transaction keeps the roots that it began with. The caller must have committed the switch, and must
        not have deleted any of the old rows yet, so that every transaction finds its sides complete.
        """
        with self._lock:
            self._roots = Roots(shards)
        self.release()

    def _begin(self) -> _SharedRead:
        """Return the read transaction that all reads share until `release`, and begin it if necessary."""
        shared = self._shared
        if shared is None:
            # Without the lock, a transaction that began before a commit could be stored after `release` has
            # dropped its predecessor, and reads would be stale.
            with self._lock:
                shared = _SharedRead(self.env.begin(buffers=False), self._roots)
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

    def record_corruption(self, key: bytes, stored: bytes, near: bytes = b"") -> Shard:
        """Record a corrupt row unless it is inactive, and return the shard that it belongs to.

        A row that has become zeros counts for the shard of `near`, which is an LMDB key next to it.
        """
        root = checksums.root_of(key, stored)
        if root == checksums.UNKNOWN_ROOT and len(near):
            root = int.from_bytes(near[:2], "big") & ~CHILD_FLAG
        shard = shard_of(root)
        if not self._is_inactive(root):
            self.corrupt_shards[shard] = (
                f"row {key[2:82]!r} in {self._directory} fails its checksum or is out of order"
            )
        return shard

    def record_mismatch(self, root: bytes) -> Shard:
        """Record that the rows of a root do not match its digest, unless it is inactive. Return its shard."""
        number = int.from_bytes(root, "big")
        shard = shard_of(number)
        if not self._is_inactive(number):
            self.corrupt_shards.setdefault(shard, f"a row in {self._directory} is missing, extra or stale")
        return shard

    def on_mismatch(self, root: bytes) -> None:
        """Record a mismatch and raise `CorruptRow`.

        If corrupt rows are skipped, report `DIGEST_KEY` instead, unless such a row explains the mismatch.
        """
        shard = self.record_mismatch(root)
        if self.skipped is None:
            raise CorruptRow(
                f"shard {shard}: a stored row is missing, extra or stale on this node; "
                "other replicas may be intact",
                shard=shard,
            )
        self.skipped.setdefault(shard, {DIGEST_KEY: None})

    def _is_inactive(self, root: int) -> bool:
        """Return True if the root is the inactive side of a shard that is known to have inactive rows."""
        shard = shard_of(root)
        return shard in self.inactive_bytes and root ^ SIDE_FLAG == int.from_bytes(self.root(shard), "big")

    def on_corrupt_row(self, key: bytes, stored: bytes, near: bytes, whole_key: bytes | None = None) -> None:
        """Record a corrupt row, and raise `CorruptRow` unless corrupt rows are being skipped.

        `whole_key` is the key that the row was written under, if the caller knows it.

        The error omits the key, because it may be a neighboring key that the reader is not allowed to see.
        """
        shard = self.record_corruption(key, stored, near)
        if self.skipped is None:
            raise CorruptRow(
                f"shard {shard}: a stored row is corrupt on this node; other replicas may have it intact",
                shard=shard,
            )
        if not self._is_inactive(checksums.root_of(key, stored)):
            self.skipped.setdefault(shard, {})[whole_key or key[2:]] = None

    def read_error(self, error: Exception) -> Exception:
        """Translate an error of LMDB, and drop the shared transaction, which LMDB has invalidated."""
        self.release()
        message = f"cannot read the store in {self._directory}: {error}"
        if isinstance(error, (lmdb.CorruptedError, lmdb.PageNotFoundError)):
            return Corrupt(message, file=self._directory)
        return DiskFailed(message)


class Roots:
    """The roots of the shards' active sides between two switches."""

    def __init__(self, flagged: list[Shard]) -> None:
        self._roots = {shard: (shard | SIDE_FLAG).to_bytes(2, "big") for shard in flagged}

    def of(self, shard: Shard) -> bytes:
        """Return the two bytes that the LMDB keys of a shard start with."""
        root = self._roots.get(shard)
        if root is None:
            root = shard.to_bytes(2, "big")
            self._roots[shard] = root
        return root


class _SharedRead:
    """A read transaction, with a cursor for the reads that finish within one call."""

    def __init__(self, txn: Any, roots: Roots) -> None:
        self.txn = txn
        self.roots = roots
        self.cursor = txn.cursor()


class Rows:
    """The verified rows of a node and its descendants in [first, limit). They are read once, and on demand.

    `first` and `limit` are in the form of the node's LMDB keys, but may be longer than a link. `path` is the
    part of the keys that the links above the node hold (see `long_keys`).
    """

    def __init__(
        self,
        reader: StoreReader,
        txn: Any,
        node: bytes,
        path: bytes,
        first: bytes,
        limit: bytes,
        reverse: bool,
        sums: Sums | None,
    ) -> None:
        self._reader = reader
        self._txn = txn
        self._node = node
        self._path = path
        self._first = first[:LINK_SIZE_BYTES]
        self._first_in_child = first[LINK_SIZE_BYTES:]
        self._limit = limit
        self._reverse = reverse
        self._sums = sums
        self._items: Iterator[Row] | None = None
        self._child: Rows | None = None
        self.following: Rows | None = None
        """The rows to continue with after these."""

    def __iter__(self) -> Iterator[Row]:
        # A compiled `__next__` would build a traceback for the `StopIteration` of every scan.
        return iter(self._next, None)

    def _next(self) -> Row | None:
        if self._child is not None:
            row = self._child._next()
            if row is not None:
                return row
            self._child = None
        try:
            items = self._items
            if items is None:
                items = self._open()
                self._items = items
            for key, stored in items:
                is_below = key < self._first
                is_inside = not is_below and key < self._limit
                if self._sums is not None and is_inside and key.startswith(self._node):
                    self._sums.add(key, stored)
                if is_inside and len(key) < LINK_SIZE_BYTES and checksums.is_intact(key, stored):
                    whole_key = self._path + key[len(self._node) :]
                    if not fragments.is_head(key, len(stored)):
                        return whole_key, stored[: -checksums.SIZE_BYTES]
                    value = self._reader.large_value(self._txn.cursor(), key, stored, whole_key, self._sums)
                    if value is not None:
                        return whole_key, value
                elif not checksums.is_key_intact(key, stored):
                    self._reader.on_corrupt_row(key, stored, self._node)
                elif not is_inside:
                    if is_below == self._reverse:
                        break
                elif len(key) < LINK_SIZE_BYTES:
                    self._reader.on_corrupt_row(key, stored, self._node, self._path + key[len(self._node) :])
                else:
                    child = self._behind(key)
                    row = child._next()
                    if row is not None:
                        self._child = child
                        return row
        except lmdb.Error as error:
            raise self._reader.read_error(error) from error
        following = self.following
        self.close()
        self._child = following
        return None if following is None else following._next()

    def _behind(self, link: bytes) -> Rows:
        """Return the rows of the range that a link stands for."""
        node = child_of(self._node, link)
        first = node + self._first_in_child if link == self._first else node
        limit = node + self._limit[LINK_SIZE_BYTES:] if self._limit.startswith(link) else end_of(node)
        path = self._path + link[len(self._node) :]
        return Rows(self._reader, self._txn, node, path, first, limit, self._reverse, self._sums)

    def _open(self) -> Iterator[Row]:
        cursor = self._txn.cursor()
        if not seek(cursor, self._limit[:LINK_SIZE_BYTES] if self._reverse else self._first, self._reverse):
            return iter(())
        items: Iterator[Row] = cursor.iterprev() if self._reverse else cursor.iternext()
        return items

    def close(self) -> None:
        """End the iteration and drop the references to the transaction."""
        self._txn = None
        self._items = iter(())
        self._child = None
        self.following = None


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


def is_empty(cursor: Any, node: bytes) -> bool:
    """Return True if intact keys prove that a node has no rows."""
    is_on_row = seek(cursor, node, False)
    while is_on_row:
        key, stored = _row_at(cursor)
        if not checksums.is_key_intact(key, stored):
            return False
        if key >= node:
            return not key.startswith(node)
        is_on_row = cursor.next()
    return True


def shard_of(root: int) -> Shard:
    """Return the shard that a root belongs to."""
    return root & ~(SIDE_FLAG | LOCAL_FLAG)


def local_root(shard: Shard) -> bytes:
    """Return the root of a shard's local rows."""
    return (shard | LOCAL_FLAG).to_bytes(2, "big")


def _has_local_keys(start: bytes, end: bytes | None) -> bool:
    return start < _LOCAL_END and (end is None or end > LOCAL_PREFIX)


def _split_at_local_keys(
    shard: Shard, root: bytes, start: bytes, end: bytes | None
) -> list[tuple[bytes, bytes, bytes | None]]:
    """Split a range that has local keys into parts with one root each. Return their roots and bounds."""
    parts: list[tuple[bytes, bytes, bytes | None]] = []
    if start < LOCAL_PREFIX:
        parts.append((root, start, LOCAL_PREFIX))
    parts.append(
        (local_root(shard), max(start, LOCAL_PREFIX), _LOCAL_END if end is None else min(end, _LOCAL_END))
    )
    if end is None or end > _LOCAL_END:
        parts.append((root, _LOCAL_END, end))
    return parts


def _limit(root: bytes, end: bytes | None) -> bytes:
    return end_of(root) if end is None else root + end


def _row_at(cursor: Any) -> Row:
    row: Row = cursor.item()
    return row
