"""A disk wrapper that injects delays, lack of space and sync failures.

`set` runs on the event loop's thread. I/O runs on the WAL and store threads, so a delay never blocks the
event loop. As with `RealDisk`, all writes fail after a failed sync, even if the fault is healed.
"""

from __future__ import annotations

import threading
import time
from typing import NamedTuple

from kvnode.storage.disk import Disk, DiskFailed, DiskUsage, OutOfSpace
from kvnode.types import Seconds


class DiskFaults(NamedTuple):
    """The combined effect of all injected disk faults."""

    delay: Seconds = 0.0
    full: bool = False
    fail: bool = False


class FaultyDisk:
    """A `Disk` that applies injected faults and delegates to another disk."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.block_size_bytes = disk.block_size_bytes
        self._faults = DiskFaults()
        self._changed = threading.Condition()
        self._failed = ""

    def set(self, faults: DiskFaults) -> None:
        """Replace the injected faults. Operations that are already delayed switch to the new delay."""
        with self._changed:
            self._faults = faults
            self._changed.notify_all()

    def write(self, name: str, offset: int, data: bytes | bytearray) -> None:
        self._check()
        self._delay()
        self._disk.write(name, offset, data)

    def sync(self, name: str) -> None:
        self._check()
        self._delay()
        if self._faults.fail:
            self._failed = f"cannot sync {name}: input/output error (an injected fault). Restart the node"
            raise DiskFailed(self._failed)
        self._disk.sync(name)

    def write_durably(self, name: str, offset: int, data: bytes | bytearray) -> None:
        if self._faults.delay or self._faults.fail or self._failed:
            self.write(name, offset, data)
            self.sync(name)
        else:
            self._disk.write_durably(name, offset, data)

    def preallocate(self, name: str, size_bytes: int, ignore_quota: bool = False) -> None:
        self._check()
        if self._faults.full:
            raise OutOfSpace(f"{name}: no space for {size_bytes} bytes (an injected fault)")
        self._disk.preallocate(name, size_bytes, ignore_quota)

    def free_bytes(self) -> int:
        return 0 if self._faults.full else self._disk.free_bytes()

    def usage(self) -> DiskUsage:
        usage = self._disk.usage()
        return usage._replace(free_bytes=0) if self._faults.full else usage

    def restore_ballast(self) -> bool:
        return not self._faults.full and self._disk.restore_ballast()

    def _check(self) -> None:
        if self._failed:
            raise DiskFailed(self._failed)

    def _delay(self) -> None:
        """Block the calling thread for the injected delay."""
        if not self._faults.delay:
            return
        began = time.monotonic()
        with self._changed:
            while (left := began + self._faults.delay - time.monotonic()) > 0:
                self._changed.wait(left)

    # These operations fail only after a failed sync.

    def sync_directory(self) -> None:
        self._check()
        self._disk.sync_directory()

    def rename(self, name: str, new_name: str) -> None:
        self._check()
        self._disk.rename(name, new_name)

    def remove(self, name: str) -> None:
        self._check()
        self._disk.remove(name)

    def release_ballast(self) -> None:
        self._check()
        self._disk.release_ballast()

    # Faults never affect these operations.

    def names(self) -> list[str]:
        return self._disk.names()

    def size(self, name: str) -> int:
        return self._disk.size(name)

    def read(self, name: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        return self._disk.read(name, offset, size_bytes)

    def close(self, name: str) -> None:
        self._disk.close(name)

    def random_bytes(self, size_bytes: int) -> bytes:
        return self._disk.random_bytes(size_bytes)
