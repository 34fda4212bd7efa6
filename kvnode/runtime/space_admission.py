"""Decides whether a node has room for a write (invariant 31). Nothing here does I/O or reads a clock."""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final

from kvapi.v1.failure_detection_pb2 import SpaceReport
from kvnode.runtime.space_measurements import FLUSH_SIZE_BYTES_MIN, SpaceMeasurements
from kvnode.shard.space_budget import Growth
from kvnode.types import NodeName

if TYPE_CHECKING:
    from kvnode.config.settings import Storage

STILL_WORKS: Final = (
    "Writes that add data are rejected until there is room; reads, deletes and expiry still work"
)


def mib(size_bytes: int) -> str:
    """Format a size for an error message."""
    return f"{size_bytes / 2**20:,.1f} MiB"


class Admission(Enum):
    """The decision about a write."""

    ACCEPT = "accept"
    TRY_ELSEWHERE = "try elsewhere"
    """This node is full, but another replica can take the write or the leadership."""
    NODE_FULL = "node full"
    MAJORITY_FULL = "majority full"
    RESERVE_USED = "reserve used"
    """This node is full, and keeps the rest of its reserve for the deletes of existing keys."""
    WAIT_FOR_FLUSH = "wait for flush"


def admission_of(
    growth: Growth,
    *,
    is_full: bool,
    majority_has_room: bool,
    residue_bytes: int,
    reserve_bytes: int,
    is_flush_behind: bool,
) -> Admission:
    """Decide about a write. `residue_bytes` is how much the store has grown since the node became full."""
    if growth is Growth.ESSENTIAL:
        return Admission.ACCEPT
    if growth is Growth.ADDS:
        if is_full:
            return Admission.TRY_ELSEWHERE if majority_has_room else Admission.NODE_FULL
        if not majority_has_room:
            return Admission.MAJORITY_FULL
    elif growth is Growth.RESIDUE and is_full:
        if residue_bytes > max(reserve_bytes // 2, FLUSH_SIZE_BYTES_MIN):
            return Admission.RESERVE_USED
    return Admission.WAIT_FOR_FLUSH if is_flush_behind else Admission.ACCEPT


class PeerHeadroom:
    """The bytes that a leader may admit before the next report of a peer that is nearly full."""

    def __init__(self, report: SpaceReport) -> None:
        self.admitted_bytes = 0
        self._admitted_bytes_max: int = 0 if report.is_full else max(1, report.headroom_bytes // 2)
        """Only half of the headroom, because other leaders get the same report."""
        self.lag_bytes_max: int = report.headroom_bytes // 2 + report.allowance_bytes // 4
        """The size of the entries that the peer may have to take at once. Its report omits them."""
        self.write_bytes_max: int = 3 * report.headroom_bytes // 4 + report.allowance_bytes
        """The headroom and a quarter of the reserve, because the allowance is a quarter of both."""

    def has_room(self, size_bytes: int, lag_bytes: int) -> bool:
        """Return True if the peer can take a write after the entries of `lag_bytes` that it lacks."""
        return (
            self.admitted_bytes < self._admitted_bytes_max
            and lag_bytes <= self.lag_bytes_max
            and self.admitted_bytes + lag_bytes + size_bytes <= self.write_bytes_max
        )


def explain_full(
    me: NodeName,
    measured: SpaceMeasurements,
    storage: Storage,
    *,
    has_flush_failed: bool,
    pinned_log_bytes: int,
) -> str:
    """Return the message that says why the node is full, and what the operator can do."""
    capacity = measured.capacity
    message = f"{me} is full: its store uses {mib(measured.used_bytes)}, and {capacity.bound} limits it to "
    message += mib(capacity.limit_bytes)
    advice = "enlarge the file system" if capacity.bound == "the file system" else f"raise {capacity.bound}"
    if capacity.is_too_small:
        return (
            f"{message}, because the WAL takes twice storage.segment_size_bytes "
            f"({mib(storage.segment_size_bytes)}) and the ballast takes storage.ballast_size_bytes "
            f"({mib(storage.ballast_size_bytes)}). Lower those settings, or {advice}"
        )
    if measured.has_unusable_pages and measured.used_bytes < capacity.limit_bytes:
        message += (
            f", but its file has grown to {mib(measured.usage.file_bytes)} "
            "because its free pages cannot be reused"
        )
        advice = f"end running backups, run kvctl node compact, or {advice}"
    elif has_flush_failed:
        message += ", but its last flush did not fit"
    elif pinned_log_bytes:
        message += f", but its WAL takes another {mib(pinned_log_bytes)} until all its shards commit again"
    return f"{message}. {STILL_WORKS}. Delete keys, or {advice}"
