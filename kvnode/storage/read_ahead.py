"""Lets the kernel read ahead in the store's memory map while the file fits into the page cache.

Each page that is not cached takes one disk read. Read-ahead fills a cold cache in far fewer reads.
For a file that exceeds the memory, it would instead multiply the I/O of random reads.

py-lmdb sets read-ahead only when it opens a file, but a store grows while it is open. This module therefore
calls `madvise` itself. If it cannot find the map, read-ahead stays off, as the store has opened it.
"""

from __future__ import annotations

import mmap
import os
from contextlib import suppress
from pathlib import Path

from kvcommon import portable

MEMORY_SHARE = 1 / 4
"""The share of the memory up to which a file is expected to stay in the page cache."""
HOST_SHARE = 3 / 4
"""The share of the host's memory that the kernel and the system's services leave to a node."""
LIMIT_FILES = {"": ("memory.max", "memory.high"), "memory": ("memory.limit_in_bytes",)}
"""The files with memory limits, by the controller's name. The name is empty in control groups v2."""


class ReadAhead:
    """The read-ahead setting of one file, which LMDB has mapped with read-ahead off."""

    def __init__(self, path: str) -> None:
        self._path = os.path.realpath(path)
        self._maps: list[tuple[int, int]] = []
        """The address and length of each map that has read-ahead on."""
        self.on_mapped()

    def on_mapped(self) -> None:
        """Turn read-ahead on for a file that has just been mapped, if it is small."""
        maps = portable.maps_of(self._path)
        self._maps = maps if maps and self._is_small() else []
        portable.set_read_ahead(self._maps, is_on=True)

    def on_written(self) -> None:
        """Turn read-ahead off if the file has become large, or the memory limit low."""
        if self._maps and not self._is_small():
            portable.set_read_ahead(self._maps, is_on=False)
            self._maps = []

    @property
    def is_on(self) -> bool:
        """True while the whole file is expected to fit into the page cache."""
        return bool(self._maps)

    def _is_small(self) -> bool:
        try:
            return os.stat(self._path).st_size <= memory_bytes() * MEMORY_SHARE
        except OSError:
            return False


def memory_bytes(proc: Path = portable.PROC, cgroups: Path = portable.CGROUPS) -> int:
    """Return the memory that this process may use: the limit of its control groups, or most of the host's."""
    limits = [int(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE * HOST_SHARE)]
    with suppress(OSError):
        for line in (proc / "self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            group = Path(path.removeprefix("/"))
            for name in (group, *group.parents):
                for setting in LIMIT_FILES.get(controllers, ()):
                    with suppress(OSError, ValueError):  # A group without a limit has the value "max".
                        limits.append(int((cgroups / controllers / name / setting).read_text()))
    return min(limits)
