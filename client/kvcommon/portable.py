"""The calls that only some operating systems have, each with a fallback for the others.

All other modules of the server and the playground need only POSIX, and those of the SDK and of kvctl's remote
commands do not need even that. `tests/lint/test_portability.py` checks this.

The functions test for a feature and not for the name of a system, so the fallbacks can be tested on Linux.
Every command imports this module, so it imports slow modules only where it needs them.
"""

from __future__ import annotations

import errno
import functools
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

try:
    import fcntl
except ImportError:
    fcntl = None  # type: ignore[assignment]

if TYPE_CHECKING:
    import ctypes
    import selectors

IS_POSIX = hasattr(os, "fork") and hasattr(signal, "pthread_sigmask")
"""False on Windows, whose processes cannot be forked, paused or asked to stop with a signal."""
TERMINATION_SIGNALS = (signal.SIGTERM, signal.SIGHUP) if hasattr(signal, "SIGHUP") else (signal.SIGTERM,)
PROC = Path("/proc")
CGROUPS = Path("/sys/fs/cgroup")
"""Only Linux has these two directories, so every reader must handle OSError."""

_ACL = "system.posix_acl_access"
_OWN_DESCRIPTORS = PROC / "self/fd"
_ZEROS_SIZE_BYTES = 1 << 20
_UNSUPPORTED = (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY, errno.EOPNOTSUPP)
_WRITE_AND_WAIT = 7
"""All three flags of sync_file_range(2)."""
_GET_FILE_FLAGS = 0x80086601
_SET_FILE_FLAGS = 0x40086602
_NO_COPY_ON_WRITE = 0x00800000
_M_ARENA_MAX = -8
_PR_SET_PDEATHSIG = 1
_PR_SET_TIMERSLACK = 29
_PR_SET_CHILD_SUBREAPER = 36
_TIMER_SLACK_NS = 1_000


# Files.


def sync_file(descriptor: int) -> None:
    """Make a file's data and metadata, or a directory's entries, survive a power failure. Raises OSError."""
    if hasattr(fcntl, "F_FULLFSYNC"):  # The fsync of macOS leaves the data in the drive's volatile cache.
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # After an I/O error, a second sync could report success for data that is lost.
            if error.errno not in _UNSUPPORTED:
                raise
            _warn_of_weak_sync()
    os.fsync(descriptor)


@functools.cache
def _warn_of_weak_sync() -> None:
    import logging

    logging.getLogger(__name__).warning(
        "the file system does not support F_FULLFSYNC, so a power failure may lose data that was synced; "
        "use a directory on a local disk"
    )


def sync_data(descriptor: int) -> None:
    """Make a file's data durable, if possible without writing its modification time. Raises OSError."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def open_direct(name: str, directory: int) -> int:
    """Open a file for aligned writes that bypass the page cache and are durable when they return.

    Raises OSError, with EINVAL or ENOTSUP if the system or the file system has no such writes.
    """
    if hasattr(os, "O_DIRECT"):
        return os.open(name, os.O_WRONLY | os.O_CLOEXEC | os.O_DIRECT | os.O_DSYNC, dir_fd=directory)
    raise OSError(errno.ENOTSUP, "this system has no direct I/O")


def sync_directory(path: str | Path) -> None:
    """Make the names in a directory durable, except on Windows, which has no such call. Raises OSError."""
    if IS_POSIX:
        with _opened(path, os.O_RDONLY | os.O_DIRECTORY) as descriptor:
            sync_file(descriptor)


def write_back(descriptor: int, offset: int, size_bytes: int) -> None:
    """Write a file's dirty pages in a range to the drive and wait, if the system can do that.

    This makes nothing durable, but it shortens the next sync. Raises OSError for an I/O error, which that
    sync would not report again.
    """
    import ctypes

    function = _c_function("sync_file_range")
    if function and function(descriptor, ctypes.c_int64(offset), ctypes.c_int64(size_bytes), _WRITE_AND_WAIT):
        number = ctypes.get_errno()
        if number not in (*_UNSUPPORTED, errno.ENOSYS, errno.EPERM):
            raise OSError(number, os.strerror(number))


def bytes_written_by_thread() -> int:
    """Return the bytes that this thread has passed to write calls, or 0 if the system does not tell."""
    try:
        return int((PROC / "thread-self/io").read_bytes().partition(b"wchar:")[2].split()[0])
    except OSError, IndexError:
        return 0


def preallocate(descriptor: int, offset: int, size_bytes: int) -> None:
    """Extend a file of length `offset` by `size_bytes` of allocated zeros. Raises OSError."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, offset, size_bytes)
        return
    # ftruncate would leave a hole, so a full disk would be noticed only by a later write.
    zeros = memoryview(bytes(min(size_bytes, _ZEROS_SIZE_BYTES)))
    end = offset + size_bytes
    while offset < end:
        offset += os.pwrite(descriptor, zeros[: end - offset], offset)


