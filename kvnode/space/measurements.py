"""Measures the disk, the store and the memtables, and estimates the space that a flush needs."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from kvnode.shard.replica import Replica
from kvnode.space.capacity import Layout, capacity_of
from kvnode.storage.disk import Disk
from kvnode.storage.memtable import Table
from kvnode.storage.store import Store, StoreUsage
from kvnode.types import Shard

FLUSH_SIZE_BYTES_MIN: Final = 16 * 1024
"""The minimum size for which a flush is started early."""


class FileGrowth:
    """Detects a store file that grows into the reserve, because an old reader may need its free pages."""

    def __init__(self, usage: StoreUsage) -> None:
        self._base_bytes = usage.file_bytes

    def is_excessive(self, usage: StoreUsage, limit_bytes: int, reserve_bytes: int) -> bool:
        """Return True if the file has grown into the reserve since its free pages could last be reused."""
        if not usage.has_old_reader or usage.file_bytes < self._base_bytes:
            self._base_bytes = usage.file_bytes
        return usage.file_bytes > max(limit_bytes + reserve_bytes // 2, self._base_bytes + reserve_bytes // 8)


class SpaceMeasurements:
    """The latest measurements of this node's disk space. `Space` refreshes them, and decides what follows."""

    def __init__(self, layout: Layout, disk: Disk, store: Store, tables: Mapping[Shard, Table]) -> None:
        self._layout = layout
        self._disk = disk
        self._store = store
        self._tables = tables
        self.disk_usage = self._disk.usage()
        self.capacity = capacity_of(self.disk_usage, self._layout)
        self._last_capacity = self.capacity
        self.usage = self._store.usage()
        self.used_bytes = 0
        """The store's bytes in use, plus the memtables and the unflushed pending eventual writes.

        Inactive rows do not count. A snapshot yields its space to the other writes (`Space.check_snapshot`),
        and must not make the node reject the entries of other shards, which would then need snapshots too.
        """
        self._unflushed_pending_bytes = 0
        self._unflushed_response_bytes = 0
        self._file_growth = FileGrowth(self.usage)
        self.has_unusable_pages = False

    def measure_disk(self) -> None:
        """Update `disk_usage` and `capacity`."""
        self.disk_usage = self._disk.usage()
        capacity = capacity_of(self.disk_usage, self._layout)
        # A file that another thread creates during a measurement can look like lost space, so a loss counts
        # only when it is seen twice.
        self.capacity = max(capacity, self._last_capacity)
        self._last_capacity = capacity

    def measure_store(self, replicas: Collection[Replica]) -> None:
        """Update `usage`, `used_bytes` and `has_unusable_pages`."""
        self.usage = self._store.usage()
        self._unflushed_pending_bytes = sum(
            replica.unflushed_pending_bytes for replica in replicas if replica.pending_writes.size
        )
        self._unflushed_response_bytes = sum(replica.machine.clients.unflushed_bytes for replica in replicas)
        memtable_bytes = sum(table.unflushed_bytes for table in self._tables.values())
        memtable_bytes += self._unflushed_response_bytes
        active_bytes = self.usage.used_bytes - self.usage.inactive_bytes
        self.used_bytes = active_bytes + memtable_bytes + self._unflushed_pending_bytes
        self.has_unusable_pages = self._file_growth.is_excessive(
            self.usage, self.capacity.limit_bytes, self.capacity.reserve_bytes
        )

    def flush_cost_bytes(self) -> int:
        """Estimate the free space that a flush needs. LMDB copies each page it changes, even to delete."""
        size_bytes = self._unflushed_pending_bytes + self._unflushed_response_bytes
        for table in self._tables.values():
            size_bytes += table.size_bytes
        return size_bytes + self.copied_bytes()

    def copied_bytes(self) -> int:
        """Estimate the size of the pages that the next flush copies."""
        rows = 0
        for table in self._tables.values():
            rows += len(table)
        leaves_bytes = self.usage.page_bytes * rows
        # A row may replace a large value, which has an overflow page, and fragments in a second leaf.
        return min(self.usage.used_bytes, leaves_bytes + min(leaves_bytes, self.usage.overflow_bytes))

    def flush_size_bytes_max(self) -> int:
        """Return the size at which a flush should start, given the space that is left."""
        free_store_bytes = max(
            self.capacity.size_bytes - self.usage.used_bytes, self.capacity.reserve_bytes // 2
        )
        # A flush may grow to 7/16 of that space. Two must fit, because LMDB reuses pages two commits later.
        return max(free_store_bytes // 8, FLUSH_SIZE_BYTES_MIN)

    def flush_slack_bytes(self) -> int:
        """Return the bytes by which the next flush may still grow. It is negative if writes must wait."""
        return 3 * self.flush_size_bytes_max() - self.flush_cost_bytes()

    @property
    def step_bytes_max(self) -> int:
        """The size of the rows that one transaction has disk space to stage or sweep."""
        return max(self.flush_size_bytes_max() // 4, FLUSH_SIZE_BYTES_MIN)
