"""The store: ordered rows of all shards on disk, changed by atomic, synced transactions.

Owns: the LMDB environment. Never: interprets keys (beyond the shard in front of them) or values; syncs lazily.

Invariants:
- A commit is there whole or not at all, also after a power failure, and is durable when `commit` returns.
- Once `add_checksums` was called, no damaged row is answered, and none hides another (`checksums`).
- Readers never wait for a commit, and see the last finished one.
- No read transaction outlives the next commit, unless a scan or a snapshot is still at it: LMDB cannot reuse pages that an old
  reader may need.

`commit`, `replace`, `scrub`, `repack` and compaction run on the flush thread, `get` and `scan` on the event loop's, and
`snapshot` on any.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple, Protocol, cast

import lmdb

from kvnode.errors import RESTORE, Corrupt, DamagedRow
from kvnode.storage import checksums
from kvnode.storage.disk import DiskFailed, OutOfSpace, sync_entries
from kvnode.storage.store_copy import DATA_NAME, CopyFailed, Pace, StoreCopy, remove_copies, used_bytes
from kvnode.types import Shard

CHUNK_ROWS = 64
"""Rows that are put, or deleted, in one go: up to half a millisecond of work."""
YIELD_S = 0.0002
"""A thread's least pause. Releasing the interpreter without sleeping does not hand it over: the releaser would mostly win it
back before the event loop's thread has woken up."""
READERS_MAX = 64
FULL_SIZE_BYTES = 1024 * 1024
"""A disk with less free space is full: a write that was cut short took what there was."""
KEY_SIZE_BYTES_MAX = 511 - 2
REPACK_AFTER_SHARE = 1 / 32
"""The share of the rows that must be deleted before a repack is worth a pass over the whole store."""
REUSED_ROWS_MAX = 250_000
"""The number of large rows that `replace` can leave in place. Their keys are held in memory."""

CHECKSUMMED = (b"\xff\xfechecksums 1", b"\xff\xfechecksums 2")
"""Keys of no shard: either says that all rows have checksums. Two, since one may be what is damaged."""
Row = tuple[bytes, bytes]


class StoreUsage(NamedTuple):
    """One measurement of a store, in bytes."""

    file_bytes: int
    used_bytes: int
    page_bytes: int = 0
    """The size of the page that a change of one row may copy."""
    has_old_reader: bool = False
    """Whether a backup or a snapshot keeps freed pages from being reused."""


class _NoGain(Exception):
    """Aborts the transaction of a repack."""


