"""Reads, checks and upgrades the on-disk format version of a data directory.

One version covers WAL segments, records and store rows. It equals the cluster version
(`kvnode.cluster_version`), and a directory is upgraded before anything in the new format is written to it.
The version is stored in the file `FORMAT` and in the header of every WAL segment. A directory with an
unsupported version is never modified.

In every release, `FORMAT` starts with the line `kvnode data format N`. The rest depends on the version. Since
version 4 it names the release that wrote the file, for operators, and the digest of that build's rules. Only
the directory of a cluster's member has the digest, so a node that was refused for its build can try another.

Invariants:
- `ensure_format` runs before anything else reads or writes the directory.
- `FORMAT` is written atomically: it is synced under a temporary name and then renamed. A directory without
  the file has the version of its segments, so a crash before the rename is harmless.
"""

from __future__ import annotations

import re
import struct
from typing import Final, NamedTuple

from kvnode import __version__, cluster_version
from kvnode.errors import RESTORE_ADVICE, UnknownFormat
from kvnode.storage import frame
from kvnode.storage.disk import Disk, OutOfSpace

VERSION: Final = cluster_version.MIN_SUPPORTED
"""The format version of a new data directory."""
FORMAT_NAME: Final = "FORMAT"
_NEW_NAME = "FORMAT.new"
_SIZE_BYTES_MAX = 4096
_FIRST_LINE = re.compile(rb"kvnode data format ([1-9][0-9]{0,8})\n")
_RELEASE = re.compile(rb"^written by kvnode ([0-9A-Za-z.+-]{1,40})$", re.MULTILINE)
_RULES = re.compile(rb"^rules ([0-9a-f]{8})$", re.MULTILINE)
_SEGMENT_NAME = re.compile(r"log-\d{16}")
_SEGMENT_VERSION = struct.Struct("<H")
"""The version field, which follows the header of a segment's first frame in every format."""


class FormatVersion(NamedTuple):
    """A format version, with the release that wrote it and the digest of its rules if they are known."""

    version: int
    release: str = ""
    digest: int | None = None


def read_format_file(disk: Disk, where: str) -> FormatVersion | None:
    """Read the `FORMAT` file, or return None if it is missing.

    `where` is the directory's path for error messages. Raises `UnknownFormat` if the file is malformed.
    """
    if FORMAT_NAME not in disk.names():
        return None
    data = disk.read(FORMAT_NAME, 0, _SIZE_BYTES_MAX)
    if not (line := _FIRST_LINE.match(data)):
        found = f"it starts with {data[:40]!r}" if data else "it is empty"
        raise UnknownFormat(
            f"{where}/{FORMAT_NAME} is not a valid format file: {found}, but a line like "
            f"'kvnode data format {VERSION}' was expected. Nothing was changed. Check the disk; "
            + RESTORE_ADVICE
        )
    release = _RELEASE.search(data)
    digest = _RULES.search(data)
    return FormatVersion(
        int(line[1]), release[1].decode() if release else "", int(digest[1], 16) if digest else None
    )


def version_of(disk: Disk, where: str) -> FormatVersion:
    """Return the format version of a directory without modifying it. Raises `UnknownFormat`.

    If `FORMAT` is missing, the segment headers are used, in case only that file was lost. A corrupt segment
    header is ignored here, because WAL recovery reports it.
    """
    if (stored := read_format_file(disk, where)) is not None:
        return stored
    versions = [_segment_version(disk, name) for name in disk.names() if _SEGMENT_NAME.fullmatch(name)]
    return FormatVersion(max(versions, default=0) or VERSION)


def check(stored: FormatVersion, where: str) -> None:
    """Raise `UnknownFormat` unless this release can read the format of the directory or file `where`."""
    version = stored.version
    if cluster_version.is_supported(version):
        own_digest = cluster_version.digest_of(version)
        if stored.digest in (None, own_digest):
            return
        problem = f"applies its entries by other rules ({own_digest:08x} instead of {stored.digest:08x})"
        raise UnknownFormat(
            f"{where} has data format {version}, but this build {problem}. Nothing was changed. "
            + _restore_advice("the build that wrote it")
        )
    release = (
        f"kvnode {stored.release}" if stored.release else f"a release of kvnode that reads format {version}"
    )
    if version < cluster_version.MIN_SUPPORTED:
        age = "an earlier"
        advice = _restore_advice(release)
    else:
        age = "a newer"
        advice = (
            f"Install {release}. Do not start from an older copy of the data directory: it lacks votes and "
            "writes that this node has acknowledged since"
        )
    raise UnknownFormat(
        f"{where} has data format {version}, from {age} release, but kvnode {__version__} "
        f"reads format {cluster_version.supported_text()}. Nothing was changed. {advice}"
    )


def _restore_advice(writer: str) -> str:
    return (
        f"Install {writer} again and start the cluster. To move its data to this build, run kvctl backup "
        f"there, and kvnode restore here with an empty data directory. See {cluster_version.UPGRADE_GUIDE}"
    )


def ensure_format(disk: Disk, where: str) -> None:
    """Check that this release supports the directory's format, and write `FORMAT` if it is missing.

    If the disk is full, writing the file is left to a later start. Raises `UnknownFormat` before changing
    anything, or `DiskFailed`.
    """
    found = version_of(disk, where)
    check(found, where)
    if FORMAT_NAME not in disk.names():
        _write(disk, found.version, with_digest=False)


def upgrade_to(disk: Disk, version: int) -> bool:
    """Durably record this build's digest and at least `version`. Return False if the disk is full.

    An older release then refuses the directory instead of reporting the new data as corrupt, and so does a
    build with other rules. Raises `DiskFailed`.
    """
    stored = version_of(disk, "")
    if stored.version >= version and stored.digest is not None:
        return True
    return _write(disk, max(version, stored.version), with_digest=True)


def _write(disk: Disk, version: int, *, with_digest: bool) -> bool:
    """Write `FORMAT` atomically. Return False if the disk is full."""
    data = f"kvnode data format {version}\nwritten by kvnode {__version__}\n".encode()
    if with_digest:
        data += b"rules %08x\n" % cluster_version.digest_of(version)
    disk.remove(_NEW_NAME)
    try:
        disk.preallocate(_NEW_NAME, len(data))
    except OutOfSpace:
        return False
    disk.write(_NEW_NAME, 0, data)
    disk.sync(_NEW_NAME)
    disk.rename(_NEW_NAME, FORMAT_NAME)
    disk.sync_directory()
    return True


def _segment_version(disk: Disk, name: str) -> int:
    """Return the version in a segment's header, or 0 if the header is unreadable."""
    size_bytes = frame.HEADER_SIZE_BYTES + _SEGMENT_VERSION.size
    head = disk.read(name, 0, size_bytes)
    header = frame.read_header(head, 0)
    if header is None or header.kind == frame.BATCH or len(head) < size_bytes:
        return 0
    return int(_SEGMENT_VERSION.unpack_from(head, frame.HEADER_SIZE_BYTES)[0])
