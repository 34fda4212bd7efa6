"""Checks the data directory's permissions, free space and file system type.

`kvnode.doctor.data_dir` checks the contents of the directory.
"""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import NamedTuple

from kvcommon import portable
from kvnode.config.fields import GIB
from kvnode.doctor.finding import Finding, format_size, ok, problem, problem_from_error, skipped, warning
from kvnode.doctor.target import Target, as_user
from kvnode.space.capacity import capacity_of, directory_size, explain_minimum, layout_of
from kvnode.storage.directory import STORE_NAME, find_problem, user_name
from kvnode.storage.disk import DiskUsage, RealDisk
from kvnode.storage.store_copy import read_used_bytes
from kvnode.storage.wal import has_segments

DIRECTORY = "data directory"
SPACE = "disk space"
FILE_SYSTEM = "file system"
NEARLY_FULL_SIZE_BYTES = 2 * GIB
NEARLY_FULL_SHARE = 0.1
"""The doctor warns if the free space is below both this share and `NEARLY_FULL_SIZE_BYTES`.

The alert `KvnodeDiskNearlyFull` uses the same size.
"""
NEARLY_FULL_STORE_SHARE = 0.8
"""The share of the store's limit at which the doctor warns and the alert `KvnodeStoreNearlyFull` fires."""
_LOCAL = ("ext4", "xfs", "btrfs")
"""The file systems whose behaviour the WAL relies on (docs/protocols/storage.md)."""
_IN_MEMORY = ("tmpfs", "ramfs")
_CONTAINER_LAYERS = ("overlay", "aufs")
_NETWORK = (
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "smbfs",
    "9p",
    "ceph",
    "glusterfs",
    "fuse.glusterfs",
    "fuse.sshfs",
    "afs",
    "virtiofs",
)


def check_directory(target: Target) -> list[Finding]:
    """Check that the service user can use or create the data directory.

    This may fork, so call it before starting threads.
    """
    path = target.path
    if not os.path.lexists(path):
        return [_check_missing_directory(target)]
    error = as_user(target.uid, lambda: find_problem(path))
    if error is None:
        found = f"{path} belongs to {target.user}, whose permissions this user cannot check"
        return [skipped(DIRECTORY, found, target.permission_advice)]
    if error:
        return [problem_from_error(DIRECTORY, error, ": ")]
    checker = "" if target.is_current_user else f", checked by {user_name(os.geteuid())}"
    what = f"{path} for user {target.user}{checker}"
    if os.path.isdir(portable.PROC / "self"):  # Otherwise the holder of the lock is unknown.
        what += f", in use by process {target.pid}" if target.pid else ", not in use"
    mode = stat.S_IMODE(os.stat(path).st_mode)
    if mode & 0o007:
        found = f"{what}; it is accessible to every user of this host (mode {mode:o})"
        return [warning(DIRECTORY, found, f"chmod 700 {path}")]
    return [ok(DIRECTORY, what)]


def _check_missing_directory(target: Target) -> Finding:
    path = target.path
    parent = nearest_existing(target.path)
    what = f"{path} does not exist yet; the first start creates it"
    advice = "If this node has run before, its file system is not mounted: mount it before you start the node"
    can_create = as_user(target.uid, lambda: "yes" if is_writable_directory(parent) else "no")
    if can_create is None:
        return skipped(DIRECTORY, f"{what}, if {target.user} may write to {parent}", advice)
    if can_create != "yes":
        found = (
            f"{path} does not exist, and {target.user} may not create it in {parent}; a systemd unit with "
            "StateDirectory= creates it"
        )
        advice = f"Without such a unit, as root: install -d -o {target.user} -m 700 {path}"
        return warning(DIRECTORY, found, advice)
    return ok(DIRECTORY, f"{what} for user {target.user}", advice)


def is_writable_directory(path: str) -> bool:
    """Return True if this process may create files in `path`."""
    return os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK)


def nearest_existing(path: str) -> str:
    """Return `path` if it exists, or else its nearest existing ancestor."""
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return path


