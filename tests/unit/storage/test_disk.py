"""Tests the `Disk` contract on both implementations, and the behaviour specific to each."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from kvnode.storage.disk import BALLAST_NAME, DiskFailed, OutOfSpace, RealDisk
from tests.sim.disk import SimulatedDisk
from tests.unit.storage.conftest import Machine, failing_with

MIB = 1024 * 1024


def test_disk_preallocated_file_reads_as_zeros_and_keeps_what_is_written(machine: Machine) -> None:
    disk = machine.disk
    disk.preallocate("a", 8192)
    disk.write("a", 4096, b"hello")
    disk.sync("a")
    assert disk.size("a") == 8192
    assert disk.read("a") == bytes(4096) + b"hello" + bytes(4091)
    assert disk.read("a", 4097, 3) == b"ell"
    assert disk.read("a", 8190, 100) == bytes(2)


def test_disk_preallocate_of_an_existing_file_grows_it_and_keeps_its_content(machine: Machine) -> None:
    """Preallocating less than the current size changes nothing."""
    disk = machine.disk
    disk.preallocate("a", 4096)
    disk.write("a", 0, b"x")
    disk.preallocate("a", 8192)
    disk.preallocate("a", 10)
    assert disk.size("a") == 8192
    assert disk.read("a", 0, 2) == b"x\0"


def test_disk_names_are_sorted_and_follow_renames_and_removals(machine: Machine) -> None:
    """A rename replaces its target, and removing a missing file is not an error."""
    disk = machine.disk
    for name in ("c", "a", "b"):
        disk.preallocate(name, 512)
        disk.write(name, 0, name.encode())
    disk.rename("c", "b")
    disk.remove("a")
    disk.remove("a")
    disk.sync_directory()
    assert disk.names() == ["b"]
    assert disk.read("b", 0, 1) == b"c"
    disk.write("b", 1, b"!")
    assert machine.restart().read("b", 0, 2) == b"c!"


def test_disk_missing_file_is_file_not_found(machine: Machine) -> None:
    """Reading a missing file is the caller's error and not a disk failure."""
    with pytest.raises(FileNotFoundError):
        machine.disk.read("a")
    with pytest.raises(FileNotFoundError):
        machine.disk.size("a")


def test_disk_without_space_refuses_to_reserve_and_changes_nothing(machine: Machine) -> None:
    """After OutOfSpace, no file has been created or grown, and other writes still work."""
    disk = machine.disk
    disk.preallocate("a", 64 * 1024)
    machine.limit(256 * 1024)
    with pytest.raises(OutOfSpace):
        disk.preallocate("b", 512 * 1024)
    with pytest.raises(OutOfSpace):
        disk.preallocate("a", 512 * 1024)
    assert disk.names() == ["a"]
    assert disk.size("a") == 64 * 1024
    disk.write("a", 0, b"x")
    disk.sync("a")
    assert disk.free_bytes() <= 512 * 1024
    assert disk.free_bytes()


def test_disk_random_bytes_have_requested_length(machine: Machine) -> None:
    assert len(machine.disk.random_bytes(8)) == 8


def test_real_disk_ballast_counts_into_the_quota_until_it_is_released(tmp_path: Path) -> None:
    """The ballast can be restored only when there is room for it again."""
    disk = RealDisk(tmp_path, quota_bytes=4 * MIB, ballast_size_bytes=2 * MIB)
    assert (tmp_path / BALLAST_NAME).stat().st_size == 2 * MIB
    assert disk.names() == []
    with pytest.raises(OutOfSpace):
        disk.preallocate("a", 3 * MIB)
    disk.release_ballast()
    disk.preallocate("a", 3 * MIB)
    assert not disk.restore_ballast()
    disk.remove("a")
    assert disk.restore_ballast()
    assert disk.free_bytes() <= 2 * MIB
    disk.close_all()


