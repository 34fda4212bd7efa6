"""The files that hold the WAL's unused space, so that neither the store nor another program can take it."""

from __future__ import annotations

from contextlib import suppress
from itertools import count
from typing import Final

from kvnode.storage.disk import Disk, OutOfSpace

SPARE_PREFIX: Final = "log-spare-"


class SpareSegments:
    """A stack of files of one segment each. Their contents have no meaning.

    The file that was freed last is used first. Its blocks have been written before, so overwriting them
    changes no metadata of the file system, which makes a sync much faster.
    """

    def __init__(self, disk: Disk, segment_size_bytes: int) -> None:
        self._disk = disk
        self._segment_size_bytes = segment_size_bytes
        self._names: list[str] = []

    @property
    def size_bytes(self) -> int:
        """The space of all spare files."""
        return len(self._names) * self._segment_size_bytes

    def adopt(self, is_same_wal: bool) -> None:
        """Find the files of an earlier run. The stamps of another WAL would not be old, so its files go."""
        for name in self._disk.names():
            if name.startswith(SPARE_PREFIX):
                if is_same_wal and self._disk.size(name) == self._segment_size_bytes:
                    self._names.append(name)
                else:
                    self._disk.remove(name)

    def resize(self, size_bytes: int) -> None:
        """Delete or allocate files until they have about `size_bytes`, or until the disk is full."""
        while self._names and self.size_bytes > size_bytes:
            self._disk.remove(self._names.pop(0))
        with suppress(OutOfSpace):
            while self.size_bytes + self._segment_size_bytes <= size_bytes:
                name = self._unused_name()
                self._disk.preallocate(name, self._segment_size_bytes, True)
                self._disk.close(name)
                self._names.insert(0, name)

    def take(self, size_bytes: int) -> str:
        """Return the name of a file of `size_bytes`, which is a multiple of the segment size.

        The caller must rename or delete it. Raises `OutOfSpace` if the spares and the disk lack that space.
        """
        if self._names and size_bytes == self._segment_size_bytes:
            return self._names.pop()
        name = self._unused_name()
        left_bytes = self.size_bytes - size_bytes
        try:
            self._disk.preallocate(name, size_bytes, True)
        except OutOfSpace:
            if left_bytes + self._disk.usage().free_bytes < 0:
                raise
            # Only a full disk justifies the risk that another program takes the space in between.
            self.resize(left_bytes)
            self._disk.preallocate(name, size_bytes, True)
        self.resize(left_bytes)
        return name

    def put(self, name: str) -> None:
        """Turn a file into a spare, or delete it. This is durable after the directory has been synced."""
        if self._disk.size(name) == self._segment_size_bytes:
            with suppress(OutOfSpace):
                spare_name = self._unused_name()
                self._disk.rename(name, spare_name)
                self._names.append(spare_name)
                return
        self._disk.remove(name)

    def _unused_name(self) -> str:
        used = set(self._names)
        return next(name for name in (f"{SPARE_PREFIX}{n:04d}" for n in count()) if name not in used)
