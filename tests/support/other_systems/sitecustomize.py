"""Removes the names and files that the system in IMITATED_SYSTEM lacks, when Python starts on Linux."""

from __future__ import annotations

import errno
import functools
import os
import re
import sys
from importlib import import_module
from typing import Any

LINUX_ONLY = {
    "ctypes": "adjtimex malloc_trim mallopt memfd_create prctl",
    "fcntl": "F_[GS]ETPIPE_SZ F_OFD_.*",
    "mmap": "MADV_(NO)?HUGEPAGE MAP_POPULATE",
    "os": "O_DIRECT O_NOATIME O_PATH O_TMPFILE copy_file_range eventfd.* fdatasync [gs]etres[gu]id .*xattr "
    "memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate sched_[gs]et.* splice unshare waitid",
    "resource": "RUSAGE_THREAD prlimit",
    "select": "EPOLL.* POLLRDHUP epoll",
    "selectors": "EpollSelector",
    "signal": "SIGPWR SIGRTM.* pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": "MSG_MORE MSG_NOSIGNAL SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE "
    "TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
"""Patterns of the names that macOS lacks, by module. Those under "ctypes" are functions of the C library."""
LINUX_FILES = re.compile(r"/(proc|sys)(/|$)")
POSIX_ONLY = {
    "os": "EX_CONFIG O_CLOEXEC O_DIRECTORY O_NONBLOCK environb fchmod f?chown fork gete?[gu]id "
    "getpg.* killpg pread pwrite register_at_fork [gs]et_blocking setsid f?statvfs sysconf tcgetpgrp uname",
    "select": "POLL.* poll",
    "selectors": "PollSelector",
    "signal": "SIG(ALRM|BUS|CHLD|CONT|HUP|KILL|PIPE|QUIT|STOP|SYS|TRAP|TSTP|TTIN|TTOU|USR.|WINCH|XFSZ) "
    "SIG_(UN)?BLOCK SIG_SETMASK alarm pthread_.* setitimer",
    "socket": "AF_UNIX MSG_DONTWAIT SO_REUSEPORT",
    "time": "CLOCK_.* clock_.*",
}
"""Patterns of the further names that Windows lacks."""
POSIX_MODULES = ("fcntl", "grp", "pwd", "resource", "termios", "uvloop")
TICK_S = 1 / 64
"""The resolution of `time.monotonic` on Windows before Python 3.13."""


def is_listed(table: dict[str, str], module: str, name: str) -> bool:
    """Return True if one of the tables above has a name."""
    return bool(re.fullmatch(table.get(module, "").replace(" ", "|"), name))


def remove(table: dict[str, str]) -> None:
    for module in table:
        names = vars(import_module(module))
        for name in [name for name in names if is_listed(table, module, name)]:
            del names[name]


def hide_linux_files(path: Any) -> None:
    if isinstance(path, str | bytes | os.PathLike) and LINUX_FILES.match(os.fsdecode(path)):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def imitate_macos() -> None:
    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("open", "os.listdir", "os.scandir"):
            hide_linux_files(arguments[0])
        elif event == "ctypes.dlsym" and is_listed(LINUX_ONLY, "ctypes", arguments[1]):
            raise AttributeError(arguments[1])

    def stat(path: Any, real: Any = os.stat, **options: Any) -> os.stat_result:
        hide_linux_files(path)
        return real(path, **options)

    selectors = import_module("selectors")
    selectors.DefaultSelector = selectors.PollSelector
    remove(LINUX_ONLY)
    os.process_cpu_count = os.cpu_count  # The module does this where it has no `sched_getaffinity`.
    sys.addaudithook(audit)
    os.stat = stat


def imitate_windows() -> None:
    def open_file(path: Any, flags: int, *arguments: Any, real: Any = os.open, **options: Any) -> int:
        if os.path.isdir(path):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return real(path, flags, *arguments, **options)

    def replace(source: Any, target: Any, real: Any = os.replace) -> None:
        for descriptor in range(3, 256):
            try:
                is_open = os.path.samestat(os.fstat(descriptor), os.stat(source))
            except OSError:
                continue
            if is_open:
                raise PermissionError(errno.EACCES, "The file is being used by another process", source)
        real(source, target)

    def add_reader(*_: object) -> None:
        raise NotImplementedError

    # These choose their implementation by `sys.platform`, so they must be imported while POSIX is complete.
    for module in ("asyncio", "concurrent.futures.thread", "multiprocessing.connection", "psutil", "shutil"):
        import_module(module)
    import_module("multiprocessing.resource_tracker")._HAVE_SIGMASK = False
    imitate_macos()
    selectors = import_module("selectors")
    selectors.DefaultSelector = selectors.SelectSelector
    import_module("shutil")._use_fd_functions = False
    asyncio = import_module("asyncio")
    asyncio.SelectorEventLoop.add_reader = asyncio.SelectorEventLoop.add_signal_handler = add_reader
    socket = import_module("socket")
    socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)  # Windows builds one from TCP.
    remove(POSIX_ONLY)
    sys.modules.update(dict.fromkeys(POSIX_MODULES))
    os.open = open_file
    os.replace = replace
    time = import_module("time")
    time.monotonic = lambda real=time.monotonic: real() // TICK_S * TICK_S


if __name__ == "sitecustomize":
    {"macos": imitate_macos, "windows": imitate_windows}[os.environ["IMITATED_SYSTEM"]]()
