"""Creates, validates and locks a node's data directory before its contents are read.

These checks do not open the WAL or the store, and never modify a directory that they reject.
"""

from __future__ import annotations

import os
import pwd
import re
import shutil
import stat
from pathlib import Path

from kvcommon import portable
from kvnode.errors import UnusableDirectory
from kvnode.storage import data_format
from kvnode.storage.disk import BALLAST_NAME, RealDisk, lock_directory

STORE_NAME = "store"
"""The subdirectory that holds the LMDB environment."""
HISTORY_NAME = "history"
"""The subdirectory of `kvnode.history`. It is not validated, because its state must never prevent a start."""
APPLY_MARKER_NAME = "applying"
"""The file of `kvnode.process.apply_marker`."""
RUN_MARKER_NAME = "running"
"""The file of `kvnode.process.crashes.RunMarker`."""
_OWN_FILE = re.compile(
    rf"log-.+|{BALLAST_NAME}|{data_format.FORMAT_NAME}(\.new)?|{STORE_NAME}|{APPLY_MARKER_NAME}"
    rf"|{RUN_MARKER_NAME}"
)
"""The names of the entries that a node creates. Other entries, such as `lost+found`, are ignored."""


def lock_data_dir(directory: str | Path) -> int:
    """Lock the data directory for this process, creating it durably if it is missing.

    Returns:
        A file descriptor. The lock is held until it is closed or the process ends.

    Raises:
        UnusableDirectory: The directory cannot be created, or has the wrong type, owner or permissions.
        UnknownFormat: This release cannot read the directory's format.
        OSError: Another process holds the lock.
        DiskFailed: A read or write failed.
    """
    path = os.path.abspath(directory)
    _create(path)
    if found := find_problem(path):
        raise UnusableDirectory(found)
    descriptor = lock_directory(path)
    disk = RealDisk(path)
    try:
        data_format.ensure_format(disk, path)
    except BaseException:
        os.close(descriptor)
        raise
    finally:
        disk.close_all()
    return descriptor


def has_only_own_files(directory: Path) -> bool:
    """Return True if a node has created every entry of a data directory."""
    return all(_OWN_FILE.fullmatch(name) or name == HISTORY_NAME for name in os.listdir(directory))


def delete_data_dir(directory: Path) -> None:
    """Delete a data directory that this process has locked. Raise OSError if it cannot be renamed.

    The directory is renamed first, so that a crash cannot leave a part of it for the next start to read.
    """
    resolved = directory.resolve()
    resolved.rename(_renamed(resolved))
    portable.sync_directory(str(resolved.parent))
    finish_deletion(resolved)


def finish_deletion(directory: Path) -> None:
    """Delete what an interrupted `delete_data_dir` has left behind, if anything."""
    if (renamed := _renamed(directory.resolve())).exists():
        shutil.rmtree(renamed)


def _renamed(directory: Path) -> Path:
    return directory.with_name(f"{directory.name}.removed")


def find_problem(path: str) -> str:
    """Return why this process cannot use an existing data directory and how to fix it, or "" if it can."""
    where = f"the data directory {path}"
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return f"{where} is a dangling symbolic link: remove it, or correct node.data_dir"
    except OSError as error:
        return (
            f"{where} is not accessible to {user_name(os.geteuid())} ({error.strerror}): "
            "give that user execute permission on its parent directories"
        )
    if not stat.S_ISDIR(status.st_mode):
        return f"{where} is not a directory: remove it, or correct node.data_dir"
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        return f"{where} is on a read-only file system: check the kernel log, and remount it read-write"
    owner = status.st_uid
    me = os.geteuid()
    if me == 0 and owner != 0:
        return (
            f"{where} belongs to {user_name(owner)}, who could not use files that root creates in it: "
            f"{_run_as_advice(owner)}"
        )
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        advice = f"{_run_as_advice(owner)}, or {_ownership_advice(path)}"
        return f"{where} belongs to {user_name(owner)} and is not writable by {user_name(me)}: {advice}"
    return _check_own_files(path)


def user_name(uid: int) -> str:
    """Return the name of a user, or "user <uid>" if the uid has no name."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def _create(path: str) -> None:
    """Create a directory and its missing parents.

    Each entry is synced, because losing one in a power failure would lose everything below it.
    """
    missing = []
    while not os.path.lexists(path):
        missing.append(path)
        path = os.path.dirname(path)
    for entry in reversed(missing):
        try:
            os.mkdir(entry, 0o700 if entry == missing[0] else 0o755)
            portable.sync_directory(os.path.dirname(entry))
        except FileExistsError:
            continue  # Another process created it first.
        except OSError as error:
            advice = "correct node.data_dir, or fix its parent directories"
            if isinstance(error, PermissionError):
                advice = _ownership_advice(missing[0])
            raise UnusableDirectory(
                f"cannot create the data directory {missing[0]}: {entry}: {error.strerror}: {advice}"
            ) from error


def _check_own_files(path: str) -> str:
    """Describe the first node file with the wrong type or permissions, or return "" if there is none."""
    for entry, is_directory in [*own_files(path), *_store_files(os.path.join(path, STORE_NAME))]:
        status = os.lstat(entry)
        if not (stat.S_ISDIR if is_directory else stat.S_ISREG)(status.st_mode):
            wanted = "directory" if is_directory else "regular file"
            return f"{entry} is not a {wanted}, but kvnode needs one with that name: move it elsewhere"
        if not os.access(entry, os.R_OK | os.W_OK):
            owner = user_name(status.st_uid)
            me = user_name(os.geteuid())
            return f"{entry} belongs to {owner} and is not writable by {me}: {_ownership_advice(path)}"
    return ""


def own_files(path: str) -> list[tuple[str, bool]]:
    """Return (path, should be a directory) for each entry of the data directory that a node creates."""
    names = sorted(name for name in os.listdir(path) if _OWN_FILE.fullmatch(name))
    return [(os.path.join(path, name), name == STORE_NAME) for name in names]


def _store_files(path: str) -> list[tuple[str, bool]]:
    if not os.path.isdir(path):
        return []
    return [(os.path.join(path, name), False) for name in sorted(os.listdir(path))]


def _run_as_advice(owner: int) -> str:
    return f"run kvnode as {user_name(owner)}"


def _ownership_advice(path: str) -> str:
    user = user_name(os.geteuid()).removeprefix("user ")
    if os.path.lexists(path):
        return f"as root: chown -R {user} {path}"
    return f"as root: install -d -o {user} -m 700 {path}"
