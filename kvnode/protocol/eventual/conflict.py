"""Conflict resolution for eventual writes: decides whether a write takes effect or is superseded.

The decision depends only on replicated state, so all replicas agree. Reads use the same class for pending
writes, so a tentative value is the one that would be applied if no other write came first.

Invariants, in whichever order the writes reach the log (invariant 11):

- A write never loses to a write that it has seen, and is never overwritten by one.
- A write never overwrites a strong write that it has not seen.
- An increment or a put with `keep_ttl` builds on the writes that it has seen.
- Timestamps decide only between eventual writes of which neither has seen the other.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import WriteGap, WriteOrder
from kvnode.protocol.eventual import gaps
from kvnode.protocol.eventual.content import MISSING, Content, changed, expiry_of
from kvnode.protocol.eventual.seen import Vector, covers, union
from kvnode.protocol.eventual.watermarks import Watermarks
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
    """A key's current version, which each eventual write of the key updates in turn."""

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
        self.content = MISSING
        self.created: Index = 0
        """The revision that created the key."""
        self.forgotten: Index = 0
        """The index up to which the shard may have forgotten tombstones."""
        self.now_ms = 0
        """The current lease time."""

    def add(
        self, write: Write, place: Index, term: Term, hlc: Hlc, age_ms: int, arrived: Watermarks
    ) -> Superseded | None:
        """Let the write take effect and return None, or return why it is superseded.

        Args:
            write: The write.
            place: The index of the entry that sequences the write.
            term: The term of that entry.
            hlc: The write's timestamp, clamped to the maximum clock skew.
            age_ms: The time that has certainly passed since the write was accepted.
            arrived: Covers only writes that will not be added after this one.
        """
        order = self.order
        own_seen = min(max(write.base, write.seen.index_in(term)), place - 1)
        has_seen_current = (
            own_seen >= order.place
            or write.origin.node == self.origin.node
            or covers(write.seen.after, self.origin, order.sequence)
        )
        seen = max(own_seen, order.seen) if has_seen_current else own_seen
        has_seen_all = has_seen_current and seen >= self.strong_index
        if write.adds and self._is_obsolete(write, seen, has_seen_all, age_ms):
            return Superseded(LATER_WRITE, self.revision)
        old = self.content
        if old.value is None and 0 < self.revision <= write.seen.committed:
            old = MISSING  # The client knows that the key has expired, although the origin may not.
        new = changed(old, write, self.now_ms, age_ms, has_seen_all)
        if new is None:
            return Superseded(NOT_A_NUMBER, self.revision)
        lost = None if write.adds else self._conflict(write, seen, has_seen_current, hlc)
        gap = gaps.gap_for(order, write, own_seen) if order.gaps else None
        if gap is not None and self._fills(gap, write, new, own_seen, hlc):
            lost = None
            self._note_gaps(write, gap, place, age_ms, arrived)
            gaps.set_before(gap, write.origin, write.sequence, place, hlc)
        elif lost is None:
            self._note_gaps(write, gap, place, age_ms, arrived)
            self.content = new
            self.hlc = max(hlc, self.hlc + 1) if has_seen_current or write.adds else hlc
            self.origin = write.origin
            order.sequence = write.sequence
            order.place = place
            order.seen = seen
        if lost is None and write.is_blind:
            note_replaced(order, write.seen.after, place)
        # A write that loses still overtakes what it has seen. Its client's earlier write could otherwise
        # arrive later and become the final value.
        overtaken = union(order.overtaken, write.seen.after)
        if overtaken is not order.overtaken:
            order.overtaken = overtaken
            order.overtaken_at = place
        if order.gaps:
            gaps.close_gaps(order, arrived)
        return lost

    def _is_obsolete(self, increment: Write, seen: Index, has_seen_all: bool, age_ms: int) -> bool:
        """Return True if a write has replaced the increment, or it has expired and the key is a new one."""
        order = self.order
        if seen < order.overtaken_at and covers(order.replaced, increment.origin, increment.sequence):
            return True
        is_new = self.content.is_temporary and self.created > seen and not has_seen_all
        has_expired = increment.lifetime_ms > 0 and age_ms > max(increment.ttl_ms, increment.lifetime_ms)
        return is_new and has_expired and not self.content.has_ttl_seen_by(increment)

    def _note_gaps(
        self, write: Write, own: WriteGap | None, place: Index, age_ms: int, arrived: Watermarks
    ) -> None:
        order = self.order
        if write.is_blind and own is None:
            order.gaps.clear()
        elif write.seen.after or order.gaps:
            if missing := [each for each in write.seen.after if arrived.lacks(each)]:
                last = WriteGap(place=place, added=0)
                gaps.set_before(last, self.origin, order.sequence, order.place, self.hlc)
                gaps.open_gaps(order, missing, own or last)
            gaps.add_after_gaps(order, write, own, expiry_of(write.ttl_ms, self.now_ms - age_ms))

    def _fills(self, gap: WriteGap, write: Write, written: Content, seen: Index, hlc: Hlc) -> bool:
        """Apply a write before those that build on it. Return False if it cannot take effect there."""
        if write.adds:
            fits = self.content.value is not None
        else:
            is_replaced = covers(self.order.replaced, write.origin, write.sequence)
            fits = seen >= self.strong_index and not is_replaced and gaps.wins_in(gap, write, seen, hlc)
        new = gaps.replayed(gap, write, written, self.content, self.now_ms)
        # If the write has expired with its successors, the key may have begun again since.
        if not fits or new.at(self.now_ms).value is None:
            return False
        self.content = new
        self.hlc += 1
        return True

    def _conflict(self, write: Write, seen: Index, has_seen_current: bool, hlc: Hlc) -> Superseded | None:
        if seen < self.strong_index:
            is_current = self.revision > 0 and not self.origin.node
            if is_current or self.strong_index > self.forgotten:
                return Superseded(STRONG_WRITE, self.strong_index)
            return Superseded(HORIZON, 0)
        # The first condition keeps a forged vector from superseding all future writes of the key.
        if seen < self.order.overtaken_at and covers(self.order.overtaken, write.origin, write.sequence):
            return Superseded(LATER_WRITE, self.revision)
        if not has_seen_current and (hlc, write.origin) < (self.hlc, self.origin):
            return Superseded(LATER_WRITE, self.revision)
        return None