def test_simulated_disk_ballast_counts_into_the_capacity_until_it_is_released() -> None:
    disk = SimulatedDisk(random.Random(1), capacity_bytes=4 * MIB, ballast_size_bytes=2 * MIB)
    with pytest.raises(OutOfSpace):
        disk.preallocate("a", 3 * MIB)
    disk.release_ballast()
    disk.preallocate("a", 3 * MIB)
    assert not disk.restore_ballast()
    disk.remove("a")
    assert disk.restore_ballast()
    assert disk.free_bytes() == 2 * MIB


def test_real_disk_quota_counts_blocks_of_files_in_subdirectories(tmp_path: Path) -> None:
    """Files count by their allocated blocks, so a sparse file of 1 GiB is small."""
    disk = RealDisk(tmp_path, quota_bytes=4 * MIB)
    (tmp_path / "store").mkdir()
    with open(tmp_path / "store" / "sparse", "wb") as file:
        file.truncate(1024 * MIB)
    assert disk.used_bytes() < MIB
    (tmp_path / "store" / "data").write_bytes(b"x" * 2 * MIB)
    assert 2 * MIB <= disk.used_bytes() < 3 * MIB
    with pytest.raises(OutOfSpace):
        disk.preallocate("a", 3 * MIB)
    disk.close_all()


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_real_disk_after_an_io_error_every_write_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """The error is permanent, although the operating system would accept the next write. Reads still work."""
    disk = RealDisk(tmp_path)
    disk.preallocate("a", 512)
    disk.write("a", 0, b"x")

    with monkeypatch.context() as patch:
        patch.setattr(os, call, failing_with(errno.EIO))
        failing = (lambda: disk.write("a", 0, b"y")) if call == "pwrite" else (lambda: disk.sync("a"))
        with pytest.raises(DiskFailed, match=r"a: Input/output error. Stop the node"):
            failing()
    for write in (
        lambda: disk.write("a", 0, b"y"),
        lambda: disk.sync("a"),
        lambda: disk.preallocate("b", 512),
        lambda: disk.rename("a", "b"),
        lambda: disk.remove("a"),
        disk.sync_directory,
    ):
        with pytest.raises(DiskFailed):
            write()
    assert disk.names() == ["a"]
    assert len(disk.read("a")) == 512
    disk.close_all()