def check_space(target: Target) -> list[Finding]:
    """Check the free space, the quota and the inodes against what the ballast and the next segments need."""
    storage = target.config.storage
    path = nearest_existing(target.path)
    try:
        status = os.statvfs(path)
        sizes = _usage(target).sizes if os.path.isdir(target.path) else {}
    except OSError as error:
        return [skipped(SPACE, f"{error.filename}: {error.strerror}", target.permission_advice)]
    size = status.f_blocks * status.f_frsize
    free = status.f_bavail * status.f_frsize
    if status.f_files and not status.f_favail:
        advice = "Delete files there that do not belong to kvnode"
        return [problem(SPACE, f"the file system of {path} has no inodes left", advice)]
    what = f"{format_size(free)} of {format_size(size)} free"
    if storage.quota_bytes:
        used = sum(sizes.values())
        what += f", {format_size(used)} of the quota of {format_size(storage.quota_bytes)} used"
        size = min(size, storage.quota_bytes)
        free = min(free, max(0, storage.quota_bytes - used))
    more = "Delete what does not belong to kvnode, enlarge the file system, or raise storage.quota_bytes"
    usage = _usage(target) if os.path.isdir(target.path) else DiskUsage(free, storage.quota_bytes, {})
    directory_bytes, _ = directory_size(usage)
    layout = layout_of(storage, directory_bytes)
    capacity = capacity_of(usage, layout)
    if directory_bytes < layout.directory_bytes_min:
        # A node that already has data must be able to start, so that keys can be deleted.
        finding = warning if has_segments(usage.sizes) else problem
        return [finding(SPACE, f"{what}; the data directory needs {explain_minimum(layout)}", more)]
    used_bytes = read_used_bytes(os.path.join(path, STORE_NAME))
    if used_bytes is not None:
        what += (
            f"; the store uses {format_size(used_bytes)} of its limit of {format_size(capacity.limit_bytes)}"
        )
        what += f", in a file of {format_size(usage.sizes[STORE_NAME])}"
        advice = f"Delete keys, or give the store more space: it is limited by {capacity.bound}"
        # This is only a warning, because a full node must be able to start so that keys can be deleted.
        if used_bytes >= NEARLY_FULL_STORE_SHARE * capacity.limit_bytes:
            return [warning(SPACE, f"{what}: at the limit, writes that add data are rejected", advice)]
    if free < min(NEARLY_FULL_SIZE_BYTES, NEARLY_FULL_SHARE * size):
        return [warning(SPACE, f"{what}: nearly full; when it is full, writes are rejected", more)]
    if storage.quota_bytes > status.f_blocks * status.f_frsize:
        found = f"{what}: storage.quota_bytes exceeds the size of the file system, so it never takes effect"
        return [warning(SPACE, found, "Set it below the size of the file system, or remove the setting")]
    return [ok(SPACE, what)]


def _usage(target: Target) -> DiskUsage:
    disk = RealDisk(target.path, target.config.storage.quota_bytes)
    try:
        return disk.usage()
    finally:
        disk.close_all()


class Mount(NamedTuple):
    """A mounted file system."""

    point: str
    kind: str
    options: frozenset[str]
    """The options of both the mount and the superblock."""


def check_file_system(target: Target, mounts: Path = portable.PROC / "self/mountinfo") -> list[Finding]:
    """Check that the data directory is on a persistent, local file system with a reliable fsync."""
    try:
        mount = find_mount(mounts.read_text(), os.path.realpath(nearest_existing(target.path)))
    except OSError:
        mount = None
    if mount is None:
        return [skipped(FILE_SYSTEM, "the kernel's list of mounts cannot be read")]
    return [assess_mount(mount)]


def find_mount(mountinfo: str, path: str) -> Mount | None:
    """Return the mount that contains `path`, given the text of /proc/self/mountinfo (proc_pid_mountinfo(5)).

    If several file systems are mounted at the same point, the last one wins.
    """
    found = None
    for line in mountinfo.splitlines():
        mounted, separator, superblock = line.partition(" - ")
        words = mounted.split()
        more = superblock.split()
        if not separator or len(words) < 6 or len(more) < 3:
            continue
        point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), words[4])
        if path != point and not path.startswith(point.rstrip("/") + "/"):
            continue
        if found is None or len(point) >= len(found.point):
            found = Mount(point, more[0], frozenset(words[5].split(",") + more[2].split(",")))
    return found


def assess_mount(mount: Mount) -> Finding:
    """Return the finding for a data directory on this mount."""
    what = f"{mount.kind} on {mount.point}"
    if mount.kind in _IN_MEMORY:
        found = (
            f"{what}: it is in memory, so a reboot erases the data, and the node cannot rejoin until it is "
            "replaced"
        )
        return warning(FILE_SYSTEM, found, "Put node.data_dir on a disk, unless you are only experimenting")
    if mount.kind in _CONTAINER_LAYERS:
        found = f"{what}: it is a container's writable layer, which is deleted with the container"
        return warning(FILE_SYSTEM, found, "Put node.data_dir on a volume")
    if mount.kind in _NETWORK:
        found = (
            f"{what}: it is a network file system, so fsync is slow, locks may be unreliable, and an outage "
            "stops the node"
        )
        advice = "Put node.data_dir on a local disk; kvnode replicates the data itself"
        return warning(FILE_SYSTEM, found, advice)
    if {"nobarrier", "barrier=0"} & mount.options:
        found = f"{what} without write barriers: a power failure may lose acknowledged writes"
        return warning(FILE_SYSTEM, found, "Mount it with barriers, unless a battery backs the disk's cache")
    if mount.kind not in _LOCAL:
        return ok(FILE_SYSTEM, f"{what}: kvnode is tested only on {', '.join(_LOCAL)}")
    return ok(FILE_SYSTEM, what)
