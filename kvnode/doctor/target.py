"""Identifies the node that the doctor examines: its data directory, its service user and its process.

This module never takes the data directory's lock, not even briefly, because a node that started at that
moment would fail.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from kvcommon import portable
from kvnode.config.settings import Config
from kvnode.storage.directory import user_name

SERVICE_USER = "kvnode"
"""The user that the installed systemd units run nodes as (`systemd/kvnode.sysusers`)."""


@dataclass(frozen=True, slots=True)
class Target:
    """The node that the doctor examines.

    Attributes:
        config: The node's configuration.
        config_path: The configuration file, or empty.
        path: The absolute path of the data directory.
        uid: The user that the node runs as.
        pid: The process that holds the data directory's lock, or 0.
    """

    config: Config
    config_path: str
    path: str
    uid: int
    pid: int = 0

    @property
    def user(self) -> str:
        """The name of the user that the node runs as."""
        return user_name(self.uid)

    @property
    def is_current_user(self) -> bool:
        """True if the doctor runs as the same user as the node."""
        return self.uid == os.geteuid()

    @property
    def permission_advice(self) -> str:
        """The advice for a check that was skipped for lack of permissions."""
        return "Run the doctor as root" + (f" or as {self.user}" if self.uid else "")


def inspect_target(config: Config, config_path: str, uid: int | None = None) -> Target:
    """Find the node's process and, if `uid` is None, the user that it runs as."""
    path = os.path.abspath(config.node.data_dir)
    pid = lock_holder(path)
    if uid is None:
        uid = _owner(portable.PROC / str(pid)) if pid else None
    if uid is None:
        uid = _owner(path)
    return Target(config, config_path, path, _expected_uid() if uid is None else uid, pid)


def lock_holder(path: str, locks: Path = portable.PROC / "locks") -> int:
    """Return the process that holds the lock of `kvnode.storage.disk.lock_directory`, or 0 if unknown."""
    try:
        inode = os.stat(path)
        lines = locks.read_text().splitlines()
    except OSError:
        return 0
    for line in lines:
        words = line.split()
        if len(words) < 6 or words[1] != "FLOCK" or words[3] != "WRITE" or not words[4].isdigit():
            continue
        major, minor, number = words[5].split(":")
        if int(number) != inode.st_ino:
            continue
        # Some file systems, such as Btrfs, report different devices in stat and in /proc/locks.
        if os.makedev(int(major, 16), int(minor, 16)) == inode.st_dev or _has_open(int(words[4]), path):
            return int(words[4])
    return 0


def as_user(uid: int, act: Callable[[], str]) -> str | None:
    """Return the result of calling `act` as user `uid`, or None if this process cannot switch to that user.

    This may fork, so call it before starting threads.
    """
    if uid == os.geteuid():
        return act()
    if os.geteuid() != 0:
        return None
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            _become(uid)
            os.write(writing, act().encode())
        except Exception as error:
            os.write(writing, f"the check failed: {error}".encode())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, encoding="utf-8") as pipe:
        result = pipe.read()
    os.waitpid(child, 0)
    return result


def _become(uid: int) -> None:
    try:
        entry = pwd.getpwuid(uid)
        gid = entry.pw_gid
        groups = os.getgrouplist(entry.pw_name, entry.pw_gid)
    except KeyError:
        gid = uid
        groups = []
    os.setgroups(groups)
    # For root, these calls set the real, the effective and the saved id.
    os.setgid(gid)
    os.setuid(uid)


def _expected_uid() -> int:
    """Guess the user of a node that has never run: the service user for root, or else the current user."""
    try:
        return pwd.getpwnam(SERVICE_USER).pw_uid if os.geteuid() == 0 else os.geteuid()
    except KeyError:
        return os.geteuid()


def _owner(path: str | Path) -> int | None:
    try:
        return os.stat(path).st_uid
    except OSError:
        return None


def _has_open(pid: int, path: str) -> bool:
    try:
        return any(
            os.path.realpath(entry.path) == os.path.realpath(path)
            for entry in os.scandir(portable.PROC / f"{pid}/fd")
        )
    except OSError:
        return False
