"""Derives the size of the WAL and the store's reserve from one bound, the size of the log (ADR 22).

directory = ballast + WAL + store
store     = data up to the limit + growth in flight up to the floor + the space for a flush
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

from kvnode.errors import UnusableDirectory
from kvnode.invariant import invariant
from kvnode.limits import LOG_SIZE_BYTES_MAX
from kvnode.storage import wal
from kvnode.storage.directory import HISTORY_NAME, STORE_NAME
from kvnode.storage.disk import BALLAST_NAME, DiskUsage

LOG_SIZE_BYTES_MIN: Final = 64 * 1024
CHEAP_BACKLOG_BYTES: Final = 16 * 1024 * 1024
"""A backlog of this size is worth retaining in the WAL, however small the store is."""
_LOG_SEGMENTS_MAX: Final = 24
"""An automatic log size is at most this many segments, which bounds the number of files."""
_DIRECTORY_LOGS: Final = 24
"""An automatic log size is at most this fraction of the directory, so that most of it holds data."""
_STORE_LOGS: Final = 8
"""The smallest store as a multiple of the log size. A third of that store is its reserve."""
_OWN_PREFIXES: Final = ("log-", STORE_NAME, BALLAST_NAME, HISTORY_NAME)


def mib(size_bytes: int) -> str:
    """Format a size for an error message."""
    return f"{size_bytes / 2**20:,.1f} MiB"


class StorageSettings(Protocol):
    """The settings of the `storage` section that determine the layout."""

    @property
    def ballast_size_bytes(self) -> int: ...
    @property
    def segment_size_bytes(self) -> int: ...
    @property
    def log_size_bytes(self) -> int: ...
    @property
    def store_size_bytes_max(self) -> int: ...


class Layout:
    """The sizes in bytes that a node fixes when it starts. All shards of the node share them."""

    def __init__(self, storage: StorageSettings, log_bytes: int) -> None:
        self.segment_bytes = storage.segment_size_bytes
        self.ballast_bytes = storage.ballast_size_bytes
        self.store_bytes_max = storage.store_size_bytes_max
        self.log_bytes = log_bytes
        """The unflushed log entries, which have the following three stages."""
        self.proposed_bytes = log_bytes // 3
        self.committed_bytes = log_bytes // 6
        self.applied_bytes = log_bytes // 2
        self.uncommitted_bytes = 5 * self.proposed_bytes // 4
        """A follower's limit for the first stage. Its leaders stop a little earlier."""
        self.eventual_bytes = log_bytes // 3
        """The records of eventual writes since the last flush."""
        live_bytes = 3 * log_bytes // 2
        self.wal_bytes = wal.size_bytes_for(live_bytes, self.segment_bytes)
        self.reserve_bytes_min = 8 * self.proposed_bytes
        self.store_bytes_min = _STORE_LOGS * log_bytes
        self.directory_bytes_min = self.ballast_bytes + self.wal_bytes + self.store_bytes_min
        stages_bytes = (
            self.uncommitted_bytes + self.committed_bytes + self.applied_bytes + self.eventual_bytes
        )
        invariant(stages_bytes * 64 // 63 <= live_bytes, "the WAL must hold all stages with their stamps")
        invariant(3 * self.reserve_bytes_min <= self.store_bytes_min, "the store must hold its reserve")


def layout_of(
    storage: StorageSettings, directory_bytes: int, memory_bytes: int = LOG_SIZE_BYTES_MAX
) -> Layout:
    """Return the layout for a directory, or the smallest one if `directory_bytes` is 0.

    `memory_bytes` is the memory that the log may take, unless `storage.log_size_bytes` is set.
    """
    segment_bytes = storage.segment_size_bytes
    directory_bytes -= storage.ballast_size_bytes
    disk_bytes = min(
        max(directory_bytes // _DIRECTORY_LOGS, segment_bytes), _LOG_SEGMENTS_MAX * segment_bytes
    )
    log_bytes = storage.log_size_bytes or min(memory_bytes, disk_bytes)
    return Layout(storage, min(log_bytes, storage.store_size_bytes_max // _STORE_LOGS))


def layout_beside_data(storage: StorageSettings, usage: DiskUsage, memory_bytes: int) -> Layout:
    """Return the layout for a start. The WAL grows only if the store stays below its limit (invariant 31)."""
    layout = layout_of(storage, directory_size(usage)[0], memory_bytes)
    wal_bytes = wal.allocated_bytes_of(usage.sizes)
    if (
        0 < wal_bytes < layout.wal_bytes
        and usage.sizes.get(STORE_NAME, 0) > capacity_of(usage, layout).limit_bytes
    ):
        # This is the largest log for which `wal.size_bytes_for` returns the present size.
        log_bytes = ((wal_bytes // layout.segment_bytes - 2) * layout.segment_bytes - 1) // 3
        return Layout(storage, min(layout.log_bytes, max(log_bytes, LOG_SIZE_BYTES_MIN)))
    return layout


def directory_size(usage: DiskUsage) -> tuple[int, str]:
    """Return the space that the node's files may take, and the name of the constraint.

    It changes when other programs use the file system, but not when the node's own files grow.
    """
    own_bytes = sum(size for name, size in usage.sizes.items() if name.startswith(_OWN_PREFIXES))
    available = [(usage.free_bytes + own_bytes, "the file system")]
    if usage.quota_bytes:
        available.append((usage.quota_bytes - (sum(usage.sizes.values()) - own_bytes), "storage.quota_bytes"))
    return min(available)


def advice_for(bound: str) -> str:
    """Return how an operator lifts a constraint."""
    return "enlarge the file system" if bound == "the file system" else f"raise {bound}"


def explain_minimum(layout: Layout) -> str:
    """Return the size that a directory needs, its parts, and the settings that lower it."""
    return (
        f"{mib(layout.directory_bytes_min)}: {mib(layout.wal_bytes)} for the WAL, "
        f"{mib(layout.store_bytes_min)} for the store and {mib(layout.ballast_bytes)} for the ballast. "
        "Lower storage.segment_size_bytes, storage.log_size_bytes and storage.ballast_size_bytes"
    )


def check_new_directory(usage: DiskUsage, layout: Layout, path: str) -> None:
    """Raise `UnusableDirectory` if a directory without a WAL is too small.

    A node that already has data always starts, because its keys could not be deleted otherwise.
    """
    size_bytes, bound = directory_size(usage)
    if size_bytes < layout.directory_bytes_min and not wal.has_segments(usage.sizes):
        raise UnusableDirectory(
            f"the data directory {path} is too small: {bound} leaves it {mib(size_bytes)}, but it needs "
            f"{explain_minimum(layout)}, or {advice_for(bound)}"
        )


class Capacity(NamedTuple):
    """The space that the store may use, in bytes."""

    size_bytes: int
    """The largest size that the store's file can reach."""
    reserve_bytes: int
    """The part of `size_bytes` that is reserved for growth in flight, deletes and flushes."""
    bound: str
    """The constraint that determines the size: a setting's name, or "the file system"."""

    @property
    def limit_bytes(self) -> int:
        """The bytes in use at which writes that add data are rejected."""
        return self.size_bytes - self.reserve_bytes

    @property
    def promised_bytes(self) -> int:
        """The bytes in use up to which leaders may count on the node for the writes in flight."""
        return self.limit_bytes + self.reserve_bytes // 4

    @property
    def floor_bytes(self) -> int:
        """The bytes in use at which the free space has reached its floor, and a follower falls behind."""
        return self.limit_bytes + 3 * self.reserve_bytes // 8


def capacity_of(usage: DiskUsage, layout: Layout) -> Capacity:
    """Calculate the store's capacity."""
    directory_bytes, bound = directory_size(usage)
    size_bytes = max(0, directory_bytes - layout.ballast_bytes - layout.wal_bytes)
    if layout.store_bytes_max < size_bytes:
        size_bytes = layout.store_bytes_max
        bound = "storage.store_size_bytes_max"
    return Capacity(size_bytes, min(size_bytes // 3, max(size_bytes // 10, layout.reserve_bytes_min)), bound)


def retention_bytes(usage: DiskUsage, capacity: Capacity, layout: Layout, used_bytes: int) -> int:
    """Return the space that retained WAL segments may take, if the store has `used_bytes` in use.

    They get a quarter of the space that nothing else is about to need, so that they can be deleted long
    before it runs out (invariant 31). A backlog that is much larger than the store costs more than a
    snapshot.
    """
    spare_bytes = _spare_bytes(usage, capacity, usage.retained_bytes)
    return min(spare_bytes // 4, used_bytes + max(2 * layout.segment_bytes, CHEAP_BACKLOG_BYTES))


def history_bytes(usage: DiskUsage, capacity: Capacity) -> int:
    """Return the space that the history may take. Like the retained segments, it yields to the data."""
    return _spare_bytes(usage, capacity, usage.sizes.get(HISTORY_NAME, 0)) // 4


def _spare_bytes(usage: DiskUsage, capacity: Capacity, held_bytes: int) -> int:
    """Return the free space beyond the store's reserve, if files of `held_bytes` were deleted."""
    return max(0, usage.available_bytes + held_bytes - capacity.reserve_bytes)
