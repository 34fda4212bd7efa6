"""The file system interface of the storage engine, and its implementation on the operating system.

A `Disk` manages the files of one data directory, the quota, and the ballast, which is a file that reserves
space for emergencies. A failed write or sync is never retried. After an I/O error the page cache may differ
from the disk (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020), so the error
is permanent.

Invariants:
- Once a write has raised `DiskFailed`, every later write raises it too. Reads remain possible.
- `OutOfSpace` means that nothing has changed. Only `preallocate` raises it, never a write to preallocated
  space.
- Preallocated space is reserved on the disk and reads as zeros until it is written.

The WAL relies on this failure model: after a power failure, each sector of `SECTOR_SIZE_BYTES` that was being
written holds either its old or its new content. A write that spans several sectors may therefore be torn: any
subset of its sectors may have reached the disk.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from kvcommon import portable
from kvnode.invariant import invariant

SECTOR_SIZE_BYTES: Final = 512
"""The smallest unit that disks write atomically. Disks with larger sectors also satisfy the model."""
BLOCK_SIZE_BYTES: Final = 4096
"""A write of whole blocks needs no read of their old contents, and is aligned for direct I/O."""
_BUFFER_SIZE_BYTES: Final = 1024 * 1024
"""The aligned buffer for direct I/O. Larger writes gain nothing from it, and use the page cache."""
BALLAST_NAME = "ballast"
RETAINED_PREFIX: Final = "log-retained-"
"""The prefix of the WAL segments that only lagging followers need. Any thread may delete them at any time."""


class DiskFailed(Exception):
    """An I/O operation failed. The state on disk is unknown, so the node must stop."""


class OutOfSpace(Exception):
    """The disk or the quota is full. Nothing was written."""


class DiskUsage(NamedTuple):
    """One measurement of a data directory and its file system, in bytes."""

    free_bytes: int
    """The free space in the file system, regardless of the quota."""
    quota_bytes: int
    """The quota of the data directory, or 0 if there is none."""
    sizes: dict[str, int]
    """The disk space of each directory entry, including the ballast and whole subdirectories."""

    @property
    def available_bytes(self) -> int:
        """The free space in the file system or the rest of the quota, whichever is smaller."""
        if not self.quota_bytes:
            return self.free_bytes
        return min(self.free_bytes, self.quota_bytes - sum(self.sizes.values()))

    @property
    def retained_bytes(self) -> int:
        """The disk space of the retained WAL segments."""
        return sum(size_bytes for name, size_bytes in self.sizes.items() if name.startswith(RETAINED_PREFIX))


def lock_directory(directory: str | Path) -> int:
    """Take an exclusive lock on `directory`, and return the file descriptor that holds it.

    The lock lasts until the descriptor is closed or the process ends. Raises OSError if another process holds
    it.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise OSError(
            f"the data directory {directory} is in use by another process: "
            "stop that process, or give this node its own directory"
        ) from None
    return descriptor