class Store(Protocol):
    """Ordered rows by shard. Keys are 1 to 509 bytes. Whatever reads may raise `DamagedRow`."""

    damaged: dict[Shard, str]
    """Shards in which that has happened since they were last replaced, with its words."""

    def add_checksums(self) -> None:
        """Give all rows one, now and from now on, unless that is so; while nobody else uses the store. Errors as `commit`."""

    def scrub(self, after: bytes, size_bytes: int) -> tuple[bytes, int]:
        """Check about so many bytes of all shards' rows, and note what is `damaged`. Return where to go on, which is empty at
        the beginning and at the end, and the bytes checked."""

    def get(self, shard: Shard, key: bytes) -> bytes | None:
        """Return the value, or None."""

    def scan(self, shard: Shard, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[Row]:
        """Yield the rows of [start, end) in byte order, or from the last to the first, as of now; `end` None: to the shard's
        last."""

    def commit(self, rows: Mapping[Shard, Iterable[tuple[bytes, bytes | None]]]) -> None:
        """Put rows (None deletes) in one atomic, synced transaction. OutOfSpace: nothing changed. DiskFailed: final, and
        unknown whether it is there."""

    def replace(self, shard: Shard, keep: bytes, rows: Iterable[Row]) -> None:
        """Delete all rows of the shard but those whose keys begin with `keep`, then put `rows`; one atomic, synced transaction.
        Errors as `commit`; if `rows` raises, nothing changed."""

    def snapshot(self, shard: Shard) -> AbstractContextManager[Iterable[Row]]:
        """Return a context with all rows of the shard in order, as they are on entering, whatever is committed meanwhile."""

    @property
    def size_bytes(self) -> int:
        """Return the disk space of the file, including its free pages."""

    def usage(self) -> StoreUsage:
        """Measure the store."""

    @property
    def may_be_sparse(self) -> bool:
        """Return True if enough rows may have been deleted since the last repack began to make another one worthwhile."""

    def repack(self, after: bytes, size_bytes: int, pace: Pace) -> bytes:
        """Rewrite about `size_bytes` of the rows behind `after` if they then take fewer pages. No row changes.

        Returns the position at which to continue, which is empty at the beginning and at the end. Raises what `commit` raises.
        """

    def begin_compaction(self) -> None:
        """Begin a compact copy of the file. Raises `CopyFailed`."""

    def compact(self, size_bytes: int, pace: Pace) -> int | None:
        """Copy about `size_bytes` more. Return the size of the copy, or None once it has replaced the file.

        Raises `CopyFailed` if the store is unchanged, and `DiskFailed`.
        """

    def discard_compaction(self) -> None:
        """Remove an unfinished copy, if there is one."""

    def close(self) -> None:
        """Release the files. Everything is durable already."""


class LmdbStore:
    """LMDB (Chu 2012): a copy-on-write B+tree in a memory map; readers take no locks, the one writer no log."""

    def __init__(self, directory: str | Path, map_size_bytes: int, *, is_read_only: bool = False) -> None:
        """`is_read_only`: nothing is made or locked, not even for reading; only for the store of a node that does not run."""
        if not is_read_only:
            os.makedirs(directory, exist_ok=True)
            remove_copies(os.fspath(directory))
        self._where = os.fspath(directory)
        self._failed: str | None = None
        self._lock = threading.Lock()
        self._read: lmdb.Transaction | None = None
        self.damaged: dict[Shard, str] = {}
        self.skipped: dict[Shard, dict[bytes, None]] | None = None
        """Set one to have damaged rows taken for absent, and their keys put there."""
        self._prefixes: dict[Shard, bytes] = {}
        self._copy: StoreCopy | None = None
        # Read-ahead would fetch the neighbours of pages that are read at random. No writable map: a full disk must be an
        # error, not a SIGBUS.
        self._open = partial(
            lmdb.open,
            map_size=map_size_bytes,
            readahead=False,
            writemap=False,
            max_readers=READERS_MAX,
            max_spare_txns=4,
        )
        try:
            self._env = self._open(
                self._where, readonly=is_read_only, create=not is_read_only, lock=not is_read_only
            )
        except (lmdb.CorruptedError, lmdb.InvalidError, lmdb.VersionMismatchError) as error:
            raise Corrupt(
                f"the store in {self._where} is damaged: {error}. The other replicas go on without this node. Check the disk; "
                + RESTORE,
                file=self._where,
            ) from error
        except lmdb.DiskError as error:
            raise OutOfSpace(f"no space to create the store in {self._where}") from error
        except lmdb.MemoryError as error:
            raise OSError(
                f"the map of {map_size_bytes} bytes for the store in {self._where} does not fit into this process's address "
                "space: lift its limit (LimitAS=, `ulimit -v`), or lower storage.store_size_bytes_max"
            ) from error
        except lmdb.Error as error:
            message = f"cannot open the store in {self._where}: {error}. Check the disk (kernel log, SMART)"
            raise DiskFailed(message) from error
        try:
            with self._env.begin() as txn:
                self._has_checksums = any(txn.get(key) is not None for key in CHECKSUMMED)
        except lmdb.Error as error:
            raise self._unreadable(error) from error
        self._page_bytes: int = self._env.stat()["psize"]
        self._deleted_rows: int = self._env.stat()["entries"]  # The deletes before a restart are unknown.
        if not is_read_only:
            sync_entries(
                self._where
            )  # (LMDB syncs its files, but not that they are there; the log is cut on their word.)

    def get(self, shard: Shard, key: bytes) -> bytes | None:
        whole = (self._prefixes.get(shard) or self._prefix(shard)) + key
        try:
            txn = self._read or self._begin()
            value = cast("bytes | None", txn.get(whole))
            if not self._has_checksums:
                return value
            if value is None:
                self._check_absent(txn.cursor(), whole)
            elif checksums.is_intact(whole, value):
                return value[: -checksums.SIZE_BYTES]
            else:
                self._on_damage(whole, value)
            return None
        except lmdb.Error as error:
            raise self._unreadable(error) from error

    def _check_absent(self, cursor: Any, sought: bytes) -> None:
        if is_before_end := cursor.set_range(sought):
            key, value = cursor.item()
            if key <= sought or not checksums.has_its_key(key, value):
                self._on_damage(key, value)
        if cursor.prev() if is_before_end else cursor.last():
            key, value = cursor.item()
            if key >= sought or not checksums.has_its_key(key, value):
                self._on_damage(key, value)

    def scan(self, shard: Shard, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[Row]:
        try:
            txn = self._read or self._begin()
        except lmdb.Error as error:
            raise self._unreadable(error) from error
        return self._rows(txn, shard, start, end, reverse)

    def commit(self, rows: Mapping[Shard, Iterable[tuple[bytes, bytes | None]]]) -> None:
        deleted_rows = 0
        with self._transaction() as (txn, cursor):
            for shard, changes in rows.items():
                prefix = self._prefix(shard)
                pending = iter(changes)
                while chunk := list(islice(pending, CHUNK_ROWS)):
                    puts: list[Row] = []
                    for key, value in chunk:
                        if self._copy is not None:
                            self._copy.on_change(prefix + key)
                        if value is not None:
                            puts.append(self._stored(prefix + key, value))
                            continue
                        # In order: the key may be among the puts.
                        if puts:
                            cursor.putmulti(puts)
                            puts = []
                        deleted_rows += txn.delete(prefix + key)
                    if puts:
                        cursor.putmulti(puts)
        self._deleted_rows += deleted_rows

    def replace(self, shard: Shard, keep: bytes, rows: Iterable[Row]) -> None:
        self.discard_compaction()
        try:
            with self._transaction() as (txn, cursor):
                self._replace(txn, cursor, shard, keep, rows)
        except OutOfSpace:
            self._trim_file()
            raise
        self.damaged.pop(shard, None)

    def _replace(
        self, txn: lmdb.Transaction, cursor: Any, shard: Shard, keep: bytes, rows: Iterable[Row]
    ) -> None:
        """Replace the rows. A transaction cannot reuse the pages that it frees, so large rows stay in place if unchanged."""
        prefix = self._prefix(shard)
        large: set[bytes] = set()

        def is_unwanted(key: bytes, value: bytes) -> bool:
            if keep and key.startswith(prefix + keep):
                return False
            if self._has_own_pages(value) and len(large) < REUSED_ROWS_MAX and not self.damaged:
                large.add(key)
            return key not in large

        if (
            shard in self.damaged
        ):  # First: while its neighbours go, a wrong key could become a signpost of the tree.
            self._delete(cursor, shard, lambda key, value: False)
        self._delete(cursor, shard, is_unwanted)
        pending = iter(rows)
        while chunk := [self._stored(prefix + key, value) for key, value in islice(pending, CHUNK_ROWS)]:
            cursor.putmulti(
                [(key, value) for key, value in chunk if key not in large or txn.get(key) != value]
            )
            large.difference_update(key for key, _ in chunk)
        for key in sorted(large):
            txn.delete(key)

    def _has_own_pages(self, stored: bytes) -> bool:
        return len(stored) > self._page_bytes // 2

    def _trim_file(self) -> None:
        """Free what a failed transaction wrote behind the last committed page, because staging files need that space."""
        path = os.path.join(self._where, DATA_NAME)
        committed_bytes = (self._env.info()["last_pgno"] + 1) * self._page_bytes
        with suppress(OSError):
            if os.stat(path).st_size > committed_bytes:
                os.truncate(path, committed_bytes)

    def _delete(self, cursor: Any, shard: Shard, is_unwanted: Callable[[bytes, bytes], bool]) -> None:
        """Of the shard's rows these, and all that are damaged."""
        prefix = self._prefix(shard)
        seen = 0
        found = self._seek(cursor, prefix, False)
        while found:
            key, value = cursor.item()
            if key[:2] > prefix and self._has_its_key(key, value):
                break
            is_intact = not self._has_checksums or checksums.is_intact(key, value)
            if (
                (key[:2] == prefix and is_unwanted(key, value))
                if is_intact
                else checksums.shard_of(key, value) == shard
            ):
                found = cursor.delete() and bool(cursor.key())
            else:
                found = cursor.next()
            seen += 1
            if seen % CHUNK_ROWS == 0:
                time.sleep(YIELD_S)

    def _seek(self, cursor: Any, bound: bytes | None, reverse: bool) -> bool:
        """To the nearest whole key before all that a scan from `bound` wants, or to the store's very end. False: it is
        empty."""
        found = (bound is not None and cursor.set_range(bound)) or cursor.last()
        while found and bound is not None:
            key, value = cursor.item()
            if (key >= bound) == reverse and self._has_its_key(key, value):
                return True
            found = cursor.next() if reverse else cursor.prev()
        return bool(cursor.last() if reverse else cursor.first())

    def _has_its_key(self, key: bytes, stored: bytes) -> bool:
        return not self._has_checksums or checksums.has_its_key(key, stored)

    def add_checksums(self) -> None:
        if not self._has_checksums:
            with self._env.begin() as before, self._transaction() as (_, cursor):
                rows = chain(before.cursor(), ((key, b"") for key in CHECKSUMMED))
                cursor.putmulti((key, checksums.sealed(key, value)) for key, value in rows)
            self._has_checksums = True

    def scrub(self, after: bytes, size_bytes: int) -> tuple[bytes, int]:
        checked = 0
        try:
            with self._env.begin() as txn, txn.cursor() as cursor:
                if self._has_checksums and self._seek(cursor, after + b"\0", False):
                    for key, value in cursor.iternext():
                        checked += len(key) + len(value)
                        if not checksums.is_intact(key, value):
                            self._note_damage(key, value)
                        elif key > after:
                            after = key
                            if checked >= size_bytes:
                                return after, checked
        except lmdb.Error as error:
            raise self._unreadable(error) from error
        return b"", checked

    def _stored(self, key: bytes, value: bytes) -> Row:
        return key, checksums.sealed(key, value) if self._has_checksums else value

    def _note_damage(self, key: bytes, stored: bytes) -> Shard:
        shard = checksums.shard_of(key, stored)
        self.damaged[shard] = f"row {key[2:82]!r} in {self._where} fails its checksum, or is out of its place"
        return shard

    def _on_damage(self, key: bytes, stored: bytes) -> None:
        """(Whoever reads is not told the key: it may be a neighbour's.)"""
        shard = self._note_damage(key, stored)
        if self.skipped is None:
            raise DamagedRow(
                f"shard {shard}: a stored row is damaged on this node; other replicas may have it whole",
                shard=shard,
            )
        self.skipped.setdefault(shard, {})[key[2:]] = None

    @contextmanager
    def snapshot(self, shard: Shard) -> Iterator[Iterable[Row]]:
        txn = self._env.begin(buffers=False)
        rows = self._rows(txn, shard, b"", None)
        try:
            yield rows
        finally:
            # (The transaction's place among the readers is free once nothing refers to it, not when it is aborted; and whoever
            # has the rows may live on, with an error's traceback.)
            rows.close()
            txn.abort()

    @property
    def size_bytes(self) -> int:
        return os.stat(os.path.join(self._where, DATA_NAME)).st_blocks * 512

    def usage(self) -> StoreUsage:
        env = self._env
        reused_from = env.info()["last_txnid"] - 1
        readers = (line.split()[-1] for line in env.readers().splitlines())
        has_old_reader = any(txn.isdigit() and int(txn) < reused_from for txn in readers)
        return StoreUsage(self.size_bytes, used_bytes(env), env.stat()["psize"], has_old_reader)

    @property
    def may_be_sparse(self) -> bool:
        return bool(self._deleted_rows > REPACK_AFTER_SHARE * self._env.stat()["entries"])

    def repack(self, after: bytes, size_bytes: int, pace: Pace) -> bytes:
        # LMDB merges a page only when it is less than a quarter full, so scattered deletes free almost no pages.
        if not after:
            self._deleted_rows = 0
        with suppress(_NoGain), self._transaction() as (txn, cursor):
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
        """Return the next rows that share their pages, and the position behind them. Damage ends the pass."""
        run: list[Row] = []
        if self.damaged or not cursor.set_range(after + b"\0"):
            return [], b""
        for key, value in pace(cursor.iternext()):
            # A damaged key must not move: only at its old place does it show that a row is missing there.
            if self._has_checksums and not checksums.has_its_key(key, value):
                self._note_damage(key, value)
                return [], b""
            if not self._has_own_pages(value):
                run.append((key, value))
            size_bytes -= len(key) + len(value)
            if size_bytes <= 0:
                return run, key
        return run, b""

    def begin_compaction(self) -> None:
        try:
            self._copy = StoreCopy(self._where, self._open)
        except (lmdb.Error, OSError) as error:
            raise CopyFailed(f"cannot create a copy in {self._where}: {error}") from error

    def compact(self, size_bytes: int, pace: Pace) -> int | None:
        copy = self._copy
        if copy is None or self.damaged or self._failed is not None:
            raise CopyFailed(
                "a shard was replaced, moved or found damaged meanwhile; try again when the node is healthy"
            )
        try:
            if not copy.step(self._env, size_bytes, pace):
                return used_bytes(copy.env)
        except lmdb.Error as error:
            raise CopyFailed(
                f"cannot copy the store in {self._where}: {error}; check the disk and its free space"
            ) from error
        try:
            copy.install()
            sync_entries(self._where)
        except OSError as error:
            self._failed = (
                f"cannot replace the store in {self._where}: {error}. Stop the node and check the disk"
            )
            raise DiskFailed(self._failed) from error
        self._copy = None
        # The old environment is not closed: its readers keep it alive, and its space is freed when the last one ends.
        old = self._env, self._read
        with self._lock:
            self._env = copy.env
            self._read = None
        del old  # Freeing a large file takes long, so it happens outside the lock.
        return None

    def discard_compaction(self) -> None:
        if self._copy is not None:
            self._copy.env.close()
            self._copy = None
        remove_copies(self._where)

    def close(self) -> None:
        with self._lock:
            self._read = None
        self._env.close()

    def _begin(self) -> lmdb.Transaction:
        """Begin the read transaction that all reads share until the next commit has finished.

        Under the lock: else one begun before a commit finished could be stored after `_transaction` dropped its predecessor.
        """
        with self._lock:
            self._read = txn = self._env.begin(buffers=False)
            return txn

    def _rows(
        self, txn: lmdb.Transaction, shard: Shard, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Generator[Row, None, None]:
        prefix = self._prefix(shard)
        first = prefix + start
        behind = successor(prefix) if end is None else prefix + end
        try:
            cursor = txn.cursor()
            if not self._seek(cursor, behind if reverse else first, reverse):
                return
            for key, value in cast("Iterator[Row]", cursor.iterprev() if reverse else cursor.iternext()):
                is_inside = first <= key and (behind is None or key < behind)
                if is_inside and not self._has_checksums:
                    yield key[2:], value
                elif is_inside and checksums.is_intact(key, value):
                    yield key[2:], value[: -checksums.SIZE_BYTES]
                elif is_inside or not self._has_its_key(key, value):
                    self._on_damage(key, value)
                elif (key < first) == reverse:
                    return
        except lmdb.Error as error:
            raise self._unreadable(error) from error

    @contextmanager
    def _transaction(self) -> Iterator[tuple[lmdb.Transaction, lmdb.Cursor]]:
        """A write transaction, committed and synced at the end; aborted if anything was raised."""
        if self._failed is not None:
            raise DiskFailed(self._failed)
        try:
            with self._env.begin(write=True) as txn, txn.cursor() as cursor:
                yield txn, cursor
        except lmdb.Error as error:
            if self._is_full(error):
                self._release_pages()
                raise OutOfSpace(
                    f"no space for a transaction in {self._where}: {error}; nothing was changed"
                ) from error
            self._failed = (
                f"cannot commit to the store in {self._where}: {error}. Stop the node and check the disk"
            )
            raise DiskFailed(self._failed) from error
        finally:
            with self._lock:
                self._read = None

    def _release_pages(self) -> None:
        """Commit a change without effect, because LMDB reuses the pages that a commit has freed only after the next one."""
        with suppress(lmdb.Error), self._env.begin(write=True) as txn:
            if self._has_checksums:
                txn.put(*self._stored(CHECKSUMMED[0], b""))

    def _is_full(self, error: lmdb.Error) -> bool:
        """Say whether a transaction failed for want of space.

        A write that a full disk cuts short is reported by LMDB as an input/output error, not as ENOSPC (`mdb_page_flush`).
        Taking a real one for it, on a disk that is also full, is harmless: the meta page still names the old tree, whose pages
        no failed transaction touches, and the next one writes all its pages again. If the meta page itself fails, LMDB
        panics.
        """
        if isinstance(error, lmdb.MapFullError | lmdb.DiskError | lmdb.TxnFullError):
            return True
        if not any(os.strerror(number) in str(error) for number in (errno.EIO, errno.EDQUOT)):
            return False
        status = os.statvfs(self._where)
        return status.f_bavail * status.f_frsize < FULL_SIZE_BYTES or os.strerror(errno.EDQUOT) in str(error)

    def _prefix(self, shard: Shard) -> bytes:
        prefix = self._prefixes.get(shard)
        if prefix is None:
            prefix = self._prefixes[shard] = shard.to_bytes(2, "big")
        return prefix

    def _unreadable(self, error: lmdb.Error) -> Exception:
        """Translate a read error, and drop the shared transaction, because LMDB refuses all its further reads."""
        with self._lock:
            self._read = None
        message = f"cannot read the store in {self._where}: {error}"
        if isinstance(error, lmdb.CorruptedError | lmdb.PageNotFoundError):
            return Corrupt(message, file=self._where)
        return DiskFailed(message)


def successor(prefix: bytes) -> bytes | None:
    """Return the first key behind all that begin with `prefix`; None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None
