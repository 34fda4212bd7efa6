"""Fixtures that run storage tests on both the real and the simulated disk, which verifies the simulation."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from kvnode.storage.disk import SECTOR_SIZE_BYTES, Disk, RealDisk
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.records import Record
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk

SEGMENT_SIZE_BYTES = 16 * 1024


class Machine:
    """A disk that a test can corrupt, fill, and reopen as after a process restart."""

    disk: Disk

    def restart(self) -> Disk:
        """Close and reopen the disk. The page cache survives."""
        raise NotImplementedError

    def limit(self, size_bytes: int) -> None:
        """Limit the total size of all files. The limit applies from the next restart at the latest."""
        raise NotImplementedError

    def flip_bit(self, name: str, bit: int) -> None:
        raise NotImplementedError

    def truncate(self, name: str, size_bytes: int) -> None:
        raise NotImplementedError

    def content(self) -> dict[str, bytes]:
        """Return the content of each file, by name."""
        return {name: self.disk.read(name) for name in self.disk.names()}

    def recovered(self) -> tuple[Wal, list[Record]]:
        """Restart, and return the WAL with its recovered records."""
        log = Wal(self.restart(), SEGMENT_SIZE_BYTES)
        return log, list(log.recover())


class RealMachine(Machine):
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._quota_bytes = 0
        self.disk: RealDisk = RealDisk(directory)

    def restart(self) -> Disk:
        self.disk.close_all()
        self.disk = RealDisk(self._directory, quota_bytes=self._quota_bytes)
        self.disk.block_size_bytes = SECTOR_SIZE_BYTES  # Both machines then have the same offsets.
        return self.disk

    def limit(self, size_bytes: int) -> None:
        self._quota_bytes = self.disk.quota_bytes = size_bytes

    def flip_bit(self, name: str, bit: int) -> None:
        data = bytearray((self._directory / name).read_bytes())
        data[bit // 8] ^= 1 << bit % 8
        (self._directory / name).write_bytes(data)

    def truncate(self, name: str, size_bytes: int) -> None:
        with open(self._directory / name, "r+b") as file:
            file.truncate(size_bytes)


class SimulatedMachine(Machine):
    def __init__(self) -> None:
        self.disk: SimulatedDisk = SimulatedDisk(random.Random(7))

    def restart(self) -> Disk:
        self.disk.restart()
        return self.disk

    def limit(self, size_bytes: int) -> None:
        self.disk.capacity_bytes = size_bytes

    def flip_bit(self, name: str, bit: int) -> None:
        self.disk.flip_bit(name, bit)

    def truncate(self, name: str, size_bytes: int) -> None:
        self.disk.truncate(name, size_bytes)


@pytest.fixture(params=["real", "simulated"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machine]:
    """Provide a machine with an empty disk."""
    if request.param == "simulated":
        yield SimulatedMachine()
        return
    real = RealMachine(tmp_path / "data")
    yield real
    real.disk.close_all()


def flush(log: Wal, flushed: dict[int, int]) -> int:
    """Report a flush of these shards and of the node's events. Return the number of freed segments."""
    log.begin_flush()
    return log.truncate({**flushed, NODE_ROWS: 0})


def failing_with(number: int) -> Callable[..., NoReturn]:
    """Return a replacement for a function of `os` that fails with this error number."""

    def fail(*arguments: object, **options: object) -> NoReturn:
        raise OSError(number, os.strerror(number))

    return fail
