"""Keeps the history in a file while that is possible, and otherwise in memory. One thread makes all calls.

Invariant 41: no state of the file, and no error of the disk, reaches the caller. A corrupt file is replaced.
When space is short, the newest rows of each tier move to memory and the file is deleted. They move back
later.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from kvapi.v1.observability_pb2 import HistoryInterval
from kvnode.history.database import Database, StoredTrace
from kvnode.types import Seconds

logger = structlog.get_logger(__name__)


MIB: Final = 1024 * 1024
DISK_SIZE_BYTES_MIN: Final = 8 * MIB
MARGIN_BYTES: Final = 3 * MIB
"""The space for SQLite's journal, and for one interval's growth."""
MEMORY_SIZE_BYTES: Final = 4 * MIB
RETRY_AFTER: Final[Seconds] = 10.0
"""The time that the history stays in memory, so that it does not move back and forth."""
FILE_NAME: Final = "history.sqlite"
_DISK_ERRORS: Final = (
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_PERM,
)
"""The errors that are not about the file's content."""


class HistoryStore:
    """The history of one node. It is opened by the first call of `fit`."""

    def __init__(self, directory: Path, monotonic: Callable[[], Seconds] = time.monotonic) -> None:
        self._directory = directory
        self._monotonic = monotonic
        self._opened: Database | None = None
        self._is_on_disk = False
        self._retry_at: Seconds = monotonic()
        self._disk_bytes_max = 0
        self.problem = ""
        """The reason why the history is only in memory, or an empty string."""

    @property
    def _database(self) -> Database:
        if self._opened is None:  # A connection belongs to the thread that has opened it.
            self._opened = Database(":memory:")
        return self._opened

    def fit(self, size_bytes_max: int, *, is_last: bool = False) -> None:
        """Use at most this much of the disk. `is_last` says that the node stops, so no retry would follow."""
        has_disk_space = size_bytes_max >= DISK_SIZE_BYTES_MIN
        self._disk_bytes_max = size_bytes_max - MARGIN_BYTES
        if self._opened is None and os.path.exists(self._directory / FILE_NAME):
            self._move_to_disk()
        if not has_disk_space:
            self._give_way()
        elif not self._is_on_disk and (is_last or self._monotonic() >= self._retry_at):
            self._move_to_disk()
        self.use(lambda database: self._trim(database, is_due=False))

    def add(self, interval: HistoryInterval, traces: Sequence[StoredTrace]) -> None:
        """Store an interval with its traces."""
        has_merged = self.use(lambda database: database.add(interval, traces))
        self.use(lambda database: self._trim(database, is_due=has_merged))

    def _trim(self, database: Database, *, is_due: bool) -> None:
        size_bytes_max = self._disk_bytes_max if self._is_on_disk else MEMORY_SIZE_BYTES
        if is_due or database.size_bytes > size_bytes_max:
            database.trim(size_bytes_max)

    def use[T](self, job: Callable[[Database], T]) -> T:
        """Return the result of a job. If the database fails, the job runs again on its replacement."""
        try:
            return job(self._database)
        except Exception as error:  # Corruption can also appear as a row of the wrong type.
            if _code_of(error) == sqlite3.SQLITE_FULL:
                self._give_way()
            elif self._is_on_disk:
                self._replace(Database(":memory:"), is_on_disk=False)
                if self._on_file_error(error):
                    self._move_to_disk()
            else:
                self._replace(Database(":memory:"), is_on_disk=False)
        return job(self._database)

    def _move_to_disk(self, *, may_retry: bool = True) -> None:
        memory = self._database
        file = None
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            file = Database(str(self._directory / FILE_NAME))
            memory.copy_to(file, 2 * MEMORY_SIZE_BYTES)
        except Exception as error:
            if file is not None:
                file.close()
            if self._on_file_error(error) and may_retry:
                self._move_to_disk(may_retry=False)
        else:
            self._replace(file, is_on_disk=True)
            self.problem = ""

    def _on_file_error(self, error: Exception) -> bool:
        """Delete the closed file and return True if it is corrupt. After other errors, it may work again."""
        is_corrupt = not isinstance(error, OSError) and _code_of(error) not in _DISK_ERRORS
        if is_corrupt:
            logger.warning(
                "the history is unreadable and starts again", error=str(error), path=str(self._directory)
            )
            self._delete_file()
        self._stay_in_memory(f"its file cannot be used: {error}", is_logged=not is_corrupt)
        return is_corrupt

    def _give_way(self) -> None:
        """Delete the file, whether or not it could be opened, and keep its newest rows in memory."""
        if self._is_on_disk:
            memory = Database(":memory:")
            with suppress(Exception):  # The file may be unreadable too.
                self._database.copy_to(memory, MEMORY_SIZE_BYTES)
            self._replace(memory, is_on_disk=False)
        self._delete_file()
        self._stay_in_memory("the disk is nearly full, or history.size_bytes_max is small")

    def _delete_file(self) -> None:
        for suffix in ("-wal", "-journal", ""):
            with suppress(OSError):
                (self._directory / f"{FILE_NAME}{suffix}").unlink()
        with suppress(OSError):
            self._directory.rmdir()

    def _stay_in_memory(self, reason: str, *, is_logged: bool = True) -> None:
        problem = f"only a short history is kept in memory, because {reason}"
        if is_logged and problem != self.problem:
            logger.info("only a short history is kept in memory", reason=reason, path=str(self._directory))
        self.problem = problem
        self._retry_at = self._monotonic() + RETRY_AFTER

    def _replace(self, database: Database, *, is_on_disk: bool) -> None:
        with suppress(sqlite3.Error):
            self._database.close()
        self._opened = database
        self._is_on_disk = is_on_disk


def _code_of(error: Exception) -> int:
    """Return SQLite's primary result code, or 0 for another error."""
    return int(getattr(error, "sqlite_errorcode", 0)) & 0xFF
