"""Tests of `FaultyDisk`, which makes a real disk slow, full or failing."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from kvnode.faults.disk import DiskFaults, FaultyDisk
from kvnode.storage.disk import DiskFailed, OutOfSpace, RealDisk


@pytest.fixture
def disk(tmp_path: Path) -> FaultyDisk:
    """Return a disk with one preallocated 1 KiB file, "a"."""
    faulty = FaultyDisk(RealDisk(tmp_path / "data", ballast_size_bytes=4096))
    faulty.preallocate("a", 1024)
    return faulty


def test_disk_without_faults_delegates_every_call(disk: FaultyDisk) -> None:
    disk.write("a", 3, b"data")
    disk.sync("a")
    disk.sync_directory()
    assert disk.read("a", 3, 4) == b"data"
    assert (disk.size("a"), disk.names()) == (1024, ["a"])
    disk.close("a")
    disk.rename("a", "b")
    assert disk.names() == ["b"]
    disk.remove("b")
    assert disk.names() == []
    disk.release_ballast()
    assert disk.restore_ballast()
    assert disk.free_bytes() > 0
    assert disk.free_bytes()
    assert len(disk.random_bytes(5)) == 5


@pytest.mark.parametrize("call", ["write", "sync"])
def test_delay_blocks_the_calling_thread_until_healed(disk: FaultyDisk, call: str) -> None:
    disk.set(DiskFaults(delay=60))
    work = {"write": lambda: disk.write("a", 0, b"late"), "sync": lambda: disk.sync("a")}[call]
    thread = threading.Thread(target=work)
    thread.start()
    thread.join(0.1)
    blocked = thread.is_alive()
    unwritten = disk.read("a", 0, 4)
    disk.set(DiskFaults())
    thread.join(20)
    assert blocked
    assert unwritten == bytes(4)
    assert not thread.is_alive()
    assert disk.read("a", 0, 4) == (b"late" if call == "write" else bytes(4))


def test_short_delay_elapses_without_healing(disk: FaultyDisk) -> None:
    disk.set(DiskFaults(delay=0.01))
    disk.write("a", 0, b"late")
    assert disk.read("a", 0, 4) == b"late"


def test_full_disk_rejects_preallocation_but_accepts_writes_to_reserved_space(disk: FaultyDisk) -> None:
    disk.set(DiskFaults(full=True))
    with pytest.raises(OutOfSpace):
        disk.preallocate("b", 10)
    assert disk.names() == ["a"]
    assert (disk.free_bytes(), disk.usage().free_bytes, disk.restore_ballast()) == (0, 0, False)
    disk.write("a", 0, b"fits")
    disk.sync("a")
    disk.set(DiskFaults())
    disk.preallocate("b", 10)
    assert disk.free_bytes()


def test_failed_sync_fails_all_later_writes_even_after_healing(disk: FaultyDisk) -> None:
    """The contents of a disk are unknown after a failed sync, so the failure is permanent."""
    disk.set(DiskFaults(fail=True))
    disk.write("a", 0, b"data")  # Only a sync triggers the fault.
    with pytest.raises(DiskFailed, match="injected"):
        disk.sync("a")
    disk.set(DiskFaults())
    for work in (
        lambda: disk.write("a", 0, b"more"),
        lambda: disk.sync("a"),
        lambda: disk.preallocate("b", 1),
        lambda: disk.rename("a", "b"),
        lambda: disk.remove("a"),
        disk.sync_directory,
        disk.release_ballast,
    ):
        with pytest.raises(DiskFailed):
            work()
    assert disk.read("a", 0, 4) == b"data"
