"""The directory of `kvctl backup --keep`, which holds the latest backups of a cluster.

Only backups of the same cluster and generation replace each other. A cluster that has lost all its disks
bootstraps again with the same id, and its empty backups must not displace those that have the data.
"""

from __future__ import annotations

import re
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from kvapi.v1.backup_pb2 import BackupHeader
from kvcommon import portable
from kvcommon.backup_format import BackupFile, InvalidBackup
from kvctl.cli.errors import CliError, ExitCode, usage

NAME = re.compile(r"\d{8}T\d{6}Z\.kvb")
"""The names of the backups in the directory. Other files are ignored."""


class BackupDirectory:
    """A directory of backups. As a context manager, it locks the directory against a second command.

    Attributes:
        unverified: The path to which the new backup is written.
        deleted: The backups that have been deleted.
        others: The files that are named like backups, but are not of the new backup's cluster and generation.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = ExitStack()
        self.unverified = path / "unverified"
        self.deleted: list[Path] = []
        self.others: list[Path] = []

    def __enter__(self) -> Self:
        if not self._path.is_dir():
            raise usage(f"{self._path} is not a directory", "with --keep, pass an existing directory")
        try:
            self._lock.enter_context(portable.directory_lock(self._path))
        except BlockingIOError:
            message = f"another backup is being written to {self._path}"
            raise CliError(ExitCode.REFUSED, "IN_USE", message, "wait until it has finished") from None
        for leftover in (self.unverified, *self._path.glob(f"{self.unverified.name}.*.part")):
            leftover.unlink(missing_ok=True)
        return self

    def __exit__(self, *_error: object) -> None:
        self._lock.close()

    def prune(self, keep: int, header: BackupHeader) -> None:
        """Delete all but the latest `keep` backups of the cluster and generation that `header` names."""
        self._prune(keep, (header.cluster_id, header.generation))

    def accept(self, keep: int) -> Path:
        """Give the verified backup its name and return its path. Keep `keep` backups, including this one."""
        file = self._path / time.strftime("%Y%m%dT%H%M%SZ.kvb", time.gmtime())
        self.unverified.replace(file)
        portable.sync_directory(self._path)  # The new name must be durable before an old backup is deleted.
        # The new backup is kept even if a wrong clock gave another one a later name.
        self._prune(keep - 1, _origin(file), exempt=file)
        return file

    def _prune(self, keep: int, origin: tuple[str, int] | None, exempt: Path | None = None) -> None:
        files = [file for file in self._path.iterdir() if NAME.fullmatch(file.name) and file != exempt]
        self.others = sorted(file for file in files if origin is None or _origin(file) != origin)
        for file in sorted(set(files).difference(self.others), reverse=True)[keep:]:
            file.unlink()
            self.deleted.append(file)


def _origin(file: Path) -> tuple[str, int] | None:
    """Return the cluster id and the generation of a backup, or None if its header cannot be read."""
    try:
        with file.open("rb") as source:
            header = BackupFile(source).header
    except (InvalidBackup, OSError):
        return None
    return header.cluster_id, header.generation
