"""The on-disk store: the ordered rows of all shards in LMDB, updated by atomic, synced transactions.

Each LMDB key is two bytes that name a shard and one of its sides (see `sides`), followed by the row's key. A
key that is too long for that takes several LMDB rows (see `long_keys`), and so does a value that is larger
than a page (see `fragments`). Apart from the prefix of local rows, the store does not interpret keys or
values.

Invariants:
- A commit is atomic, even across a power failure, and is durable when `commit` returns (see `write_back`).
- A corrupt row is never returned and never hides another row (see `checksums`).
- A missing, extra or stale row is found by the next whole scrub, and fails a snapshot (see `digests`).
- Readers never wait for a commit. They see the last completed one, or the one that is being synced.
- No read transaction outlives the next commit, unless a scan or snapshot still uses it. LMDB cannot reuse
  pages that an old reader may need.

All writes, `scrub` and compaction run on the flush thread. `get`, `scan`, `count` and the tests of the page
cache run on the event loop's thread, and `snapshot` and `load` on any thread. `store_reader` implements the
reads.
"""

from __future__ import annotations

import errno
import os
import sys
from collections import Counter
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import lmdb

from kvcommon import portable
from kvnode.errors import RESTORE_ADVICE, Corrupt
from kvnode.storage import checksums, fragments, sides
from kvnode.storage.digests import Changes, ScrubPass, Sums, digest_key, has_digest
from kvnode.storage.disk import DiskFailed, OutOfSpace
from kvnode.storage.io_budget import IoBudget
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.long_keys import LINK_SIZE_BYTES, LOCAL_FLAG, end_of, path_of
from kvnode.storage.page_cache import PageCache
from kvnode.storage.read_ahead import ReadAhead
from kvnode.storage.store_copy import CopyFailed, Pace, StoreCopy, remove_copies, used_bytes
from kvnode.storage.store_reader import StoreReader, is_empty, local_root, seek, shard_of
from kvnode.storage.write_back import DATA_NAME, NO_SPACE, Start, WriteBack, undo_interrupted_commit
from kvnode.types import LOCAL_PREFIX, META_KEY, Extent, Shard, Span, Tree

LMDB_MAJOR_VERSION = 0
"""Selects LMDB 0.9, whose format `write_back` and `page_cache` rely on. The package also has LMDB 1.0."""
CHUNK_ROWS = 64
"""The number of rows written per batch, which takes up to half a millisecond."""
YIELD_S = 0.0002
"""The shortest sleep that hands the GIL to the event loop's thread.

A thread that releases the GIL without sleeping usually reacquires it before the other thread wakes up.
"""
READERS_MAX = 64
FULL_SIZE_BYTES = 1024 * 1024
"""A disk with less free space counts as full, because a short write has used up what was left."""
IO_ERRORS_MAX = 8
"""The number of times in a row that a job may fail with EIO although the disk has space afterwards."""
REPACK_AFTER_SHARE = 1 / 32
"""The share of rows that must be deleted before a repack is worth a pass over the whole store."""
COLD_FILE_BYTES_MIN = 32 * 1024 * 1024
"""A smaller file counts as cached, because read-ahead loads all of it in a few hundred reads."""
READ_AHEAD_BYTES = 128 * 1024

_SCRATCH_KEY = b"\xff\xfescratch"
"""A key outside all shards. Writing it forces a commit that changes no shard."""
Row = tuple[bytes, bytes]
Change = tuple[bytes, bytes | None]
"""A key with its new value, or with None for its deletion."""
_Job = tuple[str, Shard | None]
"""The kind of a transaction and a shard that it writes. A retry has the same job."""


class StoreUsage(NamedTuple):
    """One measurement of a store, in bytes."""

    file_bytes: int
    used_bytes: int
    page_bytes: int = 0
    """The LMDB page size. Changing one row may copy a whole page."""
    has_old_reader: bool = False
    """True if a backup or a snapshot prevents freed pages from being reused."""
    inactive_bytes: int = 0
    """The estimated part of `used_bytes` that inactive rows take, and that their deletion will free."""
    overflow_bytes: int = 0
    """The part of `used_bytes` that values take which are too large for a leaf page."""


class _NoGain(Exception):
    """Aborts a repack transaction that would not save any pages."""


