"""Reads a cut as one full backup, by applying its deltas to their base (invariant 43).

The deltas are folded into a temporary SQLite database first, and the base is then streamed past it. The
memory therefore depends on neither the number of keys nor the number of changes.
"""

from __future__ import annotations

import sqlite3
import struct
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import Any, BinaryIO, NamedTuple

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader, BackupKeyspace
from kvcommon.backup_catalog import Catalog, Cut
from kvcommon.backup_format import BackupFile, InvalidBackup, optional_columns
from kvcommon.backup_series import open_backup, origin_of
from kvcommon.backup_storage import StorageError, read_parts
from kvcommon.hashing import shard_of
from kvcommon.times import time_text

READS_AHEAD = 8
"""The deltas that are being fetched at a time, because an object store takes long to answer each request."""
CHUNK_KEYS = 500
CHUNK_SIZE_BYTES = 256 * 1024
_NUMBERS = struct.Struct(">6Q2q")


class Row(NamedTuple):
    """One key of a backup. The fields are the columns of `BackupChunk`."""

    key: bytes
    value: bytes
    revision: int
    create_revision: int
    version: int
    hlc: int
    ttl_ms: int
    lease: int
    keyspace_revision: int
    keyspace_create_revision: int


def rows_of(chunk: BackupChunk) -> Iterator[Row]:
    """Return the keys of a well-formed chunk."""
    zeros = [0] * len(chunk.keys)
    numbers = (chunk.revisions, chunk.create_revisions, chunk.versions, chunk.hlcs, chunk.ttls_ms)
    optional = (column or zeros for column in optional_columns(chunk))
    return map(Row._make, zip(chunk.keys, chunk.values, *numbers, *optional, strict=True))


def _chunk_of(rows: Sequence[Row]) -> BackupChunk:
    if not rows:
        return BackupChunk()
    keys, values, revisions, created, versions, hlcs, ttls_ms, leases, *in_keyspace = zip(*rows, strict=True)
    return BackupChunk(
        keys=keys,
        values=values,
        revisions=revisions,
        create_revisions=created,
        versions=versions,
        hlcs=hlcs,
        ttls_ms=ttls_ms,
        leases=leases if any(leases) else (),
        keyspace_revisions=in_keyspace[0] if any(in_keyspace[0]) else (),
        keyspace_create_revisions=in_keyspace[1] if any(in_keyspace[1]) else (),
    )


def reaches(cut: Sequence[int], other: Sequence[int]) -> bool:
    """Return True if a cut includes every entry of another one, whose shards may have been split since."""
    return (
        bool(other)
        and len(cut) >= len(other)
        and all(index >= other[shard % len(other)] for shard, index in enumerate(cut))
    )


@contextmanager
def temporary_database() -> Iterator[sqlite3.Connection]:
    """Provide a database that spills to an unnamed file, and report a full disk as `StorageError`."""
    try:
        with closing(sqlite3.connect("")) as database:
            database.execute("PRAGMA journal_mode = OFF")
            yield database
    except sqlite3.OperationalError as error:
        message = f"cannot write a temporary file: {error}"
        raise StorageError("USAGE", message, "set TMPDIR to a directory with free space") from None


@contextmanager
def open_file(
    cut: Cut, identities: Sequence[Any], parts: Generator[bytes] | None = None
) -> Iterator[BackupFile]:
    """Open the last file of a cut, and check that it is the one that its name promises."""
    with open_backup(cut.path, parts or cut.storage.read(cut.name), identities) as file:
        header = file.header
        if cut.origin and origin_of(header) != cut.origin:
            raise InvalidBackup(f"belongs to another cluster or generation, of {header.cluster_id}", cut.path)
        if cut.number and (header.taken_ms != cut.time_ms or bool(header.since) != bool(cut.previous)):
            raise InvalidBackup(f"contains another cut than its name says, of {time_text(header.taken_ms)}")
        yield file if cut.number else _full(file)


