"""Takes a continuous backup: a base now and then, and a delta every few seconds.

Invariant 43:

- The position advances only after a delta has been stored and read back.
- A delta follows only a cut from which the leaders know all changes. Otherwise a new base is taken.
- The deltas continue while a base is read on another thread, so a slow base causes no gap.
- The numbers of the files follow the order of their cuts, even while one process takes over from another. The
  new one claims the backup before its first cut, and the old one checks the claim after each of its cuts.
"""

from __future__ import annotations

import errno
import json
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader, BeginBackupRequest, RecordBackupRequest
from kvcommon import backup_catalog
from kvcommon.backup_catalog import BASE, CUT_AGE_MS_MAX, POSITION, Catalog
from kvcommon.backup_encryption import Encryption
from kvcommon.backup_format import InvalidBackup, encode_backup
from kvcommon.backup_series import VERIFIED, mark_verified, open_backup, origin_of
from kvcommon.backup_storage import Storage, StorageError
from kvcommon.times import DAY_MS, time_text
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format import count_text, duration_text, size_text
from kvctl.remote.backup_stream import BackupStream

WRITER = "writer"
"""A random name of the process that has started last."""
NUMBERS_SKIPPED = 1_000_000
"""A new process leaves this many numbers to the files that its predecessor may still store."""
DELTAS_SIZE_BYTES_MIN = 64 * 1024 * 1024
"""A new base is due once the deltas exceed both this size and their base, which bounds a restore's work."""
REPORT_INTERVAL_S = 60.0
"""Each report changes the cluster map, which every node writes to its disk."""
RETRY_S_MIN = 0.5
DELTA_RETRY_S_MAX = 5.0
BASE_RETRY_S_MAX = 300.0
FAILURES = (CliError, StorageError, InvalidBackup, OSError)


class Event(NamedTuple):
    """Something that has happened to a continuous backup."""

    kind: str
    """One of "base", "delta", "restorable", "deleted", "gap" and "warning"."""
    text: str
    data: dict[str, Any]


@dataclass
class _Position:
    """The cut after which the next delta begins, and what decides when the next base is due."""

    origin: str
    generation: int
    number: int
    cut: list[int]
    keys: list[str]
    """The public keys for which the files are encrypted."""
    base_ms: int
    base_size_bytes: int = 0
    deltas_size_bytes: int = 0


@dataclass
class _Stored:
    """A file that has been stored and read back."""

    header: BackupHeader
    cluster_ms: int
    """The time of the cut by the cluster's clock. The header has that of this host."""
    path: str
    size_bytes: int = 0
    puts: int = 0
    deletes: int = 0

    def event(self, kind: str, text: str) -> Event:
        counts = {"puts": self.puts, "deletes": self.deletes, "size_bytes": self.size_bytes}
        return Event(kind, text, {"file": self.path, "taken_ms": self.header.taken_ms, **counts})


@dataclass
class _Backoff:
    """The time at which something is due, which failures postpone exponentially."""

    delay_s_max: float
    due: float = 0.0
    delay_s: float = RETRY_S_MIN

    def on_failure(self) -> None:
        self.due = time.monotonic() + self.delay_s
        self.delay_s = min(2 * self.delay_s, self.delay_s_max)