class Store(Protocol):
    """Ordered rows, grouped by shard. Keys have 1 to 8,192 bytes. Any read may raise `CorruptRow`.

    A shard may also have *inactive* rows, which are durable but which no read sees. To replace a shard's
    rows, `sweep` until it has no inactive rows, `stage` the new ones, `switch`, and `sweep` the old ones.
    Other transactions may run between these steps, and a crash leaves the old rows or the new ones active.
    Rows whose keys start with `LOCAL_PREFIX` are always active, and must not be staged.
    """

    corrupt_shards: dict[Shard, str]
    """The shards in which a corrupt row was found since they were last replaced, with a description."""

    def scrub(self, after: bytes, size_bytes: int) -> tuple[bytes, int]:
        """Verify about `size_bytes` of rows after the position `after`, and record the corrupt shards.

        Return the next position and the bytes checked. The position is empty at the start and end of a pass.
        Missing, extra and stale rows are found at the end of a pass. Only one pass can be in progress.
        """

    def get(self, shard: Shard, key: bytes) -> bytes | None:
        """Return the value, or None."""

    def scan(self, shard: Shard, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[Row]:
        """Iterate over a point-in-time view of [start, end) in byte order, or in reverse.

        An `end` of None means the end of the shard.
        """

    def view(self, shard: Shard) -> Callable[[bytes, bytes], Iterator[Row]]:
        """Return a function that scans [start, end) of the shard as it is now, any number of times."""

    def count(self, shard: Shard, start: bytes, end: bytes | None, rows_max: int) -> tuple[int, bytes | None]:
        """Count up to `rows_max` rows of [start, end). Return the count and the next key, if there is one.

        The count may stop before `rows_max`, though not before the first row, because long keys take more
        work. A corrupt row is either counted as if it were intact, or raises `CorruptRow`.
        """

    def uncached_share(self) -> float:
        """Estimate the share of the file that is not in the page cache, from a small sample."""

    def pages_to_warm(self) -> list[Extent]:
        """Return one uncached page of the last sample, or none if the file does not fit into the memory."""

    def missing_pages(self, shard: Shard, rows: bytes | Span, work_max: int) -> tuple[list[Extent], int]:
        """Return the uncached pages that reading a key or a span needs, and the work of that read.

        This never waits for the disk, so it may find more pages once these are loaded. It stops at
        `work_max`.
        """

    def newest_tree(self) -> Tree:
        """Return the `Span.tree` for a snapshot or a scan that has just begun."""

    def commit(self, rows: Mapping[Shard, Iterable[tuple[bytes, bytes | None]]]) -> None:
        """Write rows in one atomic, synced transaction. A value of None deletes the key.

        Raises:
            OutOfSpace: Nothing was changed.
            DiskFailed: The transaction may or may not be durable, and all later writes will fail.
        """

    def stage(self, shard: Shard, rows: Iterable[Row]) -> None:
        """Add inactive rows to a shard in one atomic, synced transaction. Raises the errors of `commit`.

        A key must not be staged twice.
        """

    def switch(
        self, shard: Shard, keeps_local: bool, local_copy: Callable[[], Iterable[Row]] = tuple
    ) -> None:
        """Exchange a shard's active and inactive rows in one atomic, synced transaction.

        Local rows are deleted unless `keeps_local` is set. If the shard is known to be corrupt, the same
        transaction deletes its corrupt local rows and restores missing or stale ones from `local_copy()`,
        because they may exist on no other disk (invariant 11). Raises the same errors as `commit`.
        """

    def restage(self, rows: Mapping[Shard, Iterable[Change]]) -> Counter[tuple[Shard, bytes]]:
        """Write or delete inactive rows of several shards in one atomic, synced transaction.

        Return the net number of added rows, by shard and by the first byte of their keys. Raises the errors
        of `commit`.
        """

    def switch_all(self, rows: Mapping[Shard, Iterable[Change]], node_rows: Iterable[Change]) -> None:
        """Work like `restage`, and exchange the sides of all those shards in the same transaction.

        The transaction also commits `node_rows` under `NODE_ROWS`. Local rows are kept.
        """

    def sweep(self, shard: Shard, size_bytes: int, pace: Pace) -> bool:
        """Delete about `size_bytes` of a shard's inactive rows. Return True if none are left.

        The first step deletes the row `META_KEY`, so that a salvage does not take the rest for a whole shard.
        Raises the same errors as `commit`.
        """

    @property
    def shards_with_inactive_rows(self) -> list[Shard]:
        """The shards that are known to have inactive rows. Only `sweep` proves that a shard has none."""

    def snapshot(self, shard: Shard) -> AbstractContextManager[Iterable[Row]]:
        """Return a context manager with the shard's rows in order, as of the moment it is entered.

        If a replicated row is missing, extra or stale, the iteration raises `CorruptRow` after the last row.
        """

    @property
    def size_bytes(self) -> int:
        """The disk space of the file, including its free pages."""

    def usage(self) -> StoreUsage:
        """Measure the store."""

    @property
    def may_be_sparse(self) -> bool:
        """True if enough rows may have been deleted since the last repack to justify another one."""

    def repack(self, after: bytes, size_bytes: int, pace: Pace) -> bytes:
        """Rewrite about `size_bytes` of rows after the position `after`, if that saves pages.

        The contents of the rows do not change. Return the next position, which is empty at the start and end
        of a pass. Raises the same errors as `commit`.
        """

    def begin_compaction(self) -> None:
        """Start building a compacted copy of the file. Raises `CopyFailed`."""

    def compact(self, size_bytes: int, pace: Pace) -> int | None:
        """Copy about `size_bytes` more. Return the size of the copy, or None once it has replaced the file.

        Raises:
            CopyFailed: The copy cannot be completed. The store is unchanged.
            DiskFailed: Replacing the file failed.
        """

    def discard_compaction(self) -> None:
        """Remove an unfinished copy, if there is one."""

    def close(self) -> None:
        """Close the files. All commits are already durable."""


class LmdbStore:
    """A `Store` on LMDB (Chu 2012), a memory-mapped copy-on-write B+tree with lock-free readers."""

    def __init__(
        self,
        directory: str | Path,
        map_size_bytes: int,
        budget: IoBudget | None = None,
        *,
        is_read_only: bool = False,
        may_lack_sides: bool = False,
    ) -> None:
        """Open the store, creating it if necessary, and undo a commit that a crash has interrupted.

        With `is_read_only`, nothing is created and no lock is taken, so the node must not be running.
        With `may_lack_sides` too, the store opens even if its active sides are unknown (see `assume_sides`).
        """
        if not is_read_only:
            os.makedirs(directory, exist_ok=True)
            remove_copies(os.fspath(directory))
        self._directory = os.fspath(directory)
        self._failed: str | None = None
        self._io_errors: Counter[_Job] = Counter()
        self._copy: StoreCopy | None = None
        self._scrub_pass = ScrubPass()
        self._changes = Changes(b"")
        """The changes of the current transaction."""
        self._prefixes: set[bytes] = set()
        """The first two bytes of all LMDB keys, even of those that have become zeros, and possibly more.

        A root whose rows were all zeros at the opening is missing, but a node then fails to load that shard.
        """
        self._used_bytes_before: int | None = None
        """Set while a commit is being synced. Until it returns, its rows still count in a memtable."""
        # `ReadAhead` enables read-ahead while the file is small. The map is not writable, so that a full disk
        # causes an error and not a SIGBUS.
        self._open = partial(
            lmdb.open,
            lib_version=LMDB_MAJOR_VERSION,
            map_size=map_size_bytes,
            readahead=False,
            writemap=False,
            sync=False,
            max_readers=READERS_MAX,
            max_spare_txns=4,
        )
        try:
            undo_interrupted_commit(self._directory, may_be_in_use=is_read_only)
        except OSError as error:
            raise DiskFailed(
                f"cannot undo the interrupted commit to the store in {self._directory}: {error}. "
                "Check the disk, and that the directory is writable"
            ) from error
        try:
            env = self._open(
                self._directory, readonly=is_read_only, create=not is_read_only, lock=not is_read_only
            )
        except (lmdb.CorruptedError, lmdb.InvalidError, lmdb.VersionMismatchError) as error:
            raise Corrupt(
                f"the store in {self._directory} is corrupt, or is not a file of LMDB 0.9: {error}. "
                "The other replicas continue without this node. Check the disk; " + RESTORE_ADVICE,
                file=self._directory,
            ) from error
        except lmdb.DiskError as error:
            raise OutOfSpace(f"no space to create the store in {self._directory}") from error
        except lmdb.MemoryError as error:
            raise OSError(
                f"cannot map {map_size_bytes} bytes for the store in {self._directory}: raise the process's "
                "address space limit (LimitAS=, `ulimit -v`), or lower storage.store_size_bytes_max"
            ) from error
        except lmdb.Error as error:
            raise DiskFailed(
                f"cannot open the store in {self._directory}: {error}. Check the disk (kernel log, SMART)"
            ) from error
        self._reader = StoreReader(env, self._directory)
        self._read_ahead = ReadAhead(os.path.join(self._directory, DATA_NAME))
        self._page_cache = PageCache(env, os.path.join(self._directory, DATA_NAME))
        self.corrupt_shards = self._reader.corrupt_shards
        # Methods that delegate to the compiled reader would add an interpreted call to every read.
        self.get = self._reader.get
        self.scan = self._reader.scan
        self.view = self._reader.view
        self.count = self._reader.count
        self._page_bytes: int = self._env.stat()["psize"]
        self.are_sides_known = False
        try:
            self._read_sides()
        except Corrupt, DiskFailed:
            if not (is_read_only and may_lack_sides):
                self.close()
                raise
        # Deletes before the restart are unknown, so assume the worst.
        self._deleted_rows: int = self._env.stat()["entries"]
        if not is_read_only:
            try:
                self._write_back = WriteBack(self._directory, self._page_bytes, budget or IoBudget())
            except OSError as error:
                env.close()
                if error.errno in NO_SPACE:
                    raise OutOfSpace(f"no space to open the store in {self._directory}") from error
                raise
            portable.sync_directory(self._directory)
            self._clear_inactive_edges()

    def _read_sides(self) -> None:
        try:
            self._sides_version, self._flagged = sides.read_record(self._env, self._directory)
            self._reader.set_flagged(self._flagged)
            self.are_sides_known = True
            with self._env.begin() as txn, txn.cursor() as cursor:
                roots = list(sides.roots_in_use(cursor))
                prefixes = [prefix for root in roots for prefix in sides.prefixes_of(root.to_bytes(2))]
                self._prefixes = {prefix for prefix in prefixes if not is_empty(cursor, prefix)}
        except lmdb.Error as error:
            raise self._reader.read_error(error) from error
        for root in roots:
            if not root & LOCAL_FLAG and root.to_bytes(2) != self._reader.root(shard_of(root)):
                self._reader.inactive_bytes[shard_of(root)] = 0

    def _clear_inactive_edges(self) -> None:
        """Keep a corrupt inactive row from failing the reads of the start, which precede the first sweep."""
        if shards := self.shards_with_inactive_rows:
            with suppress(OutOfSpace), self._transaction(("open", None)) as (_, cursor):
                for shard in shards:
                    sides.clear_edges(cursor, sides.other_side(self._reader.root(shard)), self._page_bytes)

    def assume_sides(self, flagged: list[Shard]) -> None:
        """Read these shards from their second side, and the others from the first. Only for a salvage."""
        self._reader.set_flagged(flagged)

    @property
    def _env(self) -> Any:
        return self._reader.env

    def skip_corrupt_rows(self) -> dict[Shard, dict[bytes, None]]:
        """Make reads treat corrupt rows as absent. Return the dict that collects their keys by shard."""
        self._reader.skipped = {}
        return self._reader.skipped

    def uncached_share(self) -> float:
        return self._page_cache.sample(COLD_FILE_BYTES_MIN)

    def pages_to_warm(self) -> list[Extent]:
        return self._page_cache.sampled_missing[:1] if self._read_ahead.is_on else []

    def missing_pages(self, shard: Shard, rows: bytes | Span, work_max: int) -> tuple[list[Extent], int]:
        return self._reader.missing_pages(self._page_cache, shard, rows, work_max)

    def newest_tree(self) -> Tree:
        return self._page_cache.newest_tree()

    def request(self, pages: list[Extent]) -> bool:
        """Implement `Pages.request`. The kernel may cut a large background read short."""
        if any(size_bytes > READ_AHEAD_BYTES for _, size_bytes in pages):
            return False
        try:
            for offset, size_bytes in pages:
                self._page_cache.request(offset, size_bytes)
                if self._read_ahead.is_on:
                    self._page_cache.request(offset - offset % READ_AHEAD_BYTES, READ_AHEAD_BYTES)
        except OSError:
            return False
        return True

    def has(self, pages: list[Extent]) -> bool:
        """Implement `Pages.has`."""
        cache = self._page_cache
        return all(cache.has(offset // self._page_bytes, size_bytes) for offset, size_bytes in pages)

    def load(self, pages: list[Extent]) -> None:
        """Implement `Pages.load`."""
        with suppress(OSError):
            for offset, size_bytes in pages:
                self._page_cache.load(offset, size_bytes)

    def commit(self, rows: Mapping[Shard, Iterable[tuple[bytes, bytes | None]]]) -> None:
        with self._transaction(*(("commit", shard) for shard in rows)) as (txn, cursor):
            deleted_rows = sum(self._commit_rows(txn, cursor, shard, rows[shard]) for shard in rows)
        self._deleted_rows += deleted_rows

    def _commit_rows(
        self, txn: lmdb.Transaction, cursor: Any, shard: Shard, changes: Iterable[Change]
    ) -> int:
        """Change a shard's active rows. Return the number of LMDB rows that were deleted."""
        deleted_rows = 0
        side = self._reader.root(shard)
        local = local_root(shard)
        unchecked = {side, local}
        for key, value in changes:
            is_local = key[:1] == LOCAL_PREFIX
            root = local if is_local else side
            if root in unchecked:
                unchecked.remove(root)
                self._restore_order(cursor, root, is_local)
                self._take_digest(cursor, root)
            if len(root) + len(key) >= LINK_SIZE_BYTES:
                deleted_rows += self._change_long(txn, cursor, root, key, value)
            else:
                deleted_rows += self._change(cursor, root + key, value)
        for root in sorted({side, local} - unchecked):
            self._put_digest(cursor, root)
        return deleted_rows

    def _take_digest(self, cursor: Any, root: bytes) -> None:
        """Move a digest into `_changes`. In front of its row, ascending keys would fill only half pages."""
        if has_digest(root):
            self._change(cursor, digest_key(root), None)

    def _put_digest(self, cursor: Any, root: bytes) -> None:
        if has_digest(root):
            self._change(cursor, digest_key(root), self._changes.all.digest(root))

    def _restore_order(self, cursor: Any, root: bytes, is_local: bool) -> None:
        """Keep corrupt keys from misdirecting the writes to a root in a way that a repair would not undo.

        A repair replaces a whole side, so only its edges matter. It keeps the local rows, so all of them do.
        """
        for prefix in sides.prefixes_of(root):
            if prefix != root and prefix not in self._prefixes:
                continue
            if keys := sides.keys_out_of_order(cursor, prefix, self._page_bytes, checks_inside=is_local):
                self.discard_compaction()
                self._replace_zeroed_rows(cursor, keys)
                for key in keys:
                    sides.reorder_corrupt_keys(cursor, key, self._page_bytes)

    def _replace_zeroed_rows(self, cursor: Any, bounds: Iterable[bytes]) -> None:
        # The rows outside all shards need no marker. They are events, or a switch rewrites them.
        prefixes = {prefix for prefix in self._prefixes if prefix < _SCRATCH_KEY[:2]}
        for key in sides.replace_zeroed_rows(cursor, bounds, self._page_bytes, prefixes):
            self._reader.record_corruption(key, sides.MARKER)

    def _change(self, cursor: Any, key: bytes, value: bytes | None) -> int:
        """Write or delete a value with its fragments. Return the number of LMDB rows that were deleted."""
        new: list[Row] = []
        if value is not None and len(value) >= fragments.SIZE_BYTES:
            (_, value), *new = fragments.split(key, value)
        old = self._replace(cursor, key, value)
        deleted_rows = int(old is not None and value is None)
        if old is not None and fragments.is_head(key, len(old)):
            deleted_rows += self._delete_fragments(cursor, key, {row[0] for row in new})
        for row in new:
            self._replace(cursor, *row)
        return deleted_rows

    def _delete_fragments(self, cursor: Any, head: bytes, kept: Container[bytes]) -> int:
        """Delete a head's fragments and return their number. The size in the head may be corrupt."""
        keys = [key for key, _ in _intact_rows(cursor, fragments.node_of(head), checksums.is_key_intact)]
        return sum(self._replace(cursor, key, None) is not None for key in keys if key not in kept)

    def _replace(self, cursor: Any, key: bytes, value: bytes | None) -> bytes | None:
        """Write or delete an LMDB row, and return what it stored before.

        The old row is verified, because it may be another one, whose corrupt key equals `key`.
        """
        if self._copy is not None:
            self._copy.on_change(key)
        old: bytes | None
        if value is None:
            old = cursor.pop(key)
        else:
            row = self._stored(key, value)
            self._changes.add(*row)
            if cursor.put(*row, overwrite=False):
                return None
            old = cursor.get(key)  # `Cursor.replace` would hold the GIL while it reads the disk.
            cursor.put(*row)
        if old is None:
            return None
        self._changes.add(key, old, -1)
        if not checksums.is_key_intact(key, old):
            self._reader.record_corruption(sides.mark_after(cursor, key), sides.MARKER)
        return old  # type: ignore[no-any-return]  # mypy narrows it to the cursor's Any.

    def _change_long(
        self, txn: lmdb.Transaction, cursor: Any, root: bytes, key: bytes, value: bytes | None
    ) -> int:
        """Write or delete a long key with its links. Return the number of LMDB rows that were deleted."""
        links, last = path_of(root, key)
        if self._copy is not None:
            for link, _ in links:
                self._copy.on_change(link)
        if value is not None:
            for link, _ in links:
                row = self._stored(link, b"")
                if txn.put(*row, overwrite=False):  # Overwriting a link would copy its page for nothing.
                    self._changes.add(*row)
            return self._change(cursor, last, value)
        deleted_rows = self._change(cursor, last, None)
        for link, child in reversed(links):
            if not is_empty(cursor, child):
                break
            deleted_rows += self._change(cursor, link, None)
        return deleted_rows

    def stage(self, shard: Shard, rows: Iterable[Row]) -> None:
        root = sides.other_side(self._reader.root(shard))
        with self._side_transaction("stage", shard, root) as (txn, cursor):
            if not self._sides_version:
                sides.write_record(cursor, 0, [], self._page_bytes)
            for prefix in sides.prefixes_of(root):
                sides.reorder_corrupt_keys(cursor, end_of(prefix), self._page_bytes)
            self._take_digest(cursor, root)
            with sides.page_break_after(txn, root, self._page_bytes):
                pending = self._stored_rows(root, rows)
                while chunk := dict(islice(pending, CHUNK_ROWS)):
                    for key, stored in chunk.items():
                        if len(key) < LINK_SIZE_BYTES or txn.get(key) is None:
                            self._changes.add(key, stored)
                    cursor.putmulti(chunk.items())
            self._put_digest(cursor, root)

    def switch(
        self, shard: Shard, keeps_local: bool, local_copy: Callable[[], Iterable[Row]] = tuple
    ) -> None:
        old = self._reader.root(shard)
        flagged = sorted({*self._flagged} ^ {shard})
        inactive_bytes = self._reader.inactive_bytes
        active_bytes = max(0, used_bytes(self._env) - sum(inactive_bytes.values()))
        with self._side_transaction("switch", shard, old, local_root(shard)) as (_, cursor):
            sides.clear_edges(cursor, old, self._page_bytes)
            if not keeps_local:
                sides.delete_rows(cursor, local_root(shard), sys.maxsize, self._page_bytes, iter)
            elif shard in self.corrupt_shards:
                self._repair_local_rows(cursor, local_root(shard), local_copy())
            sides.write_record(cursor, self._sides_version + 1, flagged, self._page_bytes)
        # The size of the old rows is unknown. They inherit that of the staged rows, as far as it is possible.
        inactive_bytes[shard] = min(inactive_bytes[shard], active_bytes)
        if not keeps_local:
            self._prefixes.difference_update(sides.prefixes_of(local_root(shard)))
        self._sides_version += 1
        self._flagged = flagged
        self._reader.set_flagged(flagged)
        self.corrupt_shards.pop(shard, None)

    def restage(self, rows: Mapping[Shard, Iterable[Change]]) -> Counter[tuple[Shard, bytes]]:
        added = Counter[tuple[Shard, bytes]]()
        with self._sides_transaction("restage", list(rows)) as (txn, cursor):
            for shard, changes in rows.items():
                self._change_side(txn, cursor, shard, changes, added)
        return added

    def switch_all(self, rows: Mapping[Shard, Iterable[Change]], node_rows: Iterable[Change]) -> None:
        flagged = sorted({*self._flagged} ^ {*rows})
        inactive_bytes = self._reader.inactive_bytes
        staged_bytes = sum(inactive_bytes.get(shard, 0) for shard in rows)
        with self._sides_transaction("switch", list(rows)) as (txn, cursor):
            for shard, changes in rows.items():
                self._change_side(txn, cursor, shard, changes, Counter())
                self._scrub_pass.exclude(self._reader.root(shard))
                sides.clear_edges(cursor, self._reader.root(shard), self._page_bytes)
            self._commit_rows(txn, cursor, NODE_ROWS, node_rows)
            sides.write_record(cursor, self._sides_version + 1, flagged, self._page_bytes)
        # The size of the old rows is unknown. Together they inherit that of the staged rows.
        parents = [shard for shard in rows if self._reader.root(shard) in self._prefixes]
        for shard in rows:
            inactive_bytes[shard] = staged_bytes // len(parents) if shard in parents else 0
            self.corrupt_shards.pop(shard, None)
        self._sides_version += 1
        self._flagged = flagged
        self._reader.set_flagged(flagged)

    def _change_side(
        self,
        txn: lmdb.Transaction,
        cursor: Any,
        shard: Shard,
        changes: Iterable[Change],
        added: Counter[tuple[Shard, bytes]],
    ) -> None:
        root = sides.other_side(self._reader.root(shard))
        for prefix in sides.prefixes_of(root):
            sides.reorder_corrupt_keys(cursor, end_of(prefix), self._page_bytes)
        self._take_digest(cursor, root)
        with sides.page_break_after(txn, root, self._page_bytes):
            for key, value in changes:
                if len(root) + len(key) >= LINK_SIZE_BYTES:
                    existed = cursor.set_key(path_of(root, key)[1])
                    self._change_long(txn, cursor, root, key, value)
                else:
                    existed = cursor.set_key(root + key)
                    self._change(cursor, root + key, value)
                added[shard, key[:1]] += (value is not None) - existed
        self._put_digest(cursor, root)

    @contextmanager
    def _sides_transaction(
        self, kind: str, shards: list[Shard]
    ) -> Iterator[tuple[lmdb.Transaction, lmdb.Cursor]]:
        """Open a `_side_transaction` for the inactive sides of several shards. They share its growth."""
        roots = [sides.other_side(self._reader.root(shard)) for shard in shards]
        inactive_bytes = self._reader.inactive_bytes
        before = inactive_bytes.get(shards[0], 0)
        with self._side_transaction(kind, shards[0], *roots) as (txn, cursor):
            if not self._sides_version:
                sides.write_record(cursor, 0, [], self._page_bytes)
            yield txn, cursor
        share = (inactive_bytes[shards[0]] - before) // len(shards)
        inactive_bytes[shards[0]] = before
        for shard in shards:
            inactive_bytes[shard] = max(0, inactive_bytes.get(shard, 0) + share)

    def _repair_local_rows(self, cursor: Any, root: bytes, rows: Iterable[Row]) -> None:
        sides.delete_corrupt_rows(cursor, root)
        for key, stored in self._stored_rows(root, rows):
            if cursor.get(key) != stored:  # Rewriting intact rows would need free pages.
                cursor.put(key, stored)
        self._delete_incomplete_values(cursor, root)
        sums = Sums()
        for prefix in sides.prefixes_of(root):
            for key, stored in _intact_rows(cursor, prefix):
                if key != digest_key(root):
                    sums.add(key, stored)
        self._change(cursor, digest_key(root), sums.digest(root))

    def _delete_incomplete_values(self, cursor: Any, root: bytes) -> None:
        """Delete the heads that have lost a fragment, and the fragments that have lost their head."""
        rows = chain.from_iterable(_intact_rows(cursor, prefix) for prefix in sides.prefixes_of(root))
        heads = []
        doomed: dict[bytes, list[bytes]] = {}
        for key, stored in rows:
            if node := fragments.node_in(key):
                doomed.setdefault(node, []).append(key)
            elif fragments.is_head(key, len(stored)):
                heads.append(key)
        for head in heads:
            if fragments.join(cursor, head, cursor.get(head), None) is None:
                cursor.pop(head)
            else:
                del doomed[fragments.node_of(head)]
        for key in chain.from_iterable(doomed.values()):
            cursor.pop(key)

    def sweep(self, shard: Shard, size_bytes: int, pace: Pace) -> bool:
        root = sides.other_side(self._reader.root(shard))
        try:
            with self._env.begin() as txn, txn.cursor() as cursor:
                is_swept = all(is_empty(cursor, prefix) for prefix in sides.prefixes_of(root))
        except lmdb.Error as error:
            raise self._reader.read_error(error) from error
        if not is_swept:
            with self._side_transaction("sweep", shard, root) as (txn, cursor):
                is_swept = sides.delete_rows(cursor, root, size_bytes, self._page_bytes, pace)
                txn.delete(root + META_KEY)
        if is_swept:
            self._prefixes.difference_update(sides.prefixes_of(root))
            self._reader.inactive_bytes.pop(shard, None)
        return is_swept

    @property
    def shards_with_inactive_rows(self) -> list[Shard]:
        return sorted(self._reader.inactive_bytes)

    @contextmanager
    def _side_transaction(
        self, kind: str, shard: Shard, *roots: bytes
    ) -> Iterator[tuple[lmdb.Transaction, lmdb.Cursor]]:
        """Open a write transaction for `roots`, whose growth counts as inactive rows of the shard."""
        if self._copy is not None:
            self.discard_compaction()
        before = used_bytes(self._env)
        try:
            with self._transaction((kind, shard)) as (txn, cursor):
                for root in roots:
                    self._scrub_pass.exclude(root)
                    self._replace_zeroed_rows(cursor, sides.edges_of(root))
                yield txn, cursor
        except OutOfSpace:
            self._trim_file()
            raise
        inactive_bytes = self._reader.inactive_bytes
        inactive_bytes[shard] = max(0, inactive_bytes.get(shard, 0) + used_bytes(self._env) - before)

    def _stored_rows(self, root: bytes, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield the LMDB rows that hold `rows`. A link is repeated for every key behind it."""
        for key, value in rows:
            last = root + key
            if len(last) >= LINK_SIZE_BYTES:
                links, last = path_of(root, key)
                yield from (self._stored(link, b"") for link, _ in links)
            for row in fragments.split(last, value):
                yield self._stored(*row)

    def _uses_overflow_pages(self, stored: bytes) -> bool:
        return len(stored) > self._page_bytes // 2

    def _trim_file(self) -> None:
        """Truncate the pages that a failed transaction appended, because the WAL may need that space."""
        path = os.path.join(self._directory, DATA_NAME)
        committed_bytes = (self._env.info()["last_pgno"] + 1) * self._page_bytes
        with suppress(OSError):
            if os.stat(path).st_size > committed_bytes:
                os.truncate(path, committed_bytes)

    def scrub(self, after: bytes, size_bytes: int) -> tuple[bytes, int]:
        if not after:
            self._scrub_pass = ScrubPass()
        is_whole_pass = after == self._scrub_pass.position
        scrub_pass = self._scrub_pass if is_whole_pass else ScrubPass()
        checked = 0
        previous = b""
        try:
            with self._env.begin() as txn, txn.cursor() as cursor:
                if seek(cursor, after + b"\0", False):
                    for key, value in cursor.iternext():
                        checked += len(key) + len(value)
                        is_intact = checksums.is_intact(key, value)
                        if not is_intact or key <= previous:
                            self._reader.record_corruption(
                                key, value, after or min(self._prefixes, default=b"")
                            )
                        elif key > after:
                            after = key
                            scrub_pass.on_row(key, value)
                            if checked >= size_bytes and _can_resume_after(txn, (key, value)):
                                return after, checked
                        if is_intact:
                            previous = key
        except lmdb.Error as error:
            raise self._reader.read_error(error) from error
        if is_whole_pass:
            for root in scrub_pass.damaged_roots():
                self._reader.record_mismatch(root)
        self._scrub_pass = ScrubPass()
        return b"", checked

    def _stored(self, key: bytes, value: bytes) -> Row:
        self._prefixes.add(key[:2])
        return key, checksums.append_checksums(key, value)

    @contextmanager
    def snapshot(self, shard: Shard) -> Iterator[Iterable[Row]]:
        txn, root = self._reader.begin_snapshot(shard)
        sums = Sums()
        rows = self._reader.rows(txn, shard, root, b"", None, False, sums)
        comparison = self._compare_with_digest(txn, root, sums)
        try:
            yield chain(rows, comparison)
        finally:
            # The reader slot is freed only when the last reference to the transaction is gone, not on abort.
            # A traceback may keep the iterator alive, so close it to drop its reference.
            rows.close()
            comparison.close()
            txn.abort()

    def _compare_with_digest(self, txn: Any, root: bytes, sums: Sums) -> Generator[Row]:
        """Yield no rows, but raise `CorruptRow` if the rows in `sums` are not those that were written."""
        try:
            # A corrupt key of another shard could misdirect a plain lookup.
            for key, stored in _intact_rows(txn.cursor(), digest_key(root)):
                sums.add(key, stored)
        except lmdb.Error as error:
            raise self._reader.read_error(error) from error
        finally:
            del txn  # A traceback must not keep the reader slot.
        if sums.digest(root):
            self._reader.on_mismatch(root)
        yield from ()

    @property
    def size_bytes(self) -> int:
        return os.stat(os.path.join(self._directory, DATA_NAME)).st_blocks * 512

    def usage(self) -> StoreUsage:
        env = self._env
        reused_from = env.info()["last_txnid"] - 1
        readers = (line.split()[-1] for line in env.readers().splitlines())
        has_old_reader = any(txn.isdigit() and int(txn) < reused_from for txn in readers)
        used = self._used_bytes_before
        used = used_bytes(env) if used is None else used
        inactive = min(used, sum(self._reader.inactive_bytes.copy().values()))
        overflow = env.stat()["overflow_pages"] * self._page_bytes
        return StoreUsage(self.size_bytes, used, self._page_bytes, has_old_reader, inactive, overflow)

    @property
    def may_be_sparse(self) -> bool:
        return bool(self._deleted_rows > REPACK_AFTER_SHARE * self._env.stat()["entries"])

    def repack(self, after: bytes, size_bytes: int, pace: Pace) -> bytes:
        # LMDB merges a page only when it is less than a quarter full, so scattered deletes free few pages.
        if not after:
            self._deleted_rows = 0
        with suppress(_NoGain), self._transaction(("repack", None)) as (txn, cursor):
            run, after = self._read_run(cursor, after, size_bytes, pace)
            before = txn.stat()
            for key, _ in pace(run):
                txn.delete(key)
            for key, value in pace(run):
                txn.put(key, value)
            now = txn.stat()
            if now["leaf_pages"] >= before["leaf_pages"] or now["entries"] != before["entries"]:
                raise _NoGain
        return after

    def _read_run(self, cursor: Any, after: bytes, size_bytes: int, pace: Pace) -> tuple[list[Row], bytes]:
        """Return the next rows that are stored in leaf pages, and the position after them.

        A corrupt key ends the pass.
        """
        run: list[Row] = []
        if self.corrupt_shards or not cursor.set_range(after + b"\0"):
            return [], b""
        for key, value in pace(cursor.iternext()):
            # A corrupt key must not move, because only at its old position does it reveal that a row is
            # missing.
            if not checksums.is_key_intact(key, value):
                self._reader.record_corruption(key, value)
                return [], b""
            if not self._uses_overflow_pages(value):
                run.append((key, value))
            size_bytes -= len(key) + len(value)
            if size_bytes <= 0:
                return run, key
        return run, b""

    def begin_compaction(self) -> None:
        try:
            self._copy = StoreCopy(self._directory, self._open, self._write_back)
        except (lmdb.Error, OSError) as error:
            raise CopyFailed(f"cannot create a copy in {self._directory}: {error}") from error

    def compact(self, size_bytes: int, pace: Pace) -> int | None:
        copy = self._copy
        if copy is None or self.corrupt_shards or self._failed is not None:
            raise CopyFailed(
                "a shard was replaced, moved or found corrupt during the compaction; "
                "try again when the node is healthy"
            )
        try:
            if not copy.step(self._env, size_bytes, pace):
                return used_bytes(copy.env)
        except (lmdb.Error, OSError) as error:
            raise CopyFailed(
                f"cannot copy the store in {self._directory}: {error}; check the disk and its free space"
            ) from error
        try:
            copy.install()
            portable.sync_directory(self._directory)
            self._page_cache = PageCache(copy.env, os.path.join(self._directory, DATA_NAME))
        except OSError as error:
            self._failed = (
                f"cannot replace the store in {self._directory}: {error}. Stop the node and check the disk"
            )
            raise DiskFailed(self._failed) from error
        self._copy = None
        # The old environment is not closed. Its readers keep it alive, and its space is freed when the last
        # one ends.
        self._reader.switch_to(copy.env)
        self._read_ahead.on_mapped()
        return None

    def discard_compaction(self) -> None:
        if self._copy is not None:
            self._copy.env.close()
            self._copy = None
        remove_copies(self._directory)

    def close(self) -> None:
        self._page_cache.close()
        self._reader.release()
        self._env.close()

    @contextmanager
    def _transaction(self, *jobs: _Job) -> Iterator[tuple[lmdb.Transaction, lmdb.Cursor]]:
        """Open a write transaction that commits and syncs on exit, or aborts on an exception."""
        if self._failed is not None:
            raise DiskFailed(self._failed)
        self._changes = Changes(self._scrub_pass.position)
        try:
            with self._committing() as txn, txn.cursor() as cursor:
                yield txn, cursor
            self._scrub_pass.on_commit(self._changes)
            for job in jobs:
                del self._io_errors[job]
        except lmdb.Error as error:
            if self._is_full(error, jobs):
                self._release_pages()
                raise OutOfSpace(
                    f"no space for a transaction in {self._directory}: {error}; nothing was changed"
                ) from error
            self._failed = (
                f"cannot commit to the store in {self._directory}: {error}. Stop the node and check the disk"
            )
            raise DiskFailed(self._failed) from error
        finally:
            self._reader.release()
            self._read_ahead.on_written()

    @contextmanager
    def _committing(self) -> Iterator[lmdb.Transaction]:
        """Commit and sync on exit. After `OutOfSpace` or an error of LMDB, nothing has changed."""
        txn = self._env.begin(write=True)
        try:
            start = Start(os.path.join(self._directory, DATA_NAME))
            yield txn
            self._used_bytes_before = used_bytes(self._env)
            self._commit_durably(txn, start)
        finally:
            self._used_bytes_before = None
            txn.abort()

    def _commit_durably(self, txn: lmdb.Transaction, start: Start) -> None:
        try:
            with self._write_back.atomically(start):
                txn.commit()
        except OSError as error:
            self._failed = (
                f"cannot sync the store in {self._directory}: {error}. Stop the node and check the disk"
            )
            raise DiskFailed(self._failed) from error

    def _release_pages(self) -> None:
        """Commit a no-op, because LMDB reuses the pages that a commit frees only after the next commit."""
        if self._copy is not None:
            self._copy.on_change(_SCRATCH_KEY)
        with suppress(lmdb.Error), self._committing() as txn:
            txn.put(*self._stored(_SCRATCH_KEY, b""))

    def _is_full(self, error: lmdb.Error, jobs: Iterable[_Job]) -> bool:
        """Return True if a transaction failed for lack of space.

        LMDB reports a short write on a full disk as EIO, not ENOSPC (`mdb_page_flush`), and another program
        may have freed space since then. EIO therefore counts as a failure of the disk only if the same job
        keeps failing while there is space. The success of another job proves nothing, because it may be
        smaller or use other pages.

        Mistaking a real I/O error for lack of space is harmless: the meta page still points to the old tree,
        which a failed transaction never modifies, and the next transaction rewrites all its pages. If writing
        the meta page itself fails, LMDB panics. A failed sync is always fatal.
        """
        if os.strerror(errno.EIO) not in str(error):
            self._io_errors.clear()
            is_over_quota = os.strerror(errno.EDQUOT) in str(error)
            return is_over_quota or isinstance(error, lmdb.MapFullError | lmdb.DiskError | lmdb.TxnFullError)
        self._io_errors.update(jobs)
        status = os.statvfs(self._directory)
        if status.f_bavail * status.f_frsize < FULL_SIZE_BYTES:
            self._io_errors.clear()
        return all(count <= IO_ERRORS_MAX for count in self._io_errors.values())


def successor(prefix: bytes) -> bytes | None:
    """Return the smallest key after all keys that start with `prefix`, or None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None


def _intact_rows(
    cursor: Any, prefix: bytes, is_intact: Callable[[bytes, bytes], bool] = checksums.is_intact
) -> Iterator[Row]:
    """Yield the intact LMDB rows whose keys start with `prefix`."""
    for key, stored in cursor.iternext() if seek(cursor, prefix, False) else ():
        if key >= prefix and is_intact(key, stored):
            if not key.startswith(prefix):
                return
            yield key, stored


def _can_resume_after(txn: lmdb.Transaction, row: Row) -> bool:
    """Return False if a corrupt key misdirects the search for `row`. The next slice could skip that key."""
    with txn.cursor() as cursor:
        return seek(cursor, row[0] + b"\0", False) and cursor.item() == row
