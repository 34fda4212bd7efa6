"""Conflict resolution for eventual writes: decides whether a write takes effect or is superseded.

The decision is a pure function, so all replicas agree. Reads use the same function for pending writes, so a
tentative value is the one that would be applied if no other write came first.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvapi.v1 import kv_pb2
from kvnode.types import Hlc, Index, NodeName

STRONG_WRITE = kv_pb2.SUPERSEDED_REASON_STRONG_WRITE
LATER_WRITE: Final = kv_pb2.SUPERSEDED_REASON_LATER_WRITE
HORIZON: Final = kv_pb2.SUPERSEDED_REASON_HORIZON
NOT_A_NUMBER = kv_pb2.SUPERSEDED_REASON_NOT_A_NUMBER


class Stamp:
    """The last-writer-wins order of writes to one key: by HLC timestamp, then by origin."""

    def __init__(self, hlc: Hlc, node: NodeName, incarnation: int) -> None:
        self.hlc = hlc
        self.node = node
        self.incarnation = incarnation

    def is_before(self, other: Stamp) -> bool:
        """Return True if this stamp is ordered before `other`."""
        if self.hlc != other.hlc:
            return self.hlc < other.hlc
        return (self.node, self.incarnation) < (other.node, other.incarnation)


class Current:
    """The fields of a key's current version or tombstone that conflict resolution needs."""

    def __init__(self, stamp: Stamp, revision: Index, strong_index: Index) -> None:
        self.stamp = stamp
        self.revision = revision
        self.strong_index = strong_index
        """The log index of the key's last strong write, or the GC threshold if no earlier version was stored.
        """


class Superseded(NamedTuple):
    """The reason why an eventual write has no effect."""

    reason: kv_pb2.SupersededReason
    by: Index
    """The log index of the winning write, or 0 if it is no longer known."""


def resolve_conflict(stamp: Stamp, base: Index, current: Current | None, horizon: Index) -> Superseded | None:
    """Return why an eventual write is superseded, or None if it takes effect (docs/protocols/eventual.md).

    Args:
        stamp: The write's timestamp and origin.
        base: The applied index of the accepting replica when it accepted the write.
        current: The key's stored version, if it has one.
        horizon: The GC threshold, up to which tombstones have been collected.
    """
    if current is None:
        return Superseded(HORIZON, 0) if base < horizon else None
    if current.strong_index > base:
        # Report the strong write's revision, which for a cross-shard transaction is the index of its vote. If
        # an eventual write has replaced it since, only the index at which it took effect is known.
        return Superseded(STRONG_WRITE, current.strong_index if current.stamp.node else current.revision)
    if stamp.is_before(current.stamp):
        return Superseded(LATER_WRITE, current.revision)
    return None