@dataclass(eq=False, kw_only=True)
class Follower:
    """Writes a continuous backup to a directory or a prefix. Iterate over `run` to make it work."""

    storage: Storage
    begin: Callable[[BeginBackupRequest], BackupStream]
    record: Callable[[RecordBackupRequest], CliError | None]
    public_keys: Sequence[str]
    interval_s: float
    keep_ms: int | None

    def __post_init__(self) -> None:
        self._encryption = Encryption(self.public_keys) if self.public_keys else None
        self._keys = sorted(self.public_keys)
        self._writer = os.urandom(8).hex().encode()
        self._position: _Position | None = None
        self._is_restorable = False
        """True if a verified base leads to the position."""
        self._restorable_ms = 0
        self._last_delta_ms = 0
        self._last_numbers: dict[str, int] = {}
        self._folder = self.storage
        """The folder for the next delta."""
        self._base_folder = self.storage
        """The folder of the latest verified base."""
        self._base: Future[_Stored] | None = None
        self._pruning: Future[list[str]] | None = None
        self._next_base = _Backoff(BASE_RETRY_S_MAX)
        self._next_delta = _Backoff(DELTA_RETRY_S_MAX)
        self._report_at = 0.0
        self._has_stored = False
        self._origin = ""
        """The cluster and generation whose old cuts are deleted."""
        self._warning = ""
        self._is_stopping = threading.Event()

    def run(self) -> Generator[Event]:
        """Follow the cluster until the iterator is closed.

        Failures are reported as events and retried. They are raised only if another process takes over, or if
        nothing has been stored yet and waiting would not help.
        """
        with self.storage.reserve(""), ThreadPoolExecutor(2, "kvctl-backup") as pool:
            try:
                yield from self._resume(pool)
                while True:
                    yield from self._step(pool)
            finally:
                self._is_stopping.set()

    def _step(self, pool: ThreadPoolExecutor) -> Iterator[Event]:
        now = time.monotonic()
        try:
            if self._pruning is not None and self._pruning.done():
                yield from self._on_pruned()
            elif self._base is not None and self._base.done():
                yield from self._on_base(self._base, pool)
            elif self._base is None and self._needs_base() and now >= self._next_base.due:
                self._begin_base(pool)
            elif self._position is not None and now >= self._next_delta.due:
                yield from self._take_delta(self._position)
            else:
                left_s = self._next_delta.due - now if self._position is not None else RETRY_S_MIN
                running: list[Future[Any]] = [job for job in (self._base, self._pruning) if job is not None]
                if running:
                    wait(running, min(left_s, RETRY_S_MIN), "FIRST_COMPLETED")
                else:
                    time.sleep(min(left_s, RETRY_S_MIN))
        except FAILURES as error:
            is_transient = getattr(error, "code", None) is ExitCode.UNAVAILABLE
            if _is_disk_full(error) and self.keep_ms is not None:
                is_transient = True  # Old cuts are deleted as time passes.
                self._maybe_prune(pool, _now_ms())
            if getattr(error, "reason", "") == "IN_USE" or not (self._has_stored or is_transient):
                raise
            yield from self._warn(f"a cut has failed, and is tried again: {_reason(error)}")

    def _warn(self, text: str) -> Iterator[Event]:
        if text != self._warning:
            self._warning = text
            yield Event("warning", text, {})

    # ---- the position --------------------------------------------------------------------------------------

    def _resume(self, pool: ThreadPoolExecutor) -> Iterator[Event]:
        """Claim the backup, and continue from the stored position if the files lead to it."""
        position = self._stored_position()
        self._origin = "" if position is None else position.origin
        try:
            self.storage.write(WRITER, [self._writer])
        except OSError as error:
            if not _is_disk_full(error):
                raise
            self._maybe_prune(pool, _now_ms())
            yield from self._on_pruned()
            self.storage.write(WRITER, [self._writer])
        self._maybe_prune(pool)
        yield from self._on_pruned()
        catalog = Catalog(self.storage)
        self._last_numbers = {origin: last + NUMBERS_SKIPPED for origin, last in catalog.last_numbers.items()}
        cuts = [cut for cut in catalog.cuts if cut.number]
        self._restorable_ms = max((cut.time_ms for cut in cuts), default=0)
        own = [cut for cut in cuts if position is not None and cut.origin == position.origin]
        # The last cuts may be newer than the position. The next delta then overlaps them.
        if position is not None and own and position.number <= own[-1].number and position.keys == self._keys:
            self._position = position
            self._is_restorable = True
            self._folder = own[-1].storage
            self._base_folder = own[-1].chain()[0].storage

    def _stored_position(self) -> _Position | None:
        try:
            return _Position(**json.loads(self.storage.read_small(POSITION)))
        except ValueError, TypeError:
            return None

    def _write_position(self, position: _Position) -> None:
        self.storage.write(POSITION, [json.dumps(vars(position)).encode()])

    def _begin(self, request: BeginBackupRequest) -> BackupStream:
        """Take a cut, unless a later process has claimed the backup, which a bucket cannot prevent."""
        stream = self.begin(request)
        try:
            if self.storage.read_small(WRITER) not in (b"", self._writer):
                message = f"another process now writes the continuous backup in {self.storage.path_of('')}"
                raise StorageError("IN_USE", message, "run only one, or give each its own prefix")
        except BaseException:
            stream.close()
            raise
        return stream

    def _next_number(self, header: BackupHeader) -> int:
        origin = origin_of(header)
        self._last_numbers[origin] = self._last_numbers.get(origin, 0) + 1
        return self._last_numbers[origin]

    # ---- bases ---------------------------------------------------------------------------------------------

    def _needs_base(self) -> bool:
        position = self._position
        return (
            position is None
            or abs(_now_ms() - position.base_ms) >= min(DAY_MS, self.keep_ms or DAY_MS)
            or position.deltas_size_bytes >= max(position.base_size_bytes, DELTAS_SIZE_BYTES_MIN)
        )

    def _begin_base(self, pool: ThreadPoolExecutor) -> None:
        # A cut that fails is cheap, so it is repeated soon. A base that fails while it is read is not.
        self._next_base.due = time.monotonic() + min(self.interval_s, DELTA_RETRY_S_MAX)
        stream = self._begin(BeginBackupRequest(continuous=True))
        try:
            header = stream.begun.header
            stored = _labelled(header)
            number = self._next_number(header)
            folder = self.storage.folder(backup_catalog.folder_name(header, number), create=True)
        except BaseException:
            stream.close()
            raise
        origin = self._origin = origin_of(header)
        if self._position is None or self._position.origin != origin:
            self._position = _Position(
                origin, header.generation, number, list(header.cut), self._keys, header.taken_ms
            )
            self._is_restorable = False
            self._next_delta.due = time.monotonic() + self.interval_s
        self._folder = folder
        self._base = pool.submit(self._store_base, folder, stream, stored)

    def _store_base(self, folder: Storage, stream: BackupStream, stored: _Stored) -> _Stored:
        name = backup_catalog.base_name(self._encryption is not None)
        self._store(folder, name, stream, stored)
        try:
            mark_verified(folder, BASE)
        except OSError:
            # Retention spares the folders after the newest verified base, so nothing else frees this space.
            folder.delete(BASE + VERIFIED)
            folder.delete(name)
            raise
        return stored

    def _on_base(self, base: Future[_Stored], pool: ThreadPoolExecutor) -> Iterator[Event]:
        self._base = None
        try:
            stored = base.result()
        except FAILURES:
            self._next_base.on_failure()
            self._position = self._position if self._is_restorable else None
            raise
        self._maybe_prune(pool)
        self._next_base.delay_s = RETRY_S_MIN
        self._base_folder = self._folder
        self._has_stored = True
        yield stored.event(
            "base",
            f"verified {stored.path}: {count_text(stored.puts, 'key')}, {size_text(stored.size_bytes)}",
        )
        if not self._is_restorable:
            yield from self._on_restorable(stored)
        if (position := self._position) is not None:
            self._is_restorable = True
            self._restorable_ms = max(self._restorable_ms, self._last_delta_ms)
            position.base_ms = stored.header.taken_ms
            position.base_size_bytes = stored.size_bytes
            position.deltas_size_bytes = 0
            self._write_position(position)

    def _maybe_prune(self, pool: ThreadPoolExecutor, now_ms: int = 0) -> None:
        """Start `backup_catalog.prune`. Pass `now_ms` only if the disk is full."""
        if self.keep_ms is not None and self._pruning is None:
            self._pruning = pool.submit(
                backup_catalog.prune, self.storage, self._origin, self.keep_ms, now_ms
            )

    def _on_pruned(self) -> Iterator[Event]:
        pruning = self._pruning
        self._pruning = None
        try:
            for path in pruning.result() if pruning is not None else ():
                yield Event("deleted", f"deleted {path}", {"file": path})
        except FAILURES as error:
            yield Event("warning", f"the backup is good, but old cuts were not deleted: {_reason(error)}", {})

    # ---- deltas --------------------------------------------------------------------------------------------

    def _take_delta(self, position: _Position) -> Iterator[Event]:
        began = time.monotonic()
        request = BeginBackupRequest(
            continuous=True, since=position.cut, since_generation=position.generation
        )
        try:
            with self._begin(request) as stream:
                header = stream.begun.header
                stored = _labelled(header)
                number = self._next_number(header)
                name = backup_catalog.delta_name(
                    header, number, position.number, self._encryption is not None
                )
                self._store(self._folder, name, stream, stored)
        except FAILURES as error:
            self._next_delta.on_failure()
            if getattr(error, "reason", "") != "COMPACTED" and not isinstance(error, FileNotFoundError):
                raise
            yield self._lose_position(_reason(error))
            return
        self._next_delta = _Backoff(DELTA_RETRY_S_MAX, began + self.interval_s)
        self._has_stored = True
        self._warning = ""
        self._last_delta_ms = header.taken_ms
        position.number = number
        position.cut = list(header.cut)
        position.deltas_size_bytes += stored.size_bytes
        yield stored.event("delta", f"verified {stored.path}")
        is_report_due = time.monotonic() >= self._report_at
        if self._is_restorable and is_report_due and not self._base_folder.read_small(BASE + VERIFIED):
            yield self._lose_position(f"the base in {self._base_folder.path_of('')} has been deleted")
        elif self._is_restorable:
            yield from self._on_restorable(stored)
            self._write_position(position)

    def _lose_position(self, reason: str) -> Event:
        self._position = None
        self._is_restorable = False
        return Event("warning", f"a new base is needed: {reason}", {})

    def _on_restorable(self, stored: _Stored) -> Iterator[Event]:
        before_ms = self._restorable_ms
        taken_ms = self._restorable_ms = stored.header.taken_ms
        if has_gap := bool(before_ms) and taken_ms - before_ms > CUT_AGE_MS_MAX:
            period = f"{duration_text((taken_ms - before_ms) / 1000)} between {time_text(before_ms)}"
            text = f"gap: no cut can be restored in the {period} and {time_text(taken_ms)}"
            yield Event("gap", text, {"from_ms": before_ms, "to_ms": taken_ms})
        if has_gap or time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + REPORT_INTERVAL_S
            failure = self.record(
                RecordBackupRequest(
                    generation=stored.header.generation, taken_ms=stored.cluster_ms, continuous=True
                )
            )
            yield Event("restorable", f"restorable up to {time_text(taken_ms)}", {"taken_ms": taken_ms})
            if failure is not None:
                yield from self._warn(
                    f"the cut is good, but the cluster did not record it: {failure.message}"
                )

    # ---- files ---------------------------------------------------------------------------------------------

    def _store(self, folder: Storage, name: str, stream: BackupStream, stored: _Stored) -> None:
        """Write a stream to a file, close the stream, and read the file back."""
        encryption = self._encryption
        stored.path = folder.path_of(name)
        parts = encode_backup(stored.header, self._counted(stream, stored))
        with (
            stream,
            closing(encryption.encrypt(parts) if encryption else parts) as encoded,
            folder.write_checked(name, encoded) as written,
        ):
            stream.close()
            with open_backup(stored.path, written, [encryption.identity] if encryption else []) as file:
                deque(file, maxlen=0)
                stored.size_bytes = file.size_bytes

    def _counted(self, chunks: Iterable[BackupChunk], stored: _Stored) -> Iterator[BackupChunk]:
        for chunk in chunks:
            if self._is_stopping.is_set():
                raise InterruptedError
            stored.puts += len(chunk.keys)
            stored.deletes += len(chunk.deleted_keys)
            yield chunk


def _is_disk_full(error: BaseException) -> bool:
    return getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _labelled(header: BackupHeader) -> _Stored:
    """Give a cut this host's time, by which it is chosen. It has no write from after that time."""
    stored = _Stored(header, header.taken_ms, "")
    header.taken_ms = _now_ms() + 1
    return stored


def _reason(error: BaseException) -> str:
    if isinstance(error, InvalidBackup):
        return f"{error.path} {error}"
    return error.message if isinstance(error, CliError) else str(error)