def disable_copy_on_write(directory: Path) -> None:
    """Make Btrfs overwrite the future files of a directory in place, as `chattr +C` does.

    Other file systems reject the request, which is ignored.
    """
    with suppress(OSError), _opened(directory, os.O_RDONLY) as descriptor:
        flags = int.from_bytes(fcntl.ioctl(descriptor, _GET_FILE_FLAGS, bytes(8))[:4], sys.byteorder)
        if not flags & _NO_COPY_ON_WRITE:
            wanted = (flags | _NO_COPY_ON_WRITE).to_bytes(4, sys.byteorder)
            fcntl.ioctl(descriptor, _SET_FILE_FLAGS, wanted + bytes(4))


def create_unnamed_file(directory: Path, mode: int) -> int | None:
    """Open a new file that has no name until `name_file`. Return None if that is not supported."""
    if hasattr(os, "O_TMPFILE") and os.path.isdir(_OWN_DESCRIPTORS):
        with suppress(OSError):  # Some file systems, such as NFS, do not support it.
            return os.open(directory, os.O_RDWR | os.O_TMPFILE, mode)
    return None


def name_file(descriptor: int, path: Path) -> None:
    """Give a name to a file from `create_unnamed_file`."""
    # Without a directory descriptor, Python before 3.13 calls link(2), which does not follow symbolic links.
    with _opened(path.parent, os.O_RDONLY) as directory:
        os.link(_OWN_DESCRIPTORS / str(descriptor), path.name, dst_dir_fd=directory)


def copy_acl(source: Path, descriptor: int) -> None:
    """Give an open file the access control list of `source`, where that is supported and permitted."""
    if hasattr(os, "setxattr"):
        with suppress(OSError):
            os.removexattr(descriptor, _ACL)  # The file may have inherited the directory's default ACL.
        with suppress(OSError):
            os.setxattr(descriptor, _ACL, os.getxattr(source, _ACL))


@contextmanager
def directory_lock(path: Path) -> Iterator[None]:
    """Hold an exclusive lock on a directory, if its file system has locks.

    Raises:
        BlockingIOError: Another process holds the lock.
    """
    if fcntl is not None:
        with _opened(path, os.O_RDONLY) as descriptor:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise
            except OSError:
                pass  # Some network file systems cannot lock a directory.
            yield
    elif sys.platform == "win32":
        import msvcrt

        with _opened(path / ".lock", os.O_RDWR | os.O_CREAT) as descriptor:
            try:
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
            except PermissionError:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None
            yield
    else:
        yield


@contextmanager
def _opened(path: str | Path, flags: int) -> Iterator[int]:
    descriptor = os.open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


# Time and sockets.


def boot_time() -> float:
    """Return seconds on a clock that keeps running while the machine is suspended, if one exists."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if hasattr(time, "CLOCK_MONOTONIC"):  # On macOS this clock runs during sleep, unlike `time.monotonic`.
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()


def read_time_status(timex: ctypes.Structure) -> int:
    """Fill a struct timex with adjtimex(2), and return the clock's state. Raises OSError."""
    import ctypes

    adjtimex = _c_function("adjtimex")
    if adjtimex is None:
        raise OSError("this system has no adjtimex")
    state: int = adjtimex(ctypes.byref(timex))
    if state < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return state


