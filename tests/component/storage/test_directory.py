"""Tests how a node creates, locks and validates its data directory."""

from __future__ import annotations

import os
import shutil
import socket
import stat
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvcommon import portable
from kvnode.errors import UnknownFormat, UnusableDirectory
from kvnode.storage import data_format
from kvnode.storage.directory import find_problem, lock_data_dir

NOBODY = 65534
root_only = pytest.mark.skipif(os.geteuid() != 0, reason="only root can be another user")


@pytest.fixture
def taken() -> Iterator[Callable[[Path], None]]:
    """Provide a wrapper of `take` that releases its locks when the test ends."""
    descriptors: list[int] = []
    yield lambda path: descriptors.append(lock_data_dir(path))
    for descriptor in descriptors:
        os.close(descriptor)


@pytest.fixture
def open_path() -> Iterator[Path]:
    """Provide a directory that every user can enter."""
    path = Path(tempfile.mkdtemp(prefix="kvnode-test-"))
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


def as_nobody(act: Callable[[], object]) -> str:
    """Run `act` in a child process as the user `nobody`, and return its result or exception as text."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setgroups([])
            os.setresgid(NOBODY, NOBODY, NOBODY)
            os.setresuid(NOBODY, NOBODY, NOBODY)
            try:
                output = str(act())
            except Exception as error:
                output = f"{type(error).__name__}: {error}"
            os.write(writing, output.encode())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as file:
        output = file.read().decode()
    os.waitpid(child, 0)
    return output


def test_missing_directory_is_created_private_with_format_file(
    tmp_path: Path, taken: Callable[[Path], None]
) -> None:
    path = tmp_path / "above" / "n1"
    taken(path)
    assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0
    assert sorted(entry.name for entry in path.iterdir()) == ["FORMAT"]


def test_parents_of_new_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a power failure could lose a directory entry and all data below it."""
    synced: list[str] = []
    monkeypatch.setattr(portable, "sync_directory", synced.append)
    os.close(lock_data_dir(tmp_path / "a" / "b" / "n1"))
    assert synced == [str(tmp_path), str(tmp_path / "a"), str(tmp_path / "a" / "b")]


def test_locked_directory_is_rejected_until_released(tmp_path: Path, taken: Callable[[Path], None]) -> None:
    descriptor = lock_data_dir(tmp_path / "n1")
    with pytest.raises(OSError, match="in use by another process"):
        lock_data_dir(tmp_path / "n1")
    os.close(descriptor)
    taken(tmp_path / "n1")


def test_directory_of_unknown_format_is_left_unchanged_and_unlocked(
    tmp_path: Path, taken: Callable[[Path], None]
) -> None:
    (tmp_path / "FORMAT").write_text("kvnode data format 9\n")
    with pytest.raises(UnknownFormat, match=f"{tmp_path} has data format 9"):
        lock_data_dir(tmp_path)
    assert [entry.name for entry in tmp_path.iterdir()] == ["FORMAT"]
    (tmp_path / "FORMAT").write_text(f"kvnode data format {data_format.VERSION}\n")
    taken(tmp_path)


def test_directory_with_unrelated_entries_is_accepted(tmp_path: Path, taken: Callable[[Path], None]) -> None:
    """The root of a dedicated file system contains `lost+found`."""
    (tmp_path / "lost+found").mkdir(mode=0)
    taken(tmp_path)


def _file(path: Path) -> None:
    path.write_text("a file")


def _dangling(path: Path) -> None:
    path.symlink_to(path.with_name("nowhere"))


def _socket(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as made:
        made.bind(str(path))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (_file, "is not a directory: remove it, or correct node.data_dir"),
        (_dangling, "is a dangling symbolic link"),
    ],
    ids=["file", "dangling link"],
)
def test_path_that_is_not_a_directory_is_rejected(
    tmp_path: Path, make: Callable[[Path], None], words: str
) -> None:
    make(tmp_path / "n1")
    with pytest.raises(UnusableDirectory, match=f"the data directory {tmp_path}/n1 {words}"):
        lock_data_dir(tmp_path / "n1")
    assert os.path.lexists(tmp_path / "n1")