def test_real_disk_enospc_while_reserving_is_out_of_space_but_while_writing_is_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full disk is recoverable only if no data can have been corrupted."""
    disk = RealDisk(tmp_path)
    disk.preallocate("a", 512)
    fail = failing_with(errno.ENOSPC)
    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", fail)
        with pytest.raises(OutOfSpace):
            disk.preallocate("b", 512)
        with pytest.raises(OutOfSpace):
            disk.preallocate("a", 1024)
    assert (disk.names(), disk.size("a")) == (["a"], 512)
    monkeypatch.setattr(os, "pwrite", fail)
    with pytest.raises(DiskFailed):
        disk.write("a", 0, b"x")
    disk.close_all()


def test_simulated_disk_crash_keeps_what_was_synced_and_any_sectors_of_the_rest() -> None:
    """Each sector of an unsynced write has its old or new content. The seeds cover all, none and a mix."""
    outcomes = []
    for seed in range(40):
        disk = SimulatedDisk(random.Random(seed))
        disk.preallocate("a", 4096)
        disk.sync_directory()
        disk.write("a", 0, b"o" * 2048)
        disk.sync("a")
        disk.write("a", 512, b"n" * 2048)
        disk.crash()
        content = disk.read("a")
        assert content[:512] == b"o" * 512
        sectors = [content[at : at + 512] for at in range(512, 2560, 512)]
        assert all(sector in (b"n" * 512, b"o" * 512, bytes(512)) for sector in sectors)
        outcomes.append(sum(sector == b"n" * 512 for sector in sectors))
    assert {0, 4} < {*outcomes}


def test_simulated_disk_crash_may_undo_unsynced_names_but_no_synced_ones() -> None:
    """Creations, renames and removals are durable only after the directory is synced."""
    seen: dict[tuple[str, ...], int] = {}
    for seed in range(60):
        disk = SimulatedDisk(random.Random(seed))
        disk.preallocate("old", 512)
        disk.preallocate("kept", 512)
        disk.sync_directory()
        disk.preallocate("new", 512)
        disk.rename("old", "renamed")
        disk.crash()
        assert "kept" in disk.names()
        assert ("old" in disk.names()) != ("renamed" in disk.names())
        seen[tuple(disk.names())] = seed
    assert len(seen) == 4


def test_simulated_disk_failed_sync_loses_data_that_reads_still_show() -> None:
    """As on Linux, the page cache shows data that the failed sync lost, and no later sync writes it."""
    lost = 0
    for seed in range(20):
        disk = SimulatedDisk(random.Random(seed))
        disk.preallocate("a", 512)
        disk.sync_directory()
        disk.write("a", 0, b"x")
        disk.fail_next_sync()
        with pytest.raises(DiskFailed):
            disk.sync("a")
        with pytest.raises(DiskFailed):
            disk.sync("a")
        disk.restart()
        disk.sync("a")
        assert disk.read("a", 0, 1) == b"x"
        disk.crash()
        lost += disk.read("a", 0, 1) == b"\0"
    assert 0 < lost < 20


FAILING_CALLS: dict[str, Callable[[RealDisk], object]] = {
    "posix_fallocate": lambda disk: disk.preallocate("b", 512),
    "fsync": lambda disk: disk.sync_directory(),
    "rename": lambda disk: disk.rename("a", "b"),
    "unlink": lambda disk: disk.remove("a"),
}


@pytest.mark.parametrize("call", FAILING_CALLS)
def test_real_disk_io_error_of_a_directory_change_is_final(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """The disk refuses later writes with the first error, although the operating system would accept them."""
    disk = RealDisk(tmp_path)
    disk.preallocate("a", 512)
    with monkeypatch.context() as patch:
        patch.setattr(os, call, failing_with(errno.EIO))
        with pytest.raises(DiskFailed, match="Input/output error") as first:
            FAILING_CALLS[call](disk)
    with pytest.raises(DiskFailed) as later:
        disk.write("a", 0, b"x")
    assert str(later.value) == str(first.value)
    disk.close_all()


def test_real_disk_reservation_that_cannot_be_undone_is_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`OutOfSpace` promises that nothing changed, which is unknown if the file cannot be truncated back."""
    disk = RealDisk(tmp_path)
    disk.preallocate("a", 512)
    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", failing_with(errno.ENOSPC))
        patch.setattr(os, "ftruncate", failing_with(errno.EIO))
        with pytest.raises(DiskFailed, match="cannot release the space"):
            disk.preallocate("a", 1024)
    disk.close_all()


def test_real_disk_without_a_free_inode_is_out_of_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file that cannot be created leaves nothing to undo, and the disk stays usable."""
    disk = RealDisk(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", failing_with(errno.ENOSPC))
        with pytest.raises(OutOfSpace):
            disk.preallocate("a", 512)
    disk.preallocate("a", 512)
    disk.close_all()


def test_real_disk_continues_a_short_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The operating system may write fewer bytes than it was given."""
    disk = RealDisk(tmp_path)
    pwrite = os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:3], offset))
        disk.write("a", 2, b"0123456789")
    assert disk.read("a") == b"\0\0" + b"0123456789"
    disk.close_all()


def test_real_disk_read_error_names_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An I/O error on an open file is a disk failure and never an empty result."""
    disk = RealDisk(tmp_path)
    disk.preallocate("a", 512)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fstat", failing_with(errno.EIO))
        with pytest.raises(DiskFailed, match=r"cannot read .*/a: Input/output error"):
            disk.read("a")
    disk.close_all()