def _full(file: BackupFile) -> BackupFile:
    if file.header.since:
        raise InvalidBackup("has only the changes of one cut; name the backup's directory instead")
    return file


def open_files(cuts: Iterable[Cut], identities: Sequence[Any]) -> Generator[tuple[Cut, BackupFile]]:
    """Yield the file of each cut in turn, and begin to fetch the following ones."""

    def begin(cut: Cut) -> Generator[bytes]:
        parts = cut.storage.read(cut.name)
        return _resumed(next(parts, b""), parts)

    waiting = iter(cuts)
    fetched: deque[tuple[Cut, Future[Generator[bytes]]]] = deque()
    with ThreadPoolExecutor(READS_AHEAD, "backup-reader") as pool:
        while True:
            while len(fetched) < READS_AHEAD and (cut := next(waiting, None)) is not None:
                fetched.append((cut, pool.submit(begin, cut)))
            if not fetched:
                return
            cut, parts = fetched.popleft()
            with open_file(cut, identities, parts.result()) as file:
                yield cut, file


def _resumed(first: bytes, rest: Generator[bytes]) -> Generator[bytes]:
    with closing(rest):
        yield first
        del first
        yield from rest


class MergedBackup:
    """A base with its deltas. Like a `BackupFile`, it is known to be intact only when the iteration ends."""

    def __init__(self, base: BackupFile, database: sqlite3.Connection) -> None:
        self.header = base.header
        self.keys = 0
        """The number of keys that were read so far."""
        self._base = base
        self._deltas_size_bytes = 0
        self._total_keys = 0
        self._keyspaces: list[BackupKeyspace] = []
        self._lease_ttls_ms: dict[int, int] = {}
        self._database = database
        database.execute("CREATE TABLE changes (key BLOB PRIMARY KEY, value BLOB, numbers BLOB)")

    @property
    def size_bytes(self) -> int:
        """The bytes of all files that were read so far."""
        return self._base.size_bytes + self._deltas_size_bytes

    def apply(self, delta: BackupFile) -> None:
        """Add the next delta. Raise `InvalidBackup` unless it covers everything since the present cut."""
        header = delta.header
        if not reaches(header.cut, self.header.cut) or not reaches(self.header.cut, header.since):
            raise InvalidBackup(
                f"does not continue the cut of {time_text(self.header.taken_ms)}: a file between them is "
                "missing, or two programs have written this backup"
            )
        self._total_keys = 0
        self._keyspaces = []
        store = "INSERT OR REPLACE INTO changes VALUES (?, ?, ?)"
        for chunk in delta:
            self._total_keys += chunk.total_keys
            self._keyspaces += chunk.keyspaces
            self._database.executemany(store, ((key, None, None) for key in chunk.deleted_keys))
            rows = (_with_expiry(row, header) for row in rows_of(chunk))
            self._database.executemany(store, ((*row[:2], _NUMBERS.pack(*row[2:])) for row in rows))
        self._deltas_size_bytes += delta.size_bytes
        self.header = header

    def __iter__(self) -> Iterator[BackupChunk]:
        for keyspace in self._keyspaces:
            self._lease_ttls_ms.update({lease.lease: lease.ttl_ms for lease in keyspace.leases})
            yield BackupChunk(keyspaces=[keyspace])
        for chunk in self._base:
            changed = self._changed(list(chunk.keys))
            base = self._base.header
            yield self._chunk(_with_expiry(row, base) for row in rows_of(chunk) if row.key not in changed)
        rows: list[Row] = []
        size_bytes = 0
        for key, value, numbers in self._database.execute(
            "SELECT * FROM changes WHERE value IS NOT NULL ORDER BY key"
        ):
            rows.append(Row(key, value, *_NUMBERS.unpack(numbers)))
            size_bytes += len(key) + len(value)
            if len(rows) == CHUNK_KEYS or size_bytes >= CHUNK_SIZE_BYTES:
                yield self._chunk(rows)
                rows = []
                size_bytes = 0
        yield self._chunk(rows)
        if self.keys != self._total_keys:
            raise InvalidBackup(
                f"gives {self.keys:,} keys with its deltas, but the cluster had {self._total_keys:,}"
            )

    def _changed(self, keys: list[bytes]) -> set[bytes]:
        found: set[bytes] = set()
        for first in range(0, len(keys), CHUNK_KEYS):
            part = keys[first : first + CHUNK_KEYS]
            query = f"SELECT key FROM changes WHERE key IN ({','.join('?' * len(part))})"
            found.update(key for (key,) in self._database.execute(query, part))
        return found

    def _chunk(self, rows: Iterable[Row]) -> BackupChunk:
        chunk = _chunk_of([self._with_ttl(row) if row.ttl_ms else row for row in rows])
        self.keys += len(chunk.keys)
        return chunk

    def _with_ttl(self, row: Row) -> Row:
        """Undo `_with_expiry`, as of the last cut."""
        if row.lease:
            return row._replace(ttl_ms=self._lease_ttls_ms.get(row.lease, row.ttl_ms))
        return row._replace(ttl_ms=max(1, row.ttl_ms - _lease_time_ms(row.key, self.header)))


