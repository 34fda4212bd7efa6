"""Makes LMDB commits durable in small slices, so that the WAL's syncs never queue behind one (ADR 32).

LMDB's own sync hands all pages of a transaction to the disk at once. The store therefore commits only to the
page cache, and this module writes the pages back within the I/O budget.

The kernel may then write LMDB's meta pages, which are the first two of the file, before the pages that they
point to. A copy of the previous meta pages is therefore kept in the file `undo` for the duration of a commit.
A transaction never overwrites a page of its predecessor, so restoring that copy undoes it completely.

Invariants:
- The copy is durable before LMDB writes a meta page, and it is erased only after all pages are durable.
- The erasure is durable before the commit returns, so a commit that has returned is never undone.
- The copy is erased before another file replaces the store's.
- `undo` is locked while it holds the copy of a running commit, so no other process restores that copy.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import google_crc32c

from kvcommon import portable
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.io_budget import IoBudget

DATA_NAME = "data.mdb"
UNDO_NAME = "undo"
SCATTERED_SLICE_BYTES = 128 * 1024
"""The pages of one slice within the file, each of which may be one disk operation."""
APPENDED_SLICE_BYTES = 512 * 1024

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)

_HEADER = struct.Struct("<II")
"""The size of the copy, which is 0 if there is none, and its CRC-32C."""


def undo_interrupted_commit(directory: str, *, may_be_in_use: bool) -> None:
    """Restore the meta pages if a crash has interrupted a commit. Call this before LMDB opens the file.

    Nothing is opened for writing otherwise. With `may_be_in_use`, a running commit is not waited for.

    Raises:
        OutOfSpace: A copy-on-write file system has no space for the meta pages.
        OSError: A write or a sync failed.
    """
    with suppress(FileNotFoundError, BlockingIOError), open(os.path.join(directory, UNDO_NAME), "rb") as undo:
        fcntl.flock(undo, fcntl.LOCK_EX | (fcntl.LOCK_NB if may_be_in_use else 0))
        size_bytes, crc = _HEADER.unpack(undo.read(_HEADER.size).ljust(_HEADER.size, b"\0"))
        meta_pages = undo.read()[:size_bytes]
        # A torn copy means that LMDB had not begun to commit.
        if meta_pages and google_crc32c.value(meta_pages) == crc:
            _overwrite(os.path.join(directory, DATA_NAME), meta_pages)
            _erase(undo.name)


def _overwrite(path: str, data: bytes) -> None:
    """Durably replace the start of a file that exists. On Btrfs, even that may raise `OutOfSpace`."""
    try:
        with open(path, "r+b") as file:
            file.write(data)
            file.flush()
            portable.sync_data(file.fileno())
    except OSError as error:
        if error.errno in NO_SPACE:
            raise OutOfSpace(f"no space to write {path}; free some space on its file system") from error
        raise


def _erase(undo_path: str) -> None:
    """Durably erase the copy. Without space for that, truncate the file, which frees space instead."""
    try:
        _overwrite(undo_path, bytes(_HEADER.size))
    except OutOfSpace:
        with open(undo_path, "wb") as undo:
            portable.sync_file(undo.fileno())


class Start:
    """The state of a file when a transaction begins. A large one writes pages before its commit."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.file_bytes = os.stat(path).st_size
        self.written_bytes = portable.bytes_written_by_thread()


class WriteBack:
    """Syncs the LMDB files in a store's directory. Only the thread that commits may use it."""

    def __init__(self, directory: str, page_bytes: int, budget: IoBudget) -> None:
        """Allocate `undo`, so that a commit on a full disk needs no space for it. Raises OSError.

        The caller must sync the directory.
        """
        self._undo_path = os.path.join(directory, UNDO_NAME)
        self._meta_bytes = 2 * page_bytes
        self._budget = budget
        is_new = not os.path.exists(self._undo_path)
        with open(self._undo_path, "ab", buffering=0) as undo:
            try:
                undo.write(bytes(max(0, _HEADER.size + self._meta_bytes - undo.tell())))
            except OSError as error:  # A file that `_erase` has truncated can grow with the next commit.
                if is_new or error.errno not in NO_SPACE:
                    raise
            # After a kill, the last erasure may be only in the page cache, and the node will rely on it.
            portable.sync_data(undo.fileno())

    @contextmanager
    def atomically(self, start: Start) -> Iterator[None]:
        """Make the block's one commit to the store durable, or else undo it at the next start.

        If the block raises, the commit must have had no effect.

        Raises:
            OutOfSpace: A copy-on-write file system has no space for the copy. The block has not run.
            OSError: A write or a sync failed.
        """
        with open(self._undo_path, "rb") as undo:
            fcntl.flock(undo, fcntl.LOCK_EX)
            with open(start.path, "rb", buffering=0) as data:
                meta_pages = os.pread(data.fileno(), self._meta_bytes, 0)
            header = _HEADER.pack(len(meta_pages), google_crc32c.value(meta_pages))
            _overwrite(self._undo_path, header + meta_pages)
            with self.syncing(start):
                yield
            self.erase()

    def erase(self) -> None:
        """Durably erase the copy. That of a failed commit is harmless until the file is replaced."""
        _erase(self._undo_path)

    @contextmanager
    def syncing(self, start: Start) -> Iterator[None]:
        """Make what this thread has written to a file by the end of the block durable. Raises OSError."""
        # A descriptor reports the write errors that occur after it was opened.
        with open(start.path, "r+b", buffering=0) as file:
            yield
            descriptor = file.fileno()
            written_bytes = portable.bytes_written_by_thread() - start.written_bytes
            if written_bytes > SCATTERED_SLICE_BYTES:
                new_bytes = os.fstat(descriptor).st_size
                for offset, size_bytes in _slices(start.file_bytes, new_bytes, written_bytes):
                    began = time.perf_counter()
                    portable.write_back(descriptor, offset, size_bytes)
                    if rest := self._budget.rest_after(time.perf_counter() - began):
                        time.sleep(rest)
            portable.sync_data(descriptor)


def _slices(old_bytes: int, new_bytes: int, written_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield offsets and sizes that cover a file, assuming that its reused pages are spread evenly."""
    reused_bytes = max(written_bytes - (new_bytes - old_bytes), SCATTERED_SLICE_BYTES)
    step = max(old_bytes * SCATTERED_SLICE_BYTES // reused_bytes, SCATTERED_SLICE_BYTES)
    for offset in range(0, old_bytes, step):
        yield offset, min(step, old_bytes - offset)
    for offset in range(old_bytes, new_bytes, APPENDED_SLICE_BYTES):
        yield offset, APPENDED_SLICE_BYTES
