"""Divides the space of a data directory between the log, the store's rows and the reserve (ADR 22). Pure arithmetic."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from kvnode.storage.directory import STORE_NAME
from kvnode.storage.disk import BALLAST_NAME, DiskUsage

LOG_SEGMENTS_MIN = 2
"""The log can only be cut behind the active segment, so it needs room for the next one."""
SIZE_BYTES_MIN = 256 * 1024
"""The smallest capacity that leaves a usable limit beside the pages of an empty store."""
_OWN_PREFIXES = ("log-", "snapshot-", STORE_NAME, BALLAST_NAME)


class StorageSettings(Protocol):
    """The settings of the `storage` section that determine the capacity."""

    @property
    def ballast_size_bytes(self) -> int: ...
    @property
    def segment_size_bytes(self) -> int: ...
    @property
    def memtable_size_bytes(self) -> int: ...
    @property
    def store_size_bytes_max(self) -> int: ...


class Capacity(NamedTuple):
    """The space that the store may use, in bytes."""

    size_bytes: int
    """The largest size that the store's file can reach."""
    reserve_bytes: int
    """The part of it that is kept for deletes, flushes and snapshots."""
    bound: str
    """The source of the size: a setting's name, or "the file system"."""
    directory_bytes: int
    """The space that the log and the store may use together."""

    @property
    def limit_bytes(self) -> int:
        """The bytes in use at which writes that add data are rejected."""
        return self.size_bytes - self.reserve_bytes

    @property
    def is_too_small(self) -> bool:
        """Whether the log and the ballast leave so little that deleting keys cannot help."""
        return self.size_bytes < SIZE_BYTES_MIN and self.bound != "storage.store_size_bytes_max"


def directory_bytes_min(storage: StorageSettings) -> int:
    """Return the smallest quota or file system whose capacity is not too small."""
    return storage.ballast_size_bytes + LOG_SEGMENTS_MIN * storage.segment_size_bytes + SIZE_BYTES_MIN


def capacity_of(usage: DiskUsage, storage: StorageSettings) -> Capacity:
    """Return the capacity. It changes when other programs use the file system, but not when the node's own files grow."""
    own_bytes = sum(size for name, size in usage.sizes.items() if name.startswith(_OWN_PREFIXES))
    available = {"the file system": usage.free_bytes + own_bytes}
    if usage.quota_bytes:
        available["storage.quota_bytes"] = usage.quota_bytes - (sum(usage.sizes.values()) - own_bytes)
    bound = min(available, key=available.__getitem__)
    directory_bytes = available[bound] - storage.ballast_size_bytes
    size_bytes = max(0, directory_bytes - LOG_SEGMENTS_MIN * storage.segment_size_bytes)
    if storage.store_size_bytes_max < size_bytes:
        size_bytes = storage.store_size_bytes_max
        bound = "storage.store_size_bytes_max"
    reserve_bytes = min(size_bytes // 3, max(size_bytes // 10, 4 * storage.memtable_size_bytes))
    return Capacity(size_bytes, reserve_bytes, bound, directory_bytes)
