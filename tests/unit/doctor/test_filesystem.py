"""Tests for the doctor's checks of the data directory, its free space and its file system."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode.doctor.filesystem import assess_mount, check_directory, check_file_system, check_space, find_mount
from kvnode.doctor.finding import Severity
from kvnode.storage.store import LmdbStore
from tests.support.doctor_targets import SEGMENT_SIZE_BYTES, make_target, state_of, stopped_node

GIB = 1024**3

MOUNTINFO = """\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw,discard
30 22 0:25 / /run rw,nosuid shared:5 - tmpfs tmpfs rw,size=100k
41 22 8:1 / /var/lib/kvnode rw shared:9 master:2 - xfs /dev/sdb1 rw,nobarrier
42 22 8:2 / /srv/with\\040space rw - btrfs /dev/sdc rw
43 42 0:40 / /srv/with\\040space rw - nfs4 host:/export rw
garbage
"""


def test_usable_directory_passes_and_reports_its_lock_holder(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    stopped_node(tmp_path)
    before = state_of(tmp_path)
    (found,) = check_directory(make_target(tmp_path))
    assert (found.name, found.severity) == ("data directory", Severity.OK)
    assert found.found.endswith(", not in use")
    (running,) = check_directory(make_target(tmp_path, pid=17))
    assert running.found.endswith(", in use by process 17")
    assert state_of(tmp_path) == before


def test_directory_readable_by_others_gets_a_warning(tmp_path: Path) -> None:
    """The files hold the values unencrypted."""
    tmp_path.chmod(0o755)
    (found,) = check_directory(make_target(tmp_path))
    assert (found.severity, found.advice) == (Severity.WARNING, f"chmod 700 {tmp_path}")


def test_missing_directory_passes_if_it_can_be_created(tmp_path: Path) -> None:
    """The doctor does not create it, and advises checking for an unmounted disk."""
    (found,) = check_directory(make_target(tmp_path / "a" / "n1"))
    assert found.severity == Severity.OK
    assert "the first start creates it" in found.found
    assert "not mounted" in found.advice
    assert not list(tmp_path.iterdir())


def test_directory_that_is_a_file_is_a_problem(tmp_path: Path) -> None:
    (tmp_path / "n1").write_text("")
    (found,) = check_directory(make_target(tmp_path / "n1"))
    assert (found.severity, found.found) == (
        Severity.PROBLEM,
        f"the data directory {tmp_path}/n1 is not a directory",
    )
    assert found.advice == "Remove it, or correct node.data_dir"


def test_sufficient_space_passes_before_and_after_the_first_start(tmp_path: Path) -> None:
    (before,) = check_space(make_target(tmp_path / "n1"))
    stopped_node(tmp_path / "n1")
    (after,) = check_space(make_target(tmp_path / "n1"))
    assert [before.severity, after.severity] == [Severity.OK, Severity.OK]
    assert " free" in after.found


def _statvfs(blocks: int, free: int, inodes: int = 100) -> SimpleNamespace:
    return SimpleNamespace(f_frsize=1, f_blocks=blocks, f_bavail=free, f_files=100, f_favail=inodes)


@pytest.mark.parametrize(
    ("status", "quota", "severity", "message"),
    [
        (_statvfs(100 * GIB, 50 * GIB), 0, Severity.OK, "50 GiB of 100 GiB free"),
        (_statvfs(100 * GIB, GIB), 0, Severity.WARNING, "nearly full"),
        (_statvfs(10 * GIB, GIB - 1), 0, Severity.WARNING, "nearly full"),
        (_statvfs(10 * GIB, GIB + 1), 0, Severity.OK, "free"),
        (
            _statvfs(100 * GIB, 2 * SEGMENT_SIZE_BYTES),
            0,
            Severity.PROBLEM,
            "the data directory needs 0.9 MiB",
        ),
        (
            _statvfs(100 * GIB, 4 * SEGMENT_SIZE_BYTES),
            0,
            Severity.PROBLEM,
            "Lower storage.segment_size_bytes",
        ),
        (_statvfs(100 * GIB, 50 * GIB, inodes=0), 0, Severity.PROBLEM, "no inodes left"),
        (_statvfs(100 * GIB, 50 * GIB), 10 * GIB, Severity.OK, "0 bytes of the quota of 10 GiB used"),
        (_statvfs(GIB, GIB - 1), 10 * GIB, Severity.WARNING, "so it never takes effect"),
    ],
)
def test_free_space_is_compared_with_what_the_node_needs(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    status: SimpleNamespace,
    quota: int,
    severity: Severity,
    message: str,
) -> None:
    """A new node needs room for its ballast, WAL and store. Beyond that, the free fraction decides."""
    monkeypatch.setattr(os, "statvfs", lambda _: status)
    (found,) = check_space(make_target(tmp_path / "n1", storage__quota_bytes=str(quota)))
    assert found.severity == severity, found
    assert message in found.found


def test_store_near_its_limit_is_a_warning_with_the_bytes_in_use(tmp_path: Path) -> None:
    """The doctor counts the bytes in use and not the file size, so the same file passes after deletes."""
    target = make_target(
        tmp_path,
        storage__quota_bytes="8MiB",
        storage__segment_size_bytes="64KiB",
        storage__ballast_size_bytes="0",
    )
    findings = []
    for value in (bytes(1_000_000), None):
        with closing(LmdbStore(tmp_path / "store", GIB)) as store:
            store.commit({0: [(b"%d" % number, value) for number in range(5)]})
        findings += check_space(target)
    assert [finding.severity for finding in findings] == [Severity.WARNING, Severity.OK]
    assert "the store uses 4.9 MiB of its limit of 6.0 MiB, in a file of" in findings[0].found


def test_exhausted_quota_of_a_node_with_data_is_a_warning(tmp_path: Path) -> None:
    """The quota applies even though the disk has free space."""
    stopped_node(tmp_path)
    (tmp_path / "filler").write_bytes(bytes(512 * 1024))
    (found,) = check_space(make_target(tmp_path, storage__quota_bytes=str(1024 * 1024)))
    assert found.severity == Severity.WARNING
    assert "of the quota of 1 MiB used; the data directory needs" in found.found


@pytest.mark.parametrize(
    ("path", "point", "kind"),
    [
        ("/var/lib/kvnode/n1", "/var/lib/kvnode", "xfs"),
        ("/var/lib/kvnode", "/var/lib/kvnode", "xfs"),
        ("/var/lib/kvnodes", "/", "ext4"),
        ("/run/n1", "/run", "tmpfs"),
        ("/srv/with space/n1", "/srv/with space", "nfs4"),
        ("/", "/", "ext4"),
    ],
)
def test_find_mount_returns_the_deepest_and_latest_mount(path: str, point: str, kind: str) -> None:
    """As in the kernel, a later mount hides an earlier one at the same mount point."""
    mount = find_mount(MOUNTINFO, path)
    assert mount is not None
    assert (mount.point, mount.kind) == (point, kind)


@pytest.mark.parametrize(
    ("path", "severity", "message"),
    [
        ("/var/lib/kvnode/n1", Severity.WARNING, "xfs on /var/lib/kvnode without write barriers"),
        ("/run/n1", Severity.WARNING, "tmpfs on /run: it is in memory"),
        ("/srv/with space/n1", Severity.WARNING, "a network file system"),
        ("/home", Severity.OK, "ext4 on /"),
    ],
)
def test_file_system_without_reliable_durability_gets_a_warning(
    path: str, severity: Severity, message: str
) -> None:
    mount = find_mount(MOUNTINFO, path)
    assert mount is not None
    finding = assess_mount(mount)
    assert (finding.severity, message in finding.found) == (severity, True), finding
    assert assess_mount(mount._replace(kind="overlay", options=frozenset())).severity == Severity.WARNING
    assert "is tested only on" in assess_mount(mount._replace(kind="zfs", options=frozenset())).found


def test_real_mount_table_can_be_read(tmp_path: Path) -> None:
    """The lookup also works for a directory that does not exist yet."""
    (found,) = check_file_system(make_target(tmp_path / "n1"))
    assert " on /" in found.found
    (unknown,) = check_file_system(make_target(tmp_path), tmp_path / "nothing")
    assert unknown.severity == Severity.SKIPPED