def _with_expiry(row: Row, header: BackupHeader) -> Row:
    """Replace a remaining TTL by the lease time at which it ends. A leased key has no such time."""
    if not row.ttl_ms or row.lease:
        return row
    return row._replace(ttl_ms=row.ttl_ms + _lease_time_ms(row.key, header))


def _lease_time_ms(key: bytes, header: BackupHeader) -> int:
    return header.lease_times_ms[shard_of(key, len(header.lease_times_ms))]


Backup = BackupFile | MergedBackup
OnProgress = Callable[[int, int], None]
"""Receives the number of deltas that have been read, and their total."""


@contextmanager
def open_cut(cut: Cut, identities: Sequence[Any], on_progress: OnProgress) -> Iterator[Backup]:
    """Provide a cut as a full backup. All its deltas have been checked by then.

    Raises:
        InvalidBackup: A file is corrupt, or does not belong to the others. The iteration can raise it too.
        StorageError: A file cannot be read or decrypted.
    """
    first, *deltas = cut.chain()
    with ExitStack() as stack:
        base = stack.enter_context(open_file(first, identities))
        backup: Backup = base
        if deltas:
            backup = MergedBackup(base, stack.enter_context(temporary_database()))
            with closing(open_files(deltas, identities)) as files:
                for done, (delta, file) in enumerate(files, 1):
                    try:
                        backup.apply(file)
                    except InvalidBackup as error:
                        raise InvalidBackup(str(error), delta.path) from None
                    on_progress(done, len(deltas))
        yield backup


@contextmanager
def open_source(
    source: str | BinaryIO, identities: Sequence[Any], at_ms: int | None, on_progress: OnProgress
) -> Iterator[tuple[str, Backup]]:
    """Provide the last cut up to a time, or the newest one, with the path of its last file.

    `source` is a stream, or the path or URL of a backup, a directory or a prefix. Raises like `open_cut`.
    """
    with ExitStack() as stack:
        backup: Backup
        if isinstance(source, str):
            cut = Catalog.of(source).find(at_ms)
            path = cut.path
            backup = stack.enter_context(open_cut(cut, identities, on_progress))
        else:
            path = "the input"
            backup = _full(stack.enter_context(open_backup(path, read_parts(source), identities)))
        if at_ms is not None and backup.header.taken_ms > at_ms:
            raise StorageError(
                "NOT_FOUND",
                f"{path} was taken at {time_text(backup.header.taken_ms)}, after {time_text(at_ms)}",
                "choose another time, or an earlier backup",
            )
        yield path, backup
