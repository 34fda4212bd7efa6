"""Decides whether a write fits on a node's disk (invariant 31). Nothing here does I/O or reads a clock."""

from __future__ import annotations

from enum import Enum
from typing import Final

from kvnode.shard.space_budget import Growth
from kvnode.space.capacity import Layout, advice_for, explain_minimum, mib
from kvnode.space.measurements import FLUSH_SIZE_BYTES_MIN, SpaceMeasurements
from kvnode.types import NodeName

STILL_WORKS: Final = (
    "Writes that add data are rejected until there is room; reads, deletes and expiry still work"
)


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
    majority_has_disk_space: bool,
    residue_bytes: int,
    reserve_bytes: int,
    is_flush_behind: bool,
) -> Admission:
    """Decide about a write. `residue_bytes` is how much the store has grown since the node became full."""
    if growth is Growth.ESSENTIAL:
        return Admission.ACCEPT
    if growth is Growth.ADDS:
        if is_full:
            return Admission.TRY_ELSEWHERE if majority_has_disk_space else Admission.NODE_FULL
        if not majority_has_disk_space:
            return Admission.MAJORITY_FULL
    elif growth is Growth.RESIDUE and is_full:
        if residue_bytes > max(reserve_bytes // 2, FLUSH_SIZE_BYTES_MIN):
            return Admission.RESERVE_USED
    return Admission.WAIT_FOR_FLUSH if is_flush_behind else Admission.ACCEPT


def explain_full(me: NodeName, measured: SpaceMeasurements, layout: Layout, *, has_flush_failed: bool) -> str:
    """Return the message that says why the node is full, and what the operator can do."""
    capacity = measured.capacity
    message = f"{me} is full: its store uses {mib(measured.used_bytes)}, and {capacity.bound} limits it to "
    message += mib(capacity.limit_bytes)
    advice = advice_for(capacity.bound)
    if capacity.size_bytes < layout.log_bytes:  # Deleting keys cannot help.
        return f"{message}, because its data directory needs {explain_minimum(layout)}, or {advice}"
    if measured.has_unusable_pages and measured.used_bytes < capacity.limit_bytes:
        message += (
            f", but its file has grown to {mib(measured.usage.file_bytes)} "
            "because a backup or a snapshot still needs its free pages"
        )
        return f"{message}. {STILL_WORKS}. End running backups, or {advice}"  # Deletes would free no page.
    if has_flush_failed:
        message += ", but its last flush did not fit"
    if measured.usage.has_old_reader:
        advice += ". Deletes free no space until running backups and snapshots have ended"
    return f"{message}. {STILL_WORKS}. Delete keys, or {advice}"
