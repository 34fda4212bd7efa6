"""Conflict resolution for eventual writes: decides whether a write takes effect or is superseded.

The decision depends only on replicated state, so all replicas agree. Reads use the same class for pending
writes, so a tentative value is the one that would be applied if no other write came first.

Invariants, in whichever order the writes reach the log (invariant 11):

- A write never loses to a write that it has seen, and is never overwritten by one.
- A write never overwrites a strong write that it has not seen.
- Timestamps decide only between eventual writes of which neither has seen the other.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import WriteOrder
from kvnode.protocol.eventual.seen import Vector, covers, union
from kvnode.protocol.eventual.write import Write
from kvnode.types import Hlc, Index, Origin, Term

STRONG_WRITE = kv_pb2.SUPERSEDED_REASON_STRONG_WRITE
LATER_WRITE: Final = kv_pb2.SUPERSEDED_REASON_LATER_WRITE
HORIZON: Final = kv_pb2.SUPERSEDED_REASON_HORIZON
NOT_A_NUMBER = kv_pb2.SUPERSEDED_REASON_NOT_A_NUMBER


class Superseded(NamedTuple):
    """The reason why an eventual write has no effect."""

    reason: kv_pb2.SupersededReason
    by: Index
    """The log index of the winning write, or 0 if it is no longer known."""


def note_replaced(order: WriteOrder, seen: Vector, place: Index) -> None:
    """Record that the unconditional put or delete at `place` replaces the writes that it has seen."""
    replaced = union(order.replaced, seen)
    if replaced is not order.replaced:
        order.replaced = replaced
        order.overtaken_at = max(order.overtaken_at, place)


class Register:
    """The metadata of a key's current version, which each eventual write of the key updates in turn."""

    def __init__(
        self, hlc: Hlc, origin: Origin, revision: Index, strong_index: Index, order: WriteOrder
    ) -> None:
        self.hlc = hlc
        self.origin = origin
        """The origin of the current version. Its node is empty unless an eventual write made that version."""
        self.revision = revision
        """The revision of the current version, or 0 if the shard knows none."""
        self.strong_index = strong_index
        """The revision of the key's last strong write, or an upper bound if that may have been forgotten."""
        self.order = order

    def add(self, write: Write, place: Index, term: Term, hlc: Hlc, forgotten: Index) -> Superseded | None:
        """Make the write the current version and return None, or return why it is superseded.

        Args:
            write: The write. An increment loses only to a put or delete that has seen it.
            place: The index of the entry that sequences the write.
            term: The term of that entry.
            hlc: The write's timestamp, clamped to the maximum clock skew.
            forgotten: The index up to which the shard may have forgotten tombstones.
        """
        order = self.order
        seen = min(max(write.base, write.seen.index_in(term)), place - 1)
        has_seen_current = (
            seen >= order.place
            or write.origin == self.origin
            or covers(write.seen.after, self.origin, order.sequence)
        )
        if has_seen_current:
            seen = max(seen, order.seen)
        if write.adds and seen < order.overtaken_at and covers(order.replaced, write.origin, write.sequence):
            return Superseded(LATER_WRITE, self.revision)
        lost = None if write.adds else self._conflict(write, seen, has_seen_current, hlc, forgotten)
        # A write that loses still overtakes what it has seen. Its client's earlier write could otherwise
        # arrive later and become the final value.
        overtaken = union(order.overtaken, write.seen.after)
        if overtaken is not order.overtaken:
            order.overtaken = overtaken
            order.overtaken_at = place
        if lost is None:
            if not write.adds:
                note_replaced(order, write.seen.after, place)
            self.hlc = max(hlc, self.hlc + 1) if has_seen_current or write.adds else hlc
            self.origin = write.origin
            order.sequence = write.sequence
            order.place = place
            order.seen = seen
        return lost

    def _conflict(
        self, write: Write, seen: Index, has_seen_current: bool, hlc: Hlc, forgotten: Index
    ) -> Superseded | None:
        if seen < self.strong_index:
            is_current = self.revision > 0 and not self.origin.node
            if is_current or self.strong_index > forgotten:
                return Superseded(STRONG_WRITE, self.strong_index)
            return Superseded(HORIZON, 0)
        # The first condition keeps a forged vector from superseding all future writes of the key.
        if seen < self.order.overtaken_at and covers(self.order.overtaken, write.origin, write.sequence):
            return Superseded(LATER_WRITE, self.revision)
        if not has_seen_current and (hlc, write.origin) < (self.hlc, self.origin):
            return Superseded(LATER_WRITE, self.revision)
        return None
