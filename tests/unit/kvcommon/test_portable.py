"""Tests the fallbacks that keep data durable and leases safe on macOS and Windows."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from kvcommon import portable
from kvnode.storage.disk import DiskFailed, OutOfSpace, RealDisk
from kvnode.storage.store import LmdbStore

MIB = 1 << 20


class Drive:
    """Stands in for the F_FULLFSYNC of macOS. It counts the flushes of its cache, or fails with `error`."""

    def __init__(self) -> None:
        self.flushes = 0
        self.error = 0

    def fcntl(self, descriptor: int, command: int) -> None:
        assert command == fcntl.F_FULLFSYNC
        if self.error:
            raise OSError(self.error, os.strerror(self.error))
        self.flushes += 1


@pytest.fixture
def drive(monkeypatch: pytest.MonkeyPatch) -> Drive:
    drive = Drive()
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", drive.fcntl)
    return drive


def test_every_sync_of_a_disk_flushes_the_drive(drive: Drive, tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    disk.preallocate("a", 512)
    disk.sync("a")
    disk.sync_directory()
    disk.close_all()
    assert drive.flushes == 3


def test_commit_fails_if_the_drive_cannot_be_flushed(drive: Drive, tmp_path: Path) -> None:
    """A plain fsync would succeed, and the WAL would then be truncated."""
    with closing(LmdbStore(tmp_path, 64 * MIB)) as store:
        drive.error = errno.EIO
        with pytest.raises(DiskFailed, match="cannot sync the store"):
            store.commit({0: [(b"key", b"value")]})


def test_weaker_sync_is_reported_once(drive: Drive, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    drive.error = errno.ENOTSUP
    portable.sync_directory(tmp_path)
    portable.sync_directory(tmp_path)
    assert caplog.text.count("a power failure may lose data") == 1


def test_space_is_allocated_without_fallocate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate")
    (tmp_path / "a").write_bytes(b"kept")
    disk = RealDisk(tmp_path)
    disk.preallocate("a", 2 * MIB + 1)
    assert disk.read("a") == b"kept".ljust(2 * MIB + 1, b"\0")
    assert disk.used_bytes() > 2 * MIB
    disk.close_all()


def test_disk_that_fills_up_without_fallocate_is_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite

    def write_first_part(descriptor: int, data: bytes, offset: int) -> int:
        if offset >= MIB:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(descriptor, data, offset)

    monkeypatch.delattr(os, "posix_fallocate")
    monkeypatch.setattr(os, "pwrite", write_first_part)
    (tmp_path / "a").write_bytes(b"kept")
    disk = RealDisk(tmp_path)
    with pytest.raises(OutOfSpace):
        disk.preallocate("a", 2 * MIB)
    assert disk.read("a") == b"kept"
    disk.close_all()


def test_lease_clock_counts_the_sleep_of_a_mac(monkeypatch: pytest.MonkeyPatch) -> None:
    """With `time.monotonic`, a holder would still trust its lock after the lid was closed for an hour."""
    monkeypatch.delattr(time, "CLOCK_BOOTTIME")
    monkeypatch.setattr(time, "clock_gettime", {time.CLOCK_MONOTONIC: 3600.0}.get)
    assert portable.boot_time() == 3600.0


def test_interrupt_is_deferred_without_signal_masks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(signal, "pthread_sigmask")
    events: list[str] = []
    before = signal.signal(signal.SIGINT, lambda *_: events.append("interrupt"))
    try:
        with portable.signals_deferred([signal.SIGINT]):
            signal.raise_signal(signal.SIGINT)
            events.append("end of block")
    finally:
        signal.signal(signal.SIGINT, before)
    assert events == ["end of block", "interrupt"]


def test_copy_on_write_is_turned_off_without_changing_other_flags(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full Btrfs disk otherwise fails writes to the WAL's preallocated space."""
    flags = [0x80]

    def ioctl(descriptor: int, request: int, argument: bytes) -> bytes:
        if request == 0x40086602:
            flags[0] = int.from_bytes(argument[:4], sys.byteorder)
        return flags[0].to_bytes(4, sys.byteorder) + bytes(4)

    monkeypatch.setattr(fcntl, "ioctl", ioctl)
    portable.disable_copy_on_write(tmp_path)
    assert flags == [0x00800080]
