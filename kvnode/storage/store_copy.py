"""A compact copy of the LMDB file, made in steps while the store keeps committing.

LMDB's own compacting copy is one long read transaction and would miss every later commit, so flushes would have to wait for it.
This copy walks the keys in order instead, and each step first copies again what was committed behind its position.

The store's own file is untouched until one atomic rename replaces it with the complete, synced copy. After a crash the store is
therefore the old file or the new one, with the same rows, and an unfinished copy is removed at the next start.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import cast

import lmdb

DATA_NAME = "data.mdb"
_PREFIX = "copy-"

Row = tuple[bytes, bytes]
Pace = Callable[[Iterable[Row]], Iterable[Row]]
"""Passes rows through, and may pause between them."""


class CopyFailed(Exception):
    """The copy cannot be finished. The store is unchanged."""


def used_bytes(env: lmdb.Environment) -> int:
    """Return the size of the pages that hold rows. The rest of the file is free pages, which later commits reuse."""
    stat = env.stat()
    return int((stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]) * stat["psize"])


def read_used_bytes(directory: str) -> int | None:
    """Return `used_bytes` of a store that another process may have open, or None if it cannot be read. Takes no lock."""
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
    """One copy in progress. Only the thread that commits to the store may use it."""

    def __init__(self, directory: str, open_env: Callable[..., lmdb.Environment]) -> None:
        """Create an empty copy in the store's `directory`."""
        self._directory = directory
        # The lmdb package refuses to open a path twice, and the store may still be open under the path of an earlier copy.
        self._path = os.path.join(directory, _PREFIX + os.urandom(8).hex())
        self.env = open_env(self._path, subdir=False)
        self._position = b""
        self._changed: set[bytes] = set()

    def on_change(self, key: bytes) -> None:
        """Note that a commit writes or deletes `key`."""
        if key <= self._position:
            self._changed.add(key)

    def step(self, source: lmdb.Environment, size_bytes: int, pace: Pace) -> bool:
        """Copy the changed rows and about `size_bytes` of new ones, and sync. Return True if the copy now equals `source`."""
        with source.begin() as read, self.env.begin(write=True) as write:
            for key, _ in pace((key, b"") for key in sorted(self._changed)):
                if (current := read.get(key)) is None:
                    write.delete(key)
                else:
                    write.put(key, current)
            self._changed.clear()
            for key, value in pace(self._remaining(read)):
                if not write.put(key, value, append=True):
                    raise CopyFailed("the store's keys are out of order, so it is damaged")
                self._position = key
                size_bytes -= len(key) + len(value)
                if size_bytes <= 0:
                    return False
        copied = self.env.stat()["entries"]
        stored = source.stat()["entries"]
        if copied != stored:
            raise CopyFailed(f"the copy has {copied} rows, but the store counts {stored}")
        return True

    def _remaining(self, read: lmdb.Transaction) -> Iterator[Row]:
        cursor = read.cursor()
        if cursor.set_range(self._position + b"\0"):
            yield from cast("Iterator[Row]", cursor.iternext())

    def install(self) -> None:
        """Rename the copy over the store's files. The caller must sync the directory before the next commit."""
        # The lock file holds no data: LMDB initializes it again whenever no process has it open.
        os.rename(f"{self._path}-lock", os.path.join(self._directory, "lock.mdb"))
        os.rename(self._path, os.path.join(self._directory, DATA_NAME))
