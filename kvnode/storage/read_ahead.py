"""Lets the kernel read ahead in the store's memory map while the file fits into the page cache.

A page that is not cached blocks the event loop for one disk read. Read-ahead fills a cold cache in far fewer
reads. For a file that exceeds the memory, it would instead multiply the I/O of random reads.

py-lmdb sets read-ahead only when it opens a file, but a store grows while it is open. This module therefore
calls `madvise` itself. If it cannot find the map, read-ahead stays off, as the store has opened it.
"""

from __future__ import annotations

import ctypes
import mmap
import os
from contextlib import suppress
from pathlib import Path

MEMORY_SHARE = 1 / 4
"""The share of the memory up to which a file is expected to stay in the page cache."""
LIMIT_FILES = {"": ("memory.max", "memory.high"), "memory": ("memory.limit_in_bytes",)}
"""The files with memory limits, by the controller's name. The name is empty in control groups v2."""
_LIBC = ctypes.CDLL(None)


class ReadAhead:
    """The read-ahead setting of one file, which LMDB has mapped with read-ahead off."""

    def __init__(self, path: str) -> None:
        self._path = os.path.realpath(path)
        self._maps: list[tuple[int, int]] = []
        """The address and length of each map that has read-ahead on."""
        self.on_mapped()

    def on_mapped(self) -> None:
        """Turn read-ahead on for a file that has just been mapped, if it is small."""
        self._maps = _maps_of(self._path) if self._is_small() else []
        self._advise(mmap.MADV_NORMAL)

    def on_written(self) -> None:
        """Turn read-ahead off if the file has become large, or the memory limit low."""
        if self._maps and not self._is_small():
            self._advise(mmap.MADV_RANDOM)
            self._maps = []

    def _is_small(self) -> bool:
        try:
            return os.stat(self._path).st_size <= memory_bytes() * MEMORY_SHARE
        except OSError:
            return False

    def _advise(self, advice: int) -> None:
        for address, length in self._maps:
            _LIBC.madvise(ctypes.c_void_p(address), ctypes.c_size_t(length), advice)


def memory_bytes(proc: Path = Path("/proc"), cgroups: Path = Path("/sys/fs/cgroup")) -> int:
    """Return the host's memory, or the lowest limit of this process's control groups if that is less."""
    limits = [os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE]
    with suppress(OSError):
        for line in (proc / "self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            group = Path(path.removeprefix("/"))
            for name in (group, *group.parents):
                for setting in LIMIT_FILES.get(controllers, ()):
                    with suppress(OSError, ValueError):  # A group without a limit has the value "max".
                        limits.append(int((cgroups / controllers / name / setting).read_text()))
    return min(limits)


def _maps_of(path: str) -> list[tuple[int, int]]:
    """Return the address and length of each of this process's maps of a file."""
    maps = []
    with suppress(OSError):
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            fields = line.split(maxsplit=5)
            if fields[-1] == os.fsencode(path):
                start, end = (int(address, 16) for address in fields[0].split(b"-"))
                maps.append((start, end - start))
    return maps
