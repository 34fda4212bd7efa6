"""Builds a compacted copy of the LMDB file in steps, while the store keeps committing.

LMDB's own compacting copy is one long read transaction and misses later commits, so flushes would have to
wait for it. This copy walks the keys in order instead. Each step first re-copies the keys up to its position
that have changed since the previous step.

The store's file is untouched until an atomic rename replaces it with the complete, synced copy. After a
crash, the store is therefore either the old or the new file, with the same rows. An unfinished copy is
removed at the next start.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import cast

import lmdb

from kvnode.storage.write_back import DATA_NAME, Start, WriteBack

_PREFIX = "copy-"

Row = tuple[bytes, bytes]
Pace = Callable[[Iterable[Row]], Iterable[Row]]
"""A throttle that passes rows through and may sleep between them."""


class CopyFailed(Exception):
    """The copy cannot be finished. The store is unchanged."""


def used_bytes(env: lmdb.Environment) -> int:
    """Return the size of the pages in use. The rest of the file is free pages that later commits reuse."""
    stat = env.stat()
    return int((stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]) * stat["psize"])


def read_used_bytes(directory: str) -> int | None:
    """Return `used_bytes` of a store without locking it, or None if it cannot be read.

    Another process may have the store open.
    """
    try:
        with lmdb.open(directory, readonly=True, create=False, lock=False) as env:
            return used_bytes(env)
    except lmdb.Error:
        return None


def remove_copies(directory: str) -> None:
    """Remove the unfinished copies in a store's directory."""
    for path in Path(directory).glob(f"{_PREFIX}*"):
        path.unlink(missing_ok=True)


class StoreCopy:
    """A compacted copy in progress. Only the thread that commits to the store may use it."""

    def __init__(
        self, directory: str, open_env: Callable[..., lmdb.Environment], write_back: WriteBack
    ) -> None:
        """Create an empty copy in the store's `directory`."""
        self._directory = directory
        self._write_back = write_back
        # The lmdb package refuses to open a path twice, and the store may still be open under the path of an
        # earlier copy.
        self._path = os.path.join(directory, _PREFIX + os.urandom(8).hex())
        self.env = open_env(self._path, subdir=False)
        self._position = b""
        self._changed: set[bytes] = set()

    def on_change(self, key: bytes) -> None:
        """Record that a commit writes or deletes `key`, so that it is copied again if necessary."""
        if key <= self._position:
            self._changed.add(key)

    def step(self, source: lmdb.Environment, size_bytes: int, pace: Pace) -> bool:
        """Copy the changed rows and about `size_bytes` of new rows, and sync.

        Return True if the copy now equals `source`.
        """
        with (
            self._write_back.syncing(Start(self._path)),
            source.begin() as read,
            self.env.begin(write=True) as write,
        ):
            for key, _ in pace((key, b"") for key in sorted(self._changed)):
                if (current := read.get(key)) is None:
                    write.delete(key)
                else:
                    write.put(key, current)
            self._changed.clear()
            for key, value in pace(self._remaining(read)):
                if not write.put(key, value, append=True):
                    raise CopyFailed("the store is corrupt: its keys are out of order")
                self._position = key
                size_bytes -= len(key) + len(value)
                if size_bytes <= 0:
                    return False
        copied = self.env.stat()["entries"]
        stored = source.stat()["entries"]
        if copied != stored:
            raise CopyFailed(f"the copy has {copied} rows, but the store has {stored}")
        return True

    def _remaining(self, read: lmdb.Transaction) -> Iterator[Row]:
        cursor = read.cursor()
        if cursor.set_range(self._position + b"\0"):
            yield from cast("Iterator[Row]", cursor.iternext())

    def install(self) -> None:
        """Rename the copy over the store's files. The caller must sync the directory before committing."""
        self._write_back.erase()
        # The lock file holds no data: LMDB initializes it again whenever no process has it open.
        os.rename(f"{self._path}-lock", os.path.join(self._directory, "lock.mdb"))
        os.rename(self._path, os.path.join(self._directory, DATA_NAME))
