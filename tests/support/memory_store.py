"""An in-memory `Store` for the simulator and for tests.

This is a verified fake: it passes the same tests as `LmdbStore`.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain, islice

from kvnode.errors import CorruptRow
from kvnode.storage.disk import DiskFailed, OutOfSpace
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.store import Change, StoreUsage
from kvnode.storage.store_copy import Pace
from kvnode.types import LOCAL_PREFIX, Extent, Shard, Span, Tree
from tests.support.page_model import PageModel


class _CorruptValue(bytes):
    """A value that fails its checksum."""


class _Rows:
    """The rows of one shard. The sorted `keys` are built lazily and never modified, so scans stay valid."""

    __slots__ = ("keys", "values")

    def __init__(self, values: dict[bytes, bytes]) -> None:
        self.values = values
        self.keys: list[bytes] | None = None

    def ordered(self) -> list[bytes]:
        if self.keys is None:
            self.keys = sorted(self.values)
        return self.keys


class MemoryStore:
    """A `Store` in dictionaries. Commits are atomic and survive `crash`.

    `rng` decides whether a commit that raised `DiskFailed` turns out to be durable after the crash.
    """

    def __init__(self, rng: random.Random | None = None, size_bytes_max: int = 2**40) -> None:
        self.size_bytes_max = size_bytes_max
        self.free_bytes: Callable[[], int] = lambda: 2**40
        """Returns the free space of the simulated disk that the store shares with the WAL."""
        self.pages: PageModel | None = None
        """The model of the file. It costs time, so a store on an unlimited disk has none."""
        self.commits = 0
        self.refused_commits = 0
        """The transactions that did not fit."""
        self.corrupt_shards: dict[Shard, str] = {}
        self._shards_with_lost_rows: set[Shard] = set()
        self._rng = rng or random.Random(0)
        self._shards: dict[Shard, _Rows] = {}
        """The active rows of each shard, and its inactive rows under the complement of its number."""
        self._inactive_bytes: dict[Shard, int] = {}
        self._size_bytes = 0
        self._fails_next_commit = False
        self._failed: str | None = None
        self._unknown: dict[Shard, _Rows] | None = None
        self.uncached_reads: list[bytes] = []
        """The keys that were read while they were not in the page cache."""
        self._pages: list[tuple[Shard, bytes]] = []
        self._uncached: dict[tuple[Shard, bytes], int] = {}
        """The place in `_pages` of each row that is not cached. Each row counts as a page of its own."""

    def evict(self) -> None:
        """Remove all rows from the page cache."""
        self._pages = [(shard, key) for shard, rows in self._shards.items() for key in rows.values]
        self._uncached = {row: page for page, row in enumerate(self._pages)}

    def uncached_share(self) -> float:
        return 1.0 if self._uncached else 0.0

    def pages_to_warm(self) -> list[Extent]:
        return []

    def missing_pages(self, shard: Shard, rows: bytes | Span, work_max: int) -> tuple[list[Extent], int]:
        span = rows if isinstance(rows, Span) else Span(rows, rows + b"\0", 1, work_max)
        stored = self._shards.get(shard) or _Rows({})
        found = _scan(stored.values, stored.ordered(), span.start, span.end, span.reverse)
        keys = [key for key, _ in islice(found, min(span.rows_max + 1, span.work_max, work_max))]
        return [(self._uncached[shard, key], 1) for key in keys if (shard, key) in self._uncached], len(keys)

    def newest_tree(self) -> Tree:
        return 0, 0, 0

    def load(self, pages: list[Extent]) -> None:
        for page, _ in pages:
            for row in self._pages[page : page + 1]:
                self._uncached.pop(row, None)

    def get(self, shard: Shard, key: bytes) -> bytes | None:
        rows = self._shards.get(shard)
        return self._checked(shard, key, rows.values[key])[1] if rows and key in rows.values else None

    def scan(
        self, shard: Shard, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        rows = self._shards.get(shard)
        found = _scan(rows.values, rows.ordered(), start, end, reverse) if rows else ()
        return (self._checked(shard, key, value) for key, value in found)

    def view(self, shard: Shard) -> Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]]:
        rows = self._shards.get(shard) or _Rows({})
        return lambda start, end: (
            self._checked(shard, key, value) for key, value in _scan(rows.values, rows.ordered(), start, end)
        )

    def count(self, shard: Shard, start: bytes, end: bytes | None, rows_max: int) -> tuple[int, bytes | None]:
        rows = self._shards.get(shard)
        keys = [key for key, _ in _scan(rows.values, rows.ordered(), start, end)] if rows else []
        return (rows_max, keys[rows_max]) if len(keys) > rows_max else (len(keys), None)

    def commit(self, rows: Mapping[Shard, Iterable[tuple[bytes, bytes | None]]]) -> None:
        changed: dict[Shard, _Rows] = {}
        written_bytes = 0
        for shard, changes in rows.items():
            old = self._shards.get(shard)
            values = dict(old.values) if old else {}
            for key, value in changes:
                if value is None:
                    values.pop(key, None)
                else:
                    values[key] = value
                    written_bytes += len(key) + len(value)
            changed[shard] = _Rows(values)
        if self.pages is not None:
            written_bytes = sum(
                self.pages.written_bytes(self._values(s), new.values) for s, new in changed.items()
            )
        self._install(changed, written_bytes)

    def stage(self, shard: Shard, rows: Iterable[tuple[bytes, bytes]]) -> None:
        staged = dict(rows)
        self._install_side(shard, {~shard: _Rows(self._values(~shard) | staged)}, _size_of(staged))

    def switch(
        self, shard: Shard, keeps_local: bool, local_copy: Callable[[], Iterable[tuple[bytes, bytes]]] = tuple
    ) -> None:
        old = {key: value for key, value in self._values(shard).items() if not key.startswith(LOCAL_PREFIX)}
        kept = {
            key: value
            for key, value in self._values(shard).items()
            if keeps_local
            and key not in old
            and not (type(value) is _CorruptValue and shard in self.corrupt_shards)
        }
        if keeps_local and shard in self.corrupt_shards:
            kept = dict(local_copy()) | kept
        active_bytes = self._size_bytes - self.usage().inactive_bytes
        self._install_side(shard, {shard: _Rows(kept | self._values(~shard)), ~shard: _Rows(old)})
        self._inactive_bytes[shard] = min(self._inactive_bytes[shard], active_bytes)
        self.corrupt_shards.pop(shard, None)
        self._shards_with_lost_rows.discard(shard)

    def restage(self, rows: Mapping[Shard, Iterable[Change]]) -> Counter[tuple[Shard, bytes]]:
        changed = {shard: _changed(self._values(~shard), changes) for shard, changes in rows.items()}
        added = Counter[tuple[Shard, bytes]]()
        written_bytes = 0
        for shard, values in changed.items():
            old = self._values(~shard)
            added.update((shard, key[:1]) for key in values.keys() - old.keys())
            added.subtract((shard, key[:1]) for key in old.keys() - values.keys())
            written_bytes += _size_of({key: value for key, value in values.items() if old.get(key) != value})
        self._install({~shard: _Rows(values) for shard, values in changed.items()}, written_bytes)
        self._inactive_bytes.update({shard: _size_of(self._values(~shard)) for shard in rows})
        return added

    def switch_all(self, rows: Mapping[Shard, Iterable[Change]], node_rows: Iterable[Change]) -> None:
        changed = {NODE_ROWS: _Rows(_changed(self._values(NODE_ROWS), node_rows))}
        for shard, changes in rows.items():
            old = self._values(shard)
            local = {key: value for key, value in old.items() if key.startswith(LOCAL_PREFIX)}
            changed[shard] = _Rows(_changed(self._values(~shard), changes) | local)
            changed[~shard] = _Rows({key: value for key, value in old.items() if key not in local})
        self._install(changed, 0)
        for shard in rows:
            self._inactive_bytes[shard] = _size_of(self._values(~shard))
            self.corrupt_shards.pop(shard, None)

    def sweep(self, shard: Shard, size_bytes: int, pace: Pace) -> bool:
        left = dict(self._values(~shard))
        if left:
            for key in sorted(left):
                size_bytes -= len(key) + len(left.pop(key))
                if size_bytes <= 0:
                    break
            self._install_side(shard, {~shard: _Rows(left)})
        if not left:
            self._inactive_bytes.pop(shard, None)
        return not left

    @property
    def shards_with_inactive_rows(self) -> list[Shard]:
        return sorted(~side for side, rows in self._shards.items() if side < 0 and rows.values)

    def _values(self, side: int) -> dict[bytes, bytes]:
        return self._shards[side].values if side in self._shards else {}

    def _install_side(self, shard: Shard, changed: dict[Shard, _Rows], written_bytes: int = 0) -> None:
        before = self._size_bytes
        self._install(changed, written_bytes)
        self._inactive_bytes[shard] = max(0, self._inactive_bytes.get(shard, 0) + self._size_bytes - before)

    def scrub(self, after: bytes, size_bytes: int) -> tuple[bytes, int]:
        for shard in (side for side in self._shards if side >= 0):
            with suppress(CorruptRow):
                list(self._verified_rows(shard))
        return b"", self._size_bytes

    def intact_local_rows(self, shard: Shard) -> dict[bytes, bytes]:
        """Return the local rows that are not corrupt, without reporting the others."""
        return {
            key: value
            for key, value in self._values(shard).items()
            if key.startswith(LOCAL_PREFIX) and type(value) is not _CorruptValue
        }

    def corrupt(self, shard: Shard, key: bytes) -> None:
        """Corrupt a row, so that it fails its checksum until it is written again."""
        self._shards[shard].values[key] = _CorruptValue(self._shards[shard].values[key])

    def lose(self, shard: Shard, key: bytes) -> None:
        """Remove a row, so that the shard does not match its digest until it is replaced."""
        self.commit({shard: [(key, None)]})
        self._shards_with_lost_rows.add(shard)

    def _verified_rows(self, shard: Shard) -> Iterator[tuple[bytes, bytes]]:
        digests = [_CorruptValue()] if shard in self._shards_with_lost_rows else []
        return chain(self.scan(shard, b"", None), (self._checked(shard, b"digest", row) for row in digests))

    def _checked(self, shard: Shard, key: bytes, value: bytes) -> tuple[bytes, bytes]:
        if self._uncached and self._uncached.pop((shard, key), None) is not None:
            self.uncached_reads.append(key)
        if type(value) is _CorruptValue:
            self.corrupt_shards[shard] = f"row {key!r} fails its checksum"
            raise CorruptRow(f"shard {shard}: a stored row is corrupt on this node", shard=shard)
        return key, value

    @contextmanager
    def snapshot(self, shard: Shard) -> Iterator[Iterable[tuple[bytes, bytes]]]:
        yield self._verified_rows(shard)

    @property
    def size_bytes(self) -> int:
        return max(self._size_bytes, self.pages.file_bytes if self.pages else 0)

    def usage(self) -> StoreUsage:
        inactive_bytes = min(self._size_bytes, sum(self._inactive_bytes.values()))
        page_bytes = self.pages.page_bytes if self.pages else 0
        return StoreUsage(self.size_bytes, self._size_bytes, page_bytes, inactive_bytes=inactive_bytes)

    @property
    def may_be_sparse(self) -> bool:
        return False

    def repack(self, after: bytes, size_bytes: int, pace: Pace) -> bytes:
        return b""

    def begin_compaction(self) -> None:
        pass

    def compact(self, size_bytes: int, pace: Pace) -> int | None:
        if self.pages is not None:
            self.pages = PageModel(self.pages.page_bytes, self._size_bytes)
        return None

    def discard_compaction(self) -> None:
        pass

    def close(self) -> None:
        pass

    def fail_next_commit(self) -> None:
        """Make the next transaction, and every later one until `crash`, raise `DiskFailed`."""
        self._fails_next_commit = True

    def crash(self) -> None:
        """Simulate a restart. A transaction that failed may turn out to have been committed."""
        if self._unknown is not None and self._rng.random() < 0.5:
            self._shards.update(self._unknown)
            self._size_bytes = sum(_size_of(rows.values) for rows in self._shards.values())
        self._unknown = self._failed = None
        self._inactive_bytes = {}
        self._fails_next_commit = False

    def _install(self, changed: dict[Shard, _Rows], written_bytes: int = 0) -> None:
        """Replace each changed shard's rows as a whole, so that open iterators are not affected.

        `written_bytes` must fit next to all old rows, because LMDB cannot reuse the pages that the same
        transaction frees.
        """
        if self._failed is not None:
            raise DiskFailed(self._failed)
        size_bytes = sum(_size_of(rows.values) for rows in {**self._shards, **changed}.values())
        peak_bytes = max(size_bytes, self._size_bytes + written_bytes)
        freed_bytes = peak_bytes - size_bytes
        if self.pages is not None:
            peak_bytes += self.pages.held_bytes
            self.pages.held_bytes = 0  # `LmdbStore` follows a failed transaction with an empty one.
        if peak_bytes > self.size_bytes_max:
            self.refused_commits += 1
            raise OutOfSpace(
                f"{peak_bytes} bytes would exceed the store's {self.size_bytes_max} bytes; "
                "nothing was changed"
            )
        if peak_bytes - self.size_bytes > self.free_bytes():
            self.refused_commits += 1
            raise OutOfSpace(f"no space for {peak_bytes - self.size_bytes} more bytes; nothing was changed")
        if self._fails_next_commit:
            self._unknown = changed
            self._failed = "cannot commit to the store: injected"
            raise DiskFailed(self._failed)
        self._shards.update(changed)
        self._size_bytes = size_bytes
        if self.pages is not None:
            self.pages.file_bytes = max(self.pages.file_bytes, peak_bytes)
            self.pages.held_bytes = freed_bytes
        self.commits += 1


def _size_of(values: Mapping[bytes, bytes]) -> int:
    return sum(map(len, values)) + sum(map(len, values.values()))


def _scan(
    values: Mapping[bytes, bytes], keys: list[bytes], start: bytes, end: bytes | None, reverse: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    found = range(bisect_left(keys, start), len(keys) if end is None else bisect_left(keys, end))
    for index in reversed(found) if reverse else found:
        yield keys[index], values[keys[index]]


def _changed(values: dict[bytes, bytes], changes: Iterable[Change]) -> dict[bytes, bytes]:
    return {key: value for key, value in {**values, **dict(changes)}.items() if value is not None}
