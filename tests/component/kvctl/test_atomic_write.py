"""Output files are replaced atomically and keep their permissions."""

from __future__ import annotations

import os
import stat
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from kvcommon.atomic_write import atomic_write

ACL = "system.posix_acl_access"


@pytest.fixture(params=["unnamed", "named"])
def target(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide an existing file, on a system with and without O_TMPFILE."""
    if request.param == "named":
        monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    path = tmp_path / ("n" * 250)
    path.write_bytes(b"old")
    return path


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o666, 0o400], ids=oct)
def test_replaced_file_keeps_its_mode_and_owner(target: Path, mode: int) -> None:
    """The temporary file has them before the first write. The target is reached through a symbolic link."""
    target.chmod(mode)
    if os.geteuid() == 0:
        os.chown(target, 1234, 5678)
    before = target.stat()
    link = target.with_name("link")
    link.symlink_to(target.name)
    with atomic_write(link, 0o644) as file:
        during = os.fstat(file.fileno())
        file.write(b"new")
    assert len({(one.st_mode, one.st_uid, one.st_gid) for one in (before, during, target.stat())}) == 1
    assert (link.is_symlink(), target.read_bytes(), len(os.listdir(target.parent))) == (True, b"new", 2)


@pytest.mark.skipif(
    os.geteuid() != 0, reason="only root can create a file of a group that the writer is not in"
)
def test_group_that_cannot_be_kept_loses_its_access(target: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The writer's own group must not gain the access that the old group had."""
    os.chown(target, 0, 5678)
    target.chmod(0o640)
    target.parent.chmod(0o777)
    monkeypatch.chdir(target.parent)
    # Python 3.15 imports inspect late, which fails after the chroot.
    program = (
        "import inspect, os, sys, pathlib, kvcommon.atomic_write as r\nos.chroot('.'); os.seteuid(1234)\n"
    )
    program += "with r.atomic_write(pathlib.Path(sys.argv[1])): pass"
    subprocess.run([sys.executable, "-c", program, target.name], check=True)
    assert (target.stat().st_uid, stat.S_IMODE(target.stat().st_mode)) == (1234, 0o600)


def test_replaced_file_keeps_its_access_control_list(target: Path) -> None:
    """With an ACL the group bits are a mask, so the mode alone would open the file to its group."""
    owner = (1, 6, -1)
    user = (2, 4, 1234)
    group = (4, 0, -1)
    mask = (16, 4, -1)
    other = (32, 0, -1)
    acl = struct.pack("<I", 2) + b"".join(
        struct.pack("<HHi", *entry) for entry in (owner, user, group, mask, other)
    )
    try:
        os.setxattr(target, ACL, acl)
    except AttributeError, OSError:
        pytest.skip("the file system has no POSIX ACLs")
    with atomic_write(target):
        pass
    assert os.getxattr(target, ACL) == acl


def test_interrupted_write_leaves_only_the_old_file(target: Path) -> None:
    with pytest.raises(KeyboardInterrupt), atomic_write(target):
        raise KeyboardInterrupt
    assert (list(target.parent.iterdir()), target.read_bytes()) == ([target], b"old")


def test_named_descriptor_is_written_at_its_position(tmp_path: Path) -> None:
    """`/dev/fd/3` with `3>>log` appends to the log."""
    path = tmp_path / "log"
    path.write_bytes(b"old ")
    with path.open("ab") as log, atomic_write(Path(f"/dev/fd/{log.fileno()}")) as file:
        file.write(b"new")
    assert path.read_bytes() == b"old new"


def test_fifo_is_written_and_stays_a_fifo(tmp_path: Path) -> None:
    path = tmp_path / "fifo"
    os.mkfifo(path)
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        with atomic_write(path) as file:
            file.write(b"new")
        assert (reader.read(), path.is_fifo()) == (b"new", True)


@pytest.mark.parametrize("name", ["missing/file", "/dev/full"])
def test_write_error_names_the_target(tmp_path: Path, name: str) -> None:
    """kvctl reports an OSError without a file name as a defect of its own."""
    with pytest.raises(OSError, match=name) as raised, atomic_write(tmp_path / name) as file:
        file.write(b"new")
    assert raised.value.filename == str(tmp_path / name)
