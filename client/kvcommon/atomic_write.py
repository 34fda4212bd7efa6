"""Replaces a file atomically while preserving its permissions."""

from __future__ import annotations

import errno
import io
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from kvcommon import portable

_SYMLINKS_MAX = 40
_WRITE_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EPIPE, errno.EIO, errno.EBADF)


@contextmanager
def atomic_write(path: Path, mode: int = 0o666) -> Iterator[BinaryIO]:
    """Open a file that replaces `path` when the block succeeds. If the block fails, `path` is unchanged.

    A symbolic link is followed. A FIFO, a device or a descriptor such as /dev/fd/3 is written directly.
    Otherwise the file's descriptor can also be read, so that the block can check what it has written.

    Args:
        path: The target. An existing file keeps its mode, and its owner and group where permitted.
        mode: The mode of a new file, before the umask is applied.

    Raises:
        OSError: The file cannot be written. The error names `path`.
    """
    try:
        descriptor = descriptor_named(path)
        if descriptor is not None or (path.exists() and not path.is_file()):
            with _errors_for(path):
                direct = open(path if descriptor is None else os.dup(descriptor), "wb")  # noqa: SIM115
            with direct:
                try:
                    yield direct
                except KeyboardInterrupt:
                    direct.raw.close()  # A flush could wait forever for the reader of a pipe.
                    raise
        else:
            yield from _replace(path, mode)
    except OSError as error:
        if error.filename is None and error.errno in _WRITE_ERRORS:
            error.filename = str(path)
        raise


def descriptor_named(path: Path) -> int | None:
    """Return the file descriptor that a path such as /dev/stdout or /dev/fd/3 refers to, or None."""
    for _ in range(_SYMLINKS_MAX):
        if path.name.isdecimal() and os.path.realpath(path.parent) == os.path.realpath("/dev/fd"):
            return int(path.name)
        if not path.is_symlink():
            return None
        path = path.parent / path.readlink()
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))


def sync(target: BinaryIO) -> None:
    """Flush `target`, and fsync it if it is a regular file."""
    target.flush()
    with suppress(io.UnsupportedOperation):
        if stat.S_ISREG(os.fstat(target.fileno()).st_mode):
            portable.sync_file(target.fileno())


def _replace(path: Path, mode: int) -> Iterator[BinaryIO]:
    target = path.resolve()
    # The name is random because two processes may write the same target, and short enough for any target.
    temporary = target.with_name(f"{target.name[:50]}.{os.urandom(4).hex()}.part")
    with ExitStack() as stack:
        with _errors_for(path):
            if portable.IS_POSIX:  # A directory that cannot be opened cannot be synced, so fail at once.
                os.close(os.open(target.parent, os.O_RDONLY))
            stack.callback(temporary.unlink, missing_ok=True)
            exists = target.exists()
            descriptor, is_named = _create(temporary, 0o600 & target.stat().st_mode if exists else mode)
            file = stack.enter_context(open(descriptor, "wb"))
            if exists and hasattr(os, "fchown"):  # On Windows, the directory determines the permissions.
                _copy_permissions(target, descriptor)
        yield file
        with _errors_for(path):
            file.flush()
            portable.sync_file(descriptor)
            if not is_named:
                portable.name_file(descriptor, temporary)
            file.close()  # Windows cannot rename an open file.
            os.replace(temporary, target)
            portable.sync_directory(target.parent)


def _create(temporary: Path, mode: int) -> tuple[int, bool]:
    """Create the temporary file, and return its descriptor and whether it has a name.

    An unnamed file is preferred because it disappears even after SIGKILL.
    """
    if (descriptor := portable.create_unnamed_file(temporary.parent, mode)) is not None:
        return descriptor, False
    return os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode), True


def _copy_permissions(source: Path, descriptor: int) -> None:
    """Copy the owner, group, ACL and mode where permitted, without ever granting more access."""
    old = source.stat()
    mode = stat.S_IMODE(old.st_mode)
    for owner, group in ((-1, old.st_gid), (old.st_uid, -1)):
        with suppress(OSError):
            os.fchown(descriptor, owner, group)
    if os.fstat(descriptor).st_gid != old.st_gid:
        mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3  # The new group gets no more than all other users.
    else:
        portable.copy_acl(source, descriptor)
    with suppress(OSError):
        os.fchmod(descriptor, mode)


@contextmanager
def _errors_for(path: Path) -> Iterator[None]:
    """Make an OSError report the user's path instead of the temporary file."""
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