class Disk(Protocol):
    """The file operations that the WAL needs.

    Names are file names within one directory. Different threads may use different files concurrently.

    An I/O error while reading or modifying a file raises `DiskFailed`, except that `preallocate` raises
    `OutOfSpace` on a full disk. Listing or measuring files, and opening one to read it, can raise `OSError`.
    """

    block_size_bytes: int
    """The multiple of `SECTOR_SIZE_BYTES` in which `write_durably` is fastest."""

    def names(self) -> list[str]:
        """Return the names of the files, sorted."""

    def size(self, name: str) -> int:
        """Return the file's length in bytes. Raises FileNotFoundError."""

    def read(self, name: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        """Read up to `size_bytes` from `offset`, by default to the end. Raises FileNotFoundError."""

    def preallocate(self, name: str, size_bytes: int, ignore_quota: bool = False) -> None:
        """Create or extend the file to at least `size_bytes`, reserving zero-filled space.

        The new length is durable, but a new file's name is not until `sync_directory`. Raises `OutOfSpace`
        without changing anything, but only after `release_retained` has not helped. `ignore_quota` is for
        the WAL, whose size the quota already includes.
        """

    def write(self, name: str, offset: int, data: bytes | bytearray) -> None:
        """Write within the preallocated space. The data is not durable until `sync`."""

    def sync(self, name: str) -> None:
        """Make the file's data durable (fdatasync)."""

    def write_durably(self, name: str, offset: int, data: bytes | bytearray) -> None:
        """Write within the preallocated space, and make that data durable. Only one thread may call this."""

    def sync_directory(self) -> None:
        """Make file creations, renames and removals durable."""

    def rename(self, name: str, new_name: str) -> None:
        """Rename a file atomically, replacing `new_name`. This is durable after `sync_directory`.

        Raises `OutOfSpace` without changing anything. A full XFS may have no space for the new name.
        """

    def remove(self, name: str) -> None:
        """Remove the file if it exists. This is durable after `sync_directory`."""

    def close(self, name: str) -> None:
        """Close the file's cached descriptor, if there is one."""

    def free_bytes(self) -> int:
        """Return the file system's free space or the rest of the quota, whichever is smaller."""

    def usage(self) -> DiskUsage:
        """Measure the directory and the file system."""

    def release_ballast(self) -> None:
        """Delete the ballast, so that a flush and a WAL truncation can complete on a full disk."""

    def restore_ballast(self) -> bool:
        """Try to recreate the ballast. Return False if there is not enough space."""

    def random_bytes(self, size_bytes: int) -> bytes:
        """Return unpredictable bytes. The simulator derives them from its seed."""


def release_retained(disk: Disk) -> bool:
    """Delete all retained WAL segments, because their space is needed. Return True if there were any.

    This can take seconds, so it must not run on the event loop.
    """
    names = [name for name in disk.names() if name.startswith(RETAINED_PREFIX)]
    for name in names:
        disk.remove(name)
    return bool(names)


def retry_if_full[T](disk: Disk, transaction: Callable[[], T]) -> T:
    """Run a transaction of the store. If it does not fit, release the retained segments and run it again.

    The failure itself helps too, because it makes the pages that the previous transaction freed usable.
    """
    try:
        return transaction()
    except OutOfSpace:
        release_retained(disk)
        return transaction()


class RealDisk:
    """A `Disk` on the operating system's file system.

    Args:
        directory: The data directory, which is created if it is missing.
        quota_bytes: The limit on the allocated blocks of everything under the directory. 0 means no quota.
        ballast_size_bytes: The size of the ballast, or 0 for none. It is not an error if the ballast does not
            fit, which `restore_ballast` reports.
    """

    def __init__(self, directory: str | Path, quota_bytes: int = 0, ballast_size_bytes: int = 0) -> None:
        self._path = os.fspath(directory)
        self.quota_bytes = quota_bytes
        """The quota, which may be changed at any time."""
        self._ballast_size_bytes = ballast_size_bytes
        self._failed: str | None = None
        self.block_size_bytes = BLOCK_SIZE_BYTES
        self._fds: dict[str, int] = {}
        self._direct_fds: dict[str, int] = {}
        self._has_direct_io = True
        self._buffer = memoryview(mmap.mmap(-1, _BUFFER_SIZE_BYTES))
        os.makedirs(self._path, exist_ok=True)
        self._directory_fd = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY)
        # Preallocated space and the reuse of free pages would not survive a full disk otherwise.
        portable.disable_copy_on_write(Path(directory))
        self.restore_ballast()

    def names(self) -> list[str]:
        with os.scandir(self._path) as entries:
            names = [entry.name for entry in entries if entry.is_file(follow_symlinks=False)]
        return sorted(name for name in names if name != BALLAST_NAME)

    def size(self, name: str) -> int:
        return os.stat(name, dir_fd=self._directory_fd).st_size

    def read(self, name: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        with open(os.path.join(self._path, name), "rb", buffering=0) as file:
            try:
                file.seek(offset)
                wanted = max(0, os.fstat(file.fileno()).st_size - offset)
                wanted = wanted if size_bytes is None else min(wanted, size_bytes)
                parts: list[bytes] = []
                while wanted > 0 and (part := file.read(wanted)):
                    parts.append(part)
                    wanted -= len(part)
            except OSError as error:
                raise DiskFailed(
                    f"cannot read {self._path_of(name)}: {error.strerror}. Check the disk (kernel log, SMART)"
                ) from error
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def preallocate(self, name: str, size_bytes: int, ignore_quota: bool = False) -> None:
        try:
            self._preallocate(name, size_bytes, ignore_quota)
        except OutOfSpace:
            if not release_retained(self):
                raise
            self._preallocate(name, size_bytes, ignore_quota)

    def _preallocate(self, name: str, size_bytes: int, ignore_quota: bool) -> None:
        self._check()
        try:
            old_size_bytes = self.size(name)
        except FileNotFoundError:
            old_size_bytes = -1
        if size_bytes <= old_size_bytes:
            return
        missing = size_bytes - max(0, old_size_bytes)
        if self.quota_bytes and not ignore_quota and self.quota_bytes - self.used_bytes() < missing:
            raise OutOfSpace(
                f"{self._path_of(name)}: {missing} more bytes would exceed "
                f"the quota of {self.quota_bytes} bytes"
            )
        fd = -1
        try:
            fd = self._open(name)
            if missing:
                portable.preallocate(fd, max(0, old_size_bytes), missing)
            portable.sync_file(fd)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                self._undo_preallocate(name, fd, old_size_bytes)
                raise OutOfSpace(f"{self._path_of(name)}: no space for {missing} more bytes") from error
            raise self._fail(f"cannot reserve {missing} bytes in {self._path_of(name)}", error) from error

    def _undo_preallocate(self, name: str, fd: int, old_size_bytes: int) -> None:
        if fd < 0:
            return
        try:
            if old_size_bytes >= 0:
                os.ftruncate(fd, old_size_bytes)
            else:
                self.close(name)
                os.unlink(name, dir_fd=self._directory_fd)
        except OSError as error:
            raise self._fail(f"cannot release the space of {self._path_of(name)}", error) from error

    def write(self, name: str, offset: int, data: bytes | bytearray) -> None:
        self._check()
        try:
            fd = self._open(name)
            written = os.pwrite(fd, data, offset)
            while written < len(data):
                written += os.pwrite(fd, memoryview(data)[written:], offset + written)
        except OSError as error:
            raise self._fail(f"cannot write {self._path_of(name)}", error) from error

    def sync(self, name: str) -> None:
        self._check()
        try:
            portable.sync_data(self._open(name))
        except OSError as error:
            raise self._fail(f"cannot sync {self._path_of(name)}", error) from error

    def write_durably(self, name: str, offset: int, data: bytes | bytearray) -> None:
        self._check()
        is_suitable = len(data) <= _BUFFER_SIZE_BYTES and not (offset | len(data)) % BLOCK_SIZE_BYTES
        if not (is_suitable and self._has_direct_io and self._write_directly(name, offset, data)):
            self.write(name, offset, data)
            self.sync(name)

    def _write_directly(self, name: str, offset: int, data: bytes | bytearray) -> bool:
        """Write and sync with one system call. Return False if the file system cannot do that."""
        try:
            if name not in self._direct_fds:
                self._direct_fds[name] = portable.open_direct(name, self._directory_fd)
            aligned = self._buffer[: len(data)]
            aligned[:] = data
            return os.pwrite(self._direct_fds[name], aligned, offset) == len(data)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP):
                raise self._fail(f"cannot write {self._path_of(name)}", error) from error
            self._has_direct_io = False
            return False

    def sync_directory(self) -> None:
        self._check()
        try:
            portable.sync_file(self._directory_fd)
        except OSError as error:
            raise self._fail(f"cannot sync the directory {self._path}", error) from error

    def rename(self, name: str, new_name: str) -> None:
        self._check()
        self.close(new_name)
        try:
            os.rename(name, new_name, src_dir_fd=self._directory_fd, dst_dir_fd=self._directory_fd)
        except OSError as error:
            message = f"cannot rename {self._path_of(name)} to {new_name}"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise OutOfSpace(f"{message}: {error.strerror}") from error
            raise self._fail(message, error) from error
        for fds in (self._fds, self._direct_fds):
            if (fd := fds.pop(name, None)) is not None:
                fds[new_name] = fd

    def remove(self, name: str) -> None:
        self._check()
        self.close(name)
        try:
            os.unlink(name, dir_fd=self._directory_fd)
        except FileNotFoundError:
            return
        except OSError as error:
            raise self._fail(f"cannot remove {self._path_of(name)}", error) from error

    def close(self, name: str) -> None:
        for fds in (self._fds, self._direct_fds):
            if (fd := fds.pop(name, None)) is not None:
                os.close(fd)

    def close_all(self) -> None:
        """Close every file and the directory. The object cannot be used afterwards."""
        for name in [*self._fds, *self._direct_fds]:
            self.close(name)
        if self._directory_fd >= 0:
            os.close(self._directory_fd)
            self._directory_fd = -1

    def free_bytes(self) -> int:
        status = os.statvfs(self._path)
        free = status.f_bavail * status.f_frsize
        if self.quota_bytes:
            free = min(free, self.quota_bytes - self.used_bytes())
        return max(0, free)

    def usage(self) -> DiskUsage:
        status = os.statvfs(self._path)
        return DiskUsage(status.f_bavail * status.f_frsize, self.quota_bytes, _sizes(self._path))

    def used_bytes(self) -> int:
        """Return the disk space of all files under the directory. This takes microseconds per file."""
        return sum(_sizes(self._path).values())

    def release_ballast(self) -> None:
        self.remove(BALLAST_NAME)

    def restore_ballast(self) -> bool:
        if not self._ballast_size_bytes:
            return True
        try:
            self.preallocate(BALLAST_NAME, self._ballast_size_bytes)
        except OutOfSpace:
            return False
        finally:
            self.close(BALLAST_NAME)
        return True

    def random_bytes(self, size_bytes: int) -> bytes:
        return os.urandom(size_bytes)

    def _open(self, name: str) -> int:
        fd = self._fds.get(name)
        if fd is None:
            invariant("/" not in name, f"file name {name} must not contain a slash")
            fd = os.open(name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640, dir_fd=self._directory_fd)
            self._fds[name] = fd
        return fd

    def _path_of(self, name: str) -> str:
        return os.path.join(self._path, name)

    def _check(self) -> None:
        if self._failed is not None:
            raise DiskFailed(self._failed)

    def _fail(self, message: str, error: OSError) -> DiskFailed:
        self._failed = (
            f"{message}: {error.strerror}. "
            "Stop the node, check the disk (kernel log, SMART), then start it again"
        )
        return DiskFailed(self._failed)


def _sizes(path: str) -> dict[str, int]:
    """Return the disk space of each entry of a directory.

    Entries that disappear during the scan or are not readable, such as `lost+found`, are skipped.
    """
    sizes = {}
    with os.scandir(path) as entries:
        for entry in entries:
            with suppress(FileNotFoundError, PermissionError):
                sizes[entry.name] = entry.stat(follow_symlinks=False).st_blocks * 512
                if entry.is_dir(follow_symlinks=False):
                    sizes[entry.name] += sum(_sizes(entry.path).values())
    return sizes


class ReadOnlyDisk(RealDisk):
    """A `RealDisk` that silently ignores all modifications."""

    def preallocate(self, name: str, size_bytes: int, ignore_quota: bool = False) -> None:
        pass

    def write(self, name: str, offset: int, data: bytes | bytearray) -> None:
        pass

    def sync(self, name: str) -> None:
        pass

    def write_durably(self, name: str, offset: int, data: bytes | bytearray) -> None:
        pass

    def sync_directory(self) -> None:
        pass

    def rename(self, name: str, new_name: str) -> None:
        pass

    def remove(self, name: str) -> None:
        pass