def test_directory_below_a_file_is_rejected(tmp_path: Path) -> None:
    _file(tmp_path / "f")
    with pytest.raises(
        UnusableDirectory, match=rf"cannot create the data directory {tmp_path}/f/n1: .*Not a directory"
    ):
        lock_data_dir(tmp_path / "f" / "n1")


@pytest.mark.parametrize(
    ("name", "make", "words"),
    [
        ("store", _file, "is not a directory"),
        ("FORMAT", Path.mkdir, "is not a regular file"),
        ("FORMAT.new", Path.mkdir, "is not a regular file"),
        ("ballast", Path.mkdir, "is not a regular file"),
        ("log-0000000000000001", _dangling, "is not a regular file"),
        ("log-spare", os.mkfifo, "is not a regular file"),
        ("log-0000000000000002", _socket, "is not a regular file"),
    ],
)
def test_entry_of_wrong_file_type_is_rejected_by_name(
    tmp_path: Path, name: str, make: Callable[[Path], None], words: str
) -> None:
    """Nothing is created in the directory."""
    make(tmp_path / name)
    with pytest.raises(
        UnusableDirectory, match=f"{tmp_path}/{name} {words}, but kvnode needs one with that name: move it"
    ):
        lock_data_dir(tmp_path)
    assert [entry.name for entry in tmp_path.iterdir()] == [name]


@root_only
def test_root_cannot_use_directory_of_another_user(tmp_path: Path) -> None:
    """Root would create files that the owner cannot use."""
    os.chown(tmp_path, NOBODY, NOBODY)
    with pytest.raises(
        UnusableDirectory,
        match="belongs to nobody, who could not use files that root creates in it: run kvnode as nobody",
    ):
        lock_data_dir(tmp_path)
    assert not list(tmp_path.iterdir())


@root_only
def test_unwritable_directory_is_rejected(open_path: Path) -> None:
    """The error names the owner, the current user and both remedies."""
    path = open_path / "n1"
    path.mkdir(mode=0o755)
    output = as_nobody(lambda: lock_data_dir(path))
    assert output == (
        f"UnusableDirectory: the data directory {path} belongs to root and is not writable by nobody: "
        f"run kvnode as root, or as root: chown -R nobody {path}"
    )


@root_only
def test_directory_with_inaccessible_parent_is_rejected(open_path: Path) -> None:
    path = open_path / "closed" / "n1"
    path.mkdir(parents=True)
    os.chown(path, NOBODY, NOBODY)
    (open_path / "closed").chmod(0o700)
    assert as_nobody(lambda: find_problem(str(path))) == (
        f"the data directory {path} is not accessible to nobody (Permission denied): give that user "
        "execute permission on its parent directories"
    )


@root_only
def test_uncreatable_directory_error_includes_install_command(open_path: Path) -> None:
    output = as_nobody(lambda: lock_data_dir(open_path / "n1"))
    assert output == (
        f"UnusableDirectory: cannot create the data directory {open_path}/n1: {open_path}/n1: Permission "
        f"denied: as root: install -d -o nobody -m 700 {open_path}/n1"
    )


@root_only
@pytest.mark.parametrize("name", ["log-0000000000000001", "store/data.mdb"])
def test_file_of_another_user_is_rejected_by_name(open_path: Path, name: str) -> None:
    """Such a file is left behind if the node was once run as root."""
    path = open_path / "n1"
    (path / "store").mkdir(parents=True)
    (path / name).write_text("x")
    (path / name).chmod(0o640)
    for one in (path, path / "store"):
        os.chown(one, NOBODY, NOBODY)
    output = as_nobody(lambda: lock_data_dir(path))
    assert (
        f"{path}/{name} belongs to root and is not writable by nobody: as root: chown -R nobody {path}"
        in output
    )


@root_only
def test_own_or_group_writable_directory_is_accepted(open_path: Path) -> None:
    own = open_path / "n1"
    shared = open_path / "n2"
    for path in (own, shared):
        path.mkdir(mode=0o700)
    os.chown(own, NOBODY, NOBODY)
    os.chown(shared, 0, NOBODY)
    shared.chmod(0o770)
    assert as_nobody(lambda: find_problem(str(own))) == ""
    assert as_nobody(lambda: [lock_data_dir(own), lock_data_dir(shared)] and "taken") == "taken"
