"""Whether an eventual write takes effect at its place in the log. One pure function, the same on every replica.

The same function decides what a replica shows of the writes it holds, so that a tentative value is what would be applied
if nothing else came first.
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
    """Order of eventual writes to one key: last writer wins by (HLC, origin)."""

    def __init__(self, hlc: Hlc, node: NodeName, incarnation: int) -> None:
        self.hlc = hlc
        self.node = node
        self.incarnation = incarnation

    def is_before(self, other: Stamp) -> bool:
        """In that order."""
        if self.hlc != other.hlc:
            return self.hlc < other.hlc
        return (self.node, self.incarnation) < (other.node, other.incarnation)


class Current:
    """What the verdict needs to know of a key's present version, a tombstone's too."""

    def __init__(self, stamp: Stamp, revision: Index, strong_index: Index) -> None:
        self.stamp = stamp
        self.revision = revision
        self.strong_index = strong_index
        """The last: log index of the key's last strong write. One whose deletion was collected was written at the horizon."""


class Superseded(NamedTuple):
    """The write takes no effect."""

    reason: kv_pb2.SupersededReason
    by: Index
    """Log index of what won; 0 where that is not remembered."""


def resolve_conflict(stamp: Stamp, base: Index, current: Current | None, horizon: Index) -> Superseded | None:
    """None: the write takes effect (docs/protocols/eventual.md).

    `base` is the log index that the accepting replica had applied, `horizon` the index up to which deletions are forgotten.
    """
    if current is None:
        return Superseded(HORIZON, 0) if base < horizon else None
    if current.strong_index > base:
        # (A transaction's write over several shards has the revision of its vote. A strong write that an eventual one has
        # replaced since is known by its place only.)
        return Superseded(STRONG_WRITE, current.strong_index if current.stamp.node else current.revision)
    if stamp.is_before(current.stamp):
        return Superseded(LATER_WRITE, current.revision)
    return None