def precise_selector() -> selectors.BaseSelector | None:
    """Return a selector whose timeouts are accurate to about 50 µs on this thread, or None without epoll.

    Python rounds timeouts up to whole milliseconds for epoll_wait(2). This selector instead waits on the
    epoll descriptor with select(2), which takes microseconds. The thread's timer slack is lowered from 50 µs.
    """
    import select
    import selectors

    if not hasattr(selectors, "EpollSelector"):
        return None

    class PreciseSelector(selectors.EpollSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            if timeout is None or timeout > 0:
                select.select([self], [], [], timeout)
            return super().select(0)

    _prctl(_PR_SET_TIMERSLACK, _TIMER_SLACK_NS)
    return PreciseSelector()


def enable_tcp_keepalive(sock: Any, idle_s: int, interval_s: int, probes: int) -> None:
    """Let the kernel probe a connection after `idle_s`, and end it after `probes` unanswered probes."""
    import socket

    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    with suppress(OSError, AttributeError):  # Other systems lack some options, and so do Unix sockets.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in ((idle, idle_s), ("TCP_KEEPINTVL", interval_s), ("TCP_KEEPCNT", probes)):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


# Processes.


def boot_id() -> str:
    """Return the machine's boot id, or an empty string if the system does not provide one."""
    try:
        return (PROC / "sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def initial_environment() -> dict[bytes, bytes]:
    """Return the environment with which this process started, or else the current one."""
    try:
        entries = (PROC / "self/environ").read_bytes().split(b"\0")
    except OSError:
        return dict(os.environb)
    return {name: value for name, _, value in (entry.partition(b"=") for entry in entries) if name}


def become_subreaper() -> bool:
    """Adopt orphaned descendants from now on. Return False if the system cannot do that."""
    return _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def die_with_parent() -> None:
    """Let the kernel kill this process when its parent ends, if the system can do that."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


@contextmanager
def signals_deferred(numbers: Iterable[int]) -> Iterator[None]:
    """Delay the given signals until the end of the block. On POSIX, other threads must block them too."""
    if hasattr(signal, "pthread_sigmask"):
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    pending: set[int] = set()
    handlers = {number: signal.signal(number, lambda caught, _: pending.add(caught)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for number in pending:
            signal.raise_signal(number)


def _prctl(option: int, value: int) -> bool:
    import ctypes

    prctl = _c_function("prctl")
    return prctl is not None and not prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


@functools.cache
def _c_function(name: str) -> Any:
    """Return a function of the C library, or None if it has none of that name."""
    import ctypes

    return getattr(ctypes.CDLL(None, use_errno=True), name, None) if IS_POSIX else None


# Memory.


def resident_memory_bytes() -> int:
    """Return the resident memory of this process. Without /proc, return its peak so far."""
    try:
        return int((PROC / "self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        import resource

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def cpu_statistics_files(proc: Path = PROC, cgroups: Path = CGROUPS) -> list[Path]:
    """Find the CPU statistics of the control groups that may limit this process.

    Args:
        proc: The mount point of procfs.
        cgroups: The mount point of the control groups.

    Returns:
        The file `cpu.stat` of the process's group and of each group above it. There are none outside Linux.
    """
    found = []
    with suppress(OSError):
        for line in (proc / "self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "cpu" in controllers.split(","):
                group = Path(path.removeprefix("/"))
                found += [cgroups / controllers / name / "cpu.stat" for name in (group, *group.parents)]
    return [file for file in found if os.path.exists(file)]


def limit_to_one_heap() -> None:
    """Make all later threads allocate from glibc's main arena. Other C libraries are left alone."""
    if _c_function("malloc_trim") is not None:
        _c_function("mallopt")(_M_ARENA_MAX, 1)


def trim_heap() -> None:
    """Return free heap pages to the kernel. Only glibc needs this, as it keeps arenas at their peak size."""
    import ctypes

    if (malloc_trim := _c_function("malloc_trim")) is not None:
        malloc_trim(ctypes.c_size_t(0))


def maps_of(path: str) -> list[tuple[int, int]]:
    """Return the address and length of each of this process's maps of a file. Without /proc, find none."""
    maps = []
    with suppress(OSError):
        for line in (PROC / "self/maps").read_bytes().splitlines():
            fields = line.split(maxsplit=5)
            if fields[-1] == os.fsencode(path):
                start, end = (int(address, 16) for address in fields[0].split(b"-"))
                maps.append((start, end - start))
    return maps


def set_read_ahead(maps: Iterable[tuple[int, int]], *, is_on: bool) -> None:
    """Turn the kernel's read-ahead on or off for maps that `maps_of` has found."""
    import ctypes
    import mmap

    for address, length in maps:
        advice = mmap.MADV_NORMAL if is_on else mmap.MADV_RANDOM
        _c_function("madvise")(ctypes.c_void_p(address), ctypes.c_size_t(length), advice)


def residency_test() -> Callable[[int, int], bool]:
    """Return a function that tells whether mapped pages, given by address and length, are all in memory.

    The function keeps the GIL, because it never waits. It returns False for an address that is not mapped.
    """
    import ctypes
    import mmap

    mincore = ctypes.PyDLL(None).mincore
    mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)
    one_page = ctypes.c_ubyte()
    one_page_address = ctypes.addressof(one_page)

    def is_resident(address: int, length: int) -> bool:
        length += address % mmap.PAGESIZE
        address -= address % mmap.PAGESIZE
        if length <= mmap.PAGESIZE:
            return not mincore(address, length, one_page_address) and one_page.value & 1 == 1
        pages = (ctypes.c_ubyte * -(-length // mmap.PAGESIZE))()
        return not mincore(address, length, pages) and all(state & 1 for state in bytes(pages))

    return is_resident


def disable_read_ahead(descriptor: int) -> None:
    """Make reads of a file descriptor fetch only what they ask for, where the system allows that."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)


def read_in_background(descriptor: int, offset: int, size_bytes: int) -> None:
    """Ask the kernel to read a part of a file into the page cache, where the system allows that."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, offset, size_bytes, os.POSIX_FADV_WILLNEED)
