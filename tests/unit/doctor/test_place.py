"""The data directory, its space and its file system."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode.doctor.filesystem import check_directory, check_file_system, check_space, find_mount, judge_mount
from kvnode.doctor.finding import Severity
from kvnode.storage.store import LmdbStore
from tests.support.doctor_subjects import SEGMENT_SIZE_BYTES, make_subject, state_of, stopped_node

GIB = 1024**3

MOUNTINFO = """\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw,discard
30 22 0:25 / /run rw,nosuid shared:5 - tmpfs tmpfs rw,size=100k
41 22 8:1 / /var/lib/kvnode rw shared:9 master:2 - xfs /dev/sdb1 rw,nobarrier
42 22 8:2 / /srv/with\\040space rw - btrfs /dev/sdc rw
43 42 0:40 / /srv/with\\040space rw - nfs4 host:/export rw
garbage
"""


def test_directory_of_a_stopped_node_is_fine_and_left_alone(tmp_path: Path) -> None:
    """Who has it and whether it is in use are part of the answer."""
    tmp_path.chmod(0o700)
    stopped_node(tmp_path)
    before = state_of(tmp_path)
    (found,) = check_directory(make_subject(tmp_path))
    assert (found.name, found.severity) == ("data directory", Severity.OK)
    assert found.found.endswith(", not in use")
    (running,) = check_directory(make_subject(tmp_path, pid=17))
    assert running.found.endswith(", in use by process 17")
    assert state_of(tmp_path) == before


def test_directory_that_others_may_read_is_warned_about(tmp_path: Path) -> None:
    """Values are in its files as they were written."""
    tmp_path.chmod(0o755)
    (found,) = check_directory(make_subject(tmp_path))
    assert (found.severity, found.advice) == (Severity.WARNING, f"chmod 700 {tmp_path}")


def test_directory_that_is_missing_is_fine_where_it_can_be_made(tmp_path: Path) -> None:
    """And what to think of first if the node has run before; nothing is made."""
    (found,) = check_directory(make_subject(tmp_path / "a" / "n1"))
    assert found.severity == Severity.OK
    assert "the first start creates it" in found.found
    assert "not mounted" in found.advice
    assert not list(tmp_path.iterdir())


def test_directory_that_is_a_file_is_a_problem(tmp_path: Path) -> None:
    """The start's own words, the advice apart."""
    (tmp_path / "n1").write_text("")
    (found,) = check_directory(make_subject(tmp_path / "n1"))
    assert (found.severity, found.found) == (
        Severity.PROBLEM,
        f"the data directory {tmp_path}/n1 is not a directory",
    )
    assert found.advice == "Remove it, or correct node.data_dir"


def test_space_that_suffices_is_told(tmp_path: Path) -> None:
    """Before the first start, and after it."""
    (before,) = check_space(make_subject(tmp_path / "n1"))
    stopped_node(tmp_path / "n1")
    (after,) = check_space(make_subject(tmp_path / "n1"))
    assert [before.severity, after.severity] == [Severity.OK, Severity.OK]
    assert " free" in after.found


def _statvfs(blocks: int, free: int, inodes: int = 100) -> SimpleNamespace:
    return SimpleNamespace(f_frsize=1, f_blocks=blocks, f_bavail=free, f_files=100, f_favail=inodes)


