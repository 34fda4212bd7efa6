"""Names and prunes the backups in a directory or below a prefix, and opens a backup for reading.

A name contains everything that these decisions need, so they need no key for decryption. A backup counts only
once it has been read back, which an additional entry NAME.verified records. Other entries are never touched.

Only backups of the same cluster and generation replace each other. A cluster that has lost all its disks
bootstraps again with the same id, and its empty backups must not displace those that have the data.

A backup is deleted only if enough verified backups of its generation sort after it (invariant 56). The last
verified one therefore survives every interruption and every concurrent command.
"""

from __future__ import annotations

import calendar
import os
import re
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import chain
from typing import Any, NamedTuple

from kvapi.v1.backup_pb2 import BackupHeader
from kvcommon import backup_encryption
from kvcommon.backup_encryption import as_file, decrypt
from kvcommon.backup_format import BackupFile, InvalidBackup
from kvcommon.backup_storage import Storage

VERIFIED = ".verified"
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"\d{8}T\d{6}Z_(?P<origin>.+_[0-9a-f]{16})_(?P<number>\d+)_[0-9a-f]{8}\.kvb(\.age)?")


class _Entry(NamedTuple):
    """A backup's name. The number, and not the time, determines the order, because clocks can be wrong."""

    number: int
    name: str
    origin: str
    is_verified: bool


class BackupSeries:
    """The backups of a directory or prefix at the time when this object was created."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        names = storage.names()
        self._entries = sorted(
            _Entry(int(found["number"]), found[0], found["origin"], {found[0], found[0] + VERIFIED} <= names)
            for found in map(_NAME.fullmatch, {name.removesuffix(VERIFIED) for name in names})
            if found
        )

    def new_name(self, header: BackupHeader, is_encrypted: bool) -> str:
        """Return a name that has never been used, and that sorts after those of the same generation."""
        number = 1 + max((entry.number for entry in self._own(header)), default=0)
        taken = time.strftime(_TIME_FORMAT, time.gmtime(header.taken_ms / 1000))
        return (
            f"{taken}_{origin_of(header)}_{number}_{os.urandom(4).hex()}.kvb{'.age' if is_encrypted else ''}"
        )

    def prune(self, header: BackupHeader, keep: int, exempt: str = "") -> list[str]:
        """Delete what precedes the last `keep` verified backups of a generation, and return its paths."""
        own = self._own(header)
        verified = [entry for entry in own if entry.is_verified]
        if len(verified) < keep:
            return []
        surplus = [entry.name for entry in own if entry < verified[-keep] and entry.name != exempt]
        for name in surplus:
            self._storage.delete(name + VERIFIED)
            self._storage.delete(name)
        return [self._storage.path_of(name) for name in surplus]

    def _own(self, header: BackupHeader) -> list[_Entry]:
        return [entry for entry in self._entries if entry.origin == origin_of(header)]

    def others(self, header: BackupHeader) -> list[str]:
        """Return the paths of the backups of other clusters and generations."""
        return [self._storage.path_of(one.name) for one in self._entries if one.origin != origin_of(header)]

    def verified(self) -> Iterator[tuple[str, int, str]]:
        """Yield the name, the time in Unix milliseconds and the origin of each verified backup, in order."""
        for entry in self._entries:
            if entry.is_verified:
                taken = time.strptime(entry.name.partition("_")[0], _TIME_FORMAT)
                yield entry.name, calendar.timegm(taken) * 1000, entry.origin


def origin_of(header: BackupHeader) -> str:
    """Return the part of a name that identifies the cluster and its generation."""
    return f"{header.cluster_id}_{header.generation:016x}"


def mark_verified(storage: Storage, name: str) -> None:
    """Record that a backup has been read back, which makes it count as a backup."""
    storage.write(name + VERIFIED, [b"verified\n"])


@contextmanager
def open_backup(path: str, parts: Generator[bytes], identities: Sequence[Any]) -> Iterator[BackupFile]:
    """Read a backup from its stored bytes, and decrypt it if necessary. `path` is used in errors."""
    with ExitStack() as stack:
        first = next(stack.enter_context(closing(parts)), b"")
        content: Iterator[bytes] = chain([first], parts)
        if first.startswith(backup_encryption.FIRST_LINE):
            content = stack.enter_context(closing(decrypt(content, identities, path)))
        try:
            yield BackupFile(as_file(content))
        except InvalidBackup as error:
            error.path = error.path or path
            raise
