"""Lets a node name the log entry that it was applying when it was killed, for example for lack of memory.

A node applies only entries that are in its own WAL, so it applies the fatal entry again after a restart. It
therefore marks only the entries that it has recovered from the WAL, and a running node pays nothing.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import structlog

from kvnode.shard.failed_entry import describe_failure
from kvnode.shard.replica import Replica
from kvnode.storage.directory import APPLY_MARKER_NAME
from kvnode.types import Index, Shard

logger = structlog.get_logger(__name__)

_POSITION = struct.Struct(">IQ")


class ApplyMarker:
    """A file with the shard and index of the recovered entry that is being applied.

    The file is never synced, because the page cache outlives the process. It only serves diagnosis, so errors
    such as a full disk are ignored.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / APPLY_MARKER_NAME
        self._descriptor: int | None = None

    def attach(self, replicas: Mapping[Shard, Replica]) -> None:
        """Log the entry that an earlier run left marked, and mark entries from now on.

        Call this before the replicas apply anything.
        """
        with suppress(OSError, struct.error):
            shard, index = _POSITION.unpack(self._path.read_bytes())
            replica = replicas.get(shard)
            if replica is not None and replica.applied < index <= replica.raft.log.last_index:
                entry = describe_failure(shard, replica.raft.log.entry(index))
                logger.critical("an earlier run ended while it applied a log entry", entry=entry)
        for replica in replicas.values():
            replica.mark_recovered_entries(self._mark)

    def _mark(self, shard: Shard, index: Index) -> None:
        try:
            if self._descriptor is None:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._descriptor, _POSITION.pack(shard, index), 0)
        except OSError:
            pass
