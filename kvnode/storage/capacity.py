"""Calculates how the space of a data directory is divided between WAL, store and reserve (ADR 22)."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from kvnode.storage.directory import STORE_NAME
from kvnode.storage.disk import BALLAST_NAME, DiskUsage

LOG_SEGMENTS_MIN = 2
"""The active WAL segment cannot be deleted, so the WAL needs room for a second one."""
SIZE_BYTES_MIN = 256 * 1024
"""The smallest capacity that leaves usable space after the pages of an empty store."""
CHEAP_BACKLOG_BYTES = 16 * 1024 * 1024
"""A backlog of this size is worth retaining in the WAL, however small the store is."""
_OWN_PREFIXES = ("log-", STORE_NAME, BALLAST_NAME)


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
    """The part of `size_bytes` that is reserved for deletes, flushes and snapshots."""
    bound: str
    """The constraint that determines the size: a setting's name, or "the file system"."""
    directory_bytes: int
    """The space that the WAL and the store may use together."""

    @property
    def limit_bytes(self) -> int:
        """The bytes in use at which writes that add data are rejected."""
        return self.size_bytes - self.reserve_bytes

    @property
    def is_too_small(self) -> bool:
        """True if the WAL and the ballast leave so little space that deleting keys cannot help."""
        return self.size_bytes < SIZE_BYTES_MIN and self.bound != "storage.store_size_bytes_max"


def directory_bytes_min(storage: StorageSettings) -> int:
    """Return the smallest quota or file system whose capacity is not too small."""
    return storage.ballast_size_bytes + LOG_SEGMENTS_MIN * storage.segment_size_bytes + SIZE_BYTES_MIN


def capacity_of(usage: DiskUsage, storage: StorageSettings) -> Capacity:
    """Calculate the store's capacity.

    It changes when other programs use the file system, but not when the node's own files grow.
    """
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


def retention_bytes(usage: DiskUsage, capacity: Capacity, storage: StorageSettings, used_bytes: int) -> int:
    """Return the space that retained WAL segments may take, if the store has `used_bytes` in use.

    They get a quarter of the space that nothing else is about to need, so that they can be deleted long
    before it runs out (invariant 31). A backlog that is much larger than the store costs more than a
    snapshot.
    """
    free_bytes = usage.free_bytes
    if usage.quota_bytes:
        free_bytes = min(free_bytes, usage.quota_bytes - sum(usage.sizes.values()))
    free_bytes += usage.retained_bytes
    free_bytes -= capacity.reserve_bytes + LOG_SEGMENTS_MIN * storage.segment_size_bytes
    return max(0, min(free_bytes // 4, used_bytes + max(storage.segment_size_bytes, CHEAP_BACKLOG_BYTES)))
