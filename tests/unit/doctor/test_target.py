"""Tests for how the doctor finds the process that locks the data directory and the user that runs it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvnode.doctor import target
from kvnode.doctor.target import inspect_target, lock_holder
from kvnode.storage.disk import lock_directory
from tests.support.doctor_targets import make_config


def test_lock_holder_is_found_without_taking_the_lock(tmp_path: Path) -> None:
    if not Path("/proc/locks").exists():
        pytest.skip("this kernel lists no locks")
    assert lock_holder(str(tmp_path)) == 0
    descriptor = lock_directory(tmp_path)
    assert lock_holder(str(tmp_path)) == os.getpid()
    os.close(descriptor)
    assert lock_holder(str(tmp_path)) == 0
    os.close(lock_directory(tmp_path))


@pytest.mark.parametrize(
    ("line", "pid"),
    [
        ("1: FLOCK  ADVISORY  WRITE 17 {} 0 EOF", 17),
        ("1: FLOCK  ADVISORY  READ 17 {} 0 EOF", 0),
        ("1: POSIX  ADVISORY  WRITE 17 {} 0 EOF", 0),
        ("1: -> FLOCK  ADVISORY  WRITE 17 {} 0 EOF", 0),
        ("1: FLOCK  ADVISORY  WRITE 17 00:00:1 0 EOF", 0),
        ("garbage", 0),
    ],
)
def test_only_a_granted_exclusive_flock_counts(tmp_path: Path, line: str, pid: int) -> None:
    """Shared locks, POSIX locks, waiters and locks on other files are ignored."""
    status = tmp_path.stat()
    file_id = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}"
    locks = tmp_path / "locks"
    locks.write_text(line.format(file_id) + "\n")
    assert lock_holder(str(tmp_path), locks) == pid
    assert lock_holder(str(tmp_path / "missing"), locks) == 0


def test_service_user_defaults_to_the_owner_of_the_data_dir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a data directory, the default is the current user. For root, it is the service user if any."""
    if os.geteuid() == 0:
        os.chown(tmp_path, 12345, 12345)
        assert inspect_target(make_config(tmp_path), "").uid == 12345
        assert inspect_target(make_config(tmp_path), "").user == "user 12345"
    monkeypatch.setattr(target, "SERVICE_USER", "no-such-user")
    assert inspect_target(make_config(tmp_path / "n1"), "").uid == os.geteuid()
    monkeypatch.setattr(target, "SERVICE_USER", "nobody")
    assert inspect_target(make_config(tmp_path / "n1"), "").uid == (
        65534 if os.geteuid() == 0 else os.geteuid()
    )
    assert inspect_target(make_config(tmp_path), "", 7).uid == 7


def test_holder_on_another_device_counts_only_with_the_directory_open(tmp_path: Path) -> None:
    """Btrfs reports different devices in `stat` and /proc/locks, and an equal inode alone proves nothing."""
    locks = tmp_path / "locks"
    locks.write_text(f"1: FLOCK  ADVISORY  WRITE {os.getpid()} ff:ff:{tmp_path.stat().st_ino} 0 EOF\n")
    assert lock_holder(str(tmp_path), locks) == 0
    descriptor = os.open(tmp_path, os.O_RDONLY)
    try:
        assert lock_holder(str(tmp_path), locks) == os.getpid()
    finally:
        os.close(descriptor)