@pytest.mark.parametrize(
    ("status", "quota", "severity", "words"),
    [
        (_statvfs(100 * GIB, 50 * GIB), 0, Severity.OK, "50 GiB of 100 GiB free"),
        (_statvfs(100 * GIB, GIB), 0, Severity.WARNING, "nearly full"),
        (_statvfs(10 * GIB, GIB - 1), 0, Severity.WARNING, "nearly full"),
        (_statvfs(10 * GIB, GIB + 1), 0, Severity.OK, "free"),
        (
            _statvfs(100 * GIB, 2 * SEGMENT_SIZE_BYTES),
            0,
            Severity.PROBLEM,
            "the next WAL segments and the ballast need 192 KiB",
        ),
        (
            _statvfs(100 * GIB, 4 * SEGMENT_SIZE_BYTES),
            0,
            Severity.PROBLEM,
            "leave the store a limit of only 42.7 KiB",
        ),
        (_statvfs(100 * GIB, 50 * GIB, inodes=0), 0, Severity.PROBLEM, "no inodes left"),
        (_statvfs(100 * GIB, 50 * GIB), 10 * GIB, Severity.OK, "0 bytes of the quota of 10 GiB used"),
        (_statvfs(GIB, GIB - 1), 10 * GIB, Severity.WARNING, "so it never takes effect"),
    ],
)
def test_space_against_what_the_node_needs_is_judged(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    status: SimpleNamespace,
    quota: int,
    severity: Severity,
    words: str,
) -> None:
    """A new node needs its ballast and two segments; the file system's share decides about the rest."""
    monkeypatch.setattr(os, "statvfs", lambda _: status)
    (found,) = check_space(make_subject(tmp_path / "n1", storage__quota_bytes=str(quota)))
    assert found.severity == severity, found
    assert words in found.found


def test_store_near_its_limit_is_a_warning_with_the_bytes_in_use(tmp_path: Path) -> None:
    """The doctor judges the rows, not the file: after deletes the same file is fine."""
    subject = make_subject(
        tmp_path,
        storage__quota_bytes="8MiB",
        storage__segment_size_bytes="64KiB",
        storage__ballast_size_bytes="0",
    )
    findings = []
    for value in (bytes(1_000_000), None):
        with closing(LmdbStore(tmp_path / "store", GIB)) as store:
            store.commit({0: [(b"%d" % number, value) for number in range(5)]})
        findings += check_space(subject)
    assert [finding.severity for finding in findings] == [Severity.WARNING, Severity.OK]
    assert "the store uses 4.8 MiB of its limit of 5.2 MiB, in a file of" in findings[0].found


def test_quota_that_is_used_up_is_a_problem(tmp_path: Path) -> None:
    """What counts is what the quota leaves, not the disk."""
    stopped_node(tmp_path)
    (tmp_path / "filler").write_bytes(bytes(512 * 1024))
    (found,) = check_space(make_subject(tmp_path, storage__quota_bytes=str(640 * 1024)))
    assert found.severity == Severity.PROBLEM
    assert "of the quota of 640 KiB used" in found.found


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
def test_mount_of_a_path_is_the_nearest_and_the_last(path: str, point: str, kind: str) -> None:
    """As the kernel resolves it; a mount over another hides it."""
    mount = find_mount(MOUNTINFO, path)
    assert mount is not None
    assert (mount.point, mount.kind) == (point, kind)


@pytest.mark.parametrize(
    ("path", "severity", "words"),
    [
        ("/var/lib/kvnode/n1", Severity.WARNING, "xfs on /var/lib/kvnode without write barriers"),
        ("/run/n1", Severity.WARNING, "tmpfs on /run: it is in memory"),
        ("/srv/with space/n1", Severity.WARNING, "a network file system"),
        ("/home", Severity.OK, "ext4 on /"),
    ],
)
def test_file_system_that_does_not_keep_its_word_is_warned_about(
    path: str, severity: Severity, words: str
) -> None:
    """Memory, networks and missing barriers; a disk of the host is fine."""
    mount = find_mount(MOUNTINFO, path)
    assert mount is not None
    finding = judge_mount(mount)
    assert (finding.severity, words in finding.found) == (severity, True), finding
    assert judge_mount(mount._replace(kind="overlay", options=frozenset())).severity == Severity.WARNING
    assert "is tested only on" in judge_mount(mount._replace(kind="zfs", options=frozenset())).found


def test_file_system_of_this_host_is_found(tmp_path: Path) -> None:
    """The kernel's real list can be read, also for a directory that is not there yet."""
    (found,) = check_file_system(make_subject(tmp_path / "n1"))
    assert " on /" in found.found
    (unknown,) = check_file_system(make_subject(tmp_path), tmp_path / "nothing")
    assert unknown.severity == Severity.SKIPPED
