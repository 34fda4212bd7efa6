"""Conflict resolution for eventual writes: decides whether a write takes effect or is superseded.

The decision depends only on replicated state, so all replicas agree. Reads use the same class for pending
writes, so a tentative value is the one that would be applied if no other write came first.

Invariants, in whichever order the writes reach the log (invariants 11 and 46):

- A write never loses to a write that it has seen, and is never overwritten by one.
- A write never overwrites a strong write that it has not seen.
- An increment or a put with `keep_ttl` builds on the writes that it has seen.
- Timestamps decide only between eventual writes of which neither has seen the other.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvapi.v1 import kv_pb2
from kvnode import rules
from kvnode.codec.messages import WriteGap, WriteOrder
from kvnode.protocol.counter_value import parse
from kvnode.protocol.eventual import gaps
from kvnode.protocol.eventual.content import MISSING, Content, changed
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
        order.replaced_at = max(order.replaced_at, place)


def note_expired(order: WriteOrder, value: bytes | None, expires: int) -> None:
    """Keep what pending writes may need of an expired key: a counter, or a value after a gap."""
    order.expired_ms = max(1, expires)
    order.expired_value = None
    if value is not None and len(value) <= rules.EXPIRED_VALUE_SIZE_BYTES_MAX:
        order.expired_value = value if order.gaps or parse(value) is not None else None


def _drop_arrived(order: WriteOrder, write: Write, seen: Index) -> None:
    """Remove the write's node from the vectors whose entries the write has seen.

    All writes that an honest vector covers have arrived by then, and a forged one must not stay in effect.
    """
    if order.overtaken and seen >= order.overtaken_at:
        order.overtaken = [each for each in order.overtaken if each.node != write.origin.node]
    if order.replaced and seen >= order.replaced_at:
        order.replaced = [each for each in order.replaced if each.node != write.origin.node]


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
        has_seen_all = has_seen_current and seen >= max(self.strong_index, order.merged_at)
        _drop_arrived(order, write, own_seen)
        gap = gaps.gap_for(order, write, own_seen) if order.gaps else None
        # A write in a gap counts with the age that it had when its successors built on it.
        needed_age_ms = age_ms if gap is None else age_ms - (self.now_ms - gap.used_ms)
        if write.adds and self._is_obsolete(write, seen, has_seen_all, needed_age_ms):
            return Superseded(LATER_WRITE, self.revision)
        new = self._changed(write, seen, has_seen_all, age_ms)
        if new is None:
            return Superseded(NOT_A_NUMBER, self.revision)
        lost = None if write.adds else self._conflict(write, seen, has_seen_current, hlc)
        if gap is not None and self._fills(gap, write, own_seen, hlc, age_ms):
            lost = None
            self._note_gaps(write, gap, place, age_ms, arrived)
            gaps.set_before(gap, write.origin, write.sequence, place, hlc)
        elif lost is None:
            self._note_gaps(write, gap, place, age_ms, arrived)
            is_sum = write.adds and self.content.value is not None
            self.content = new
            self.hlc = max(hlc, self.hlc + 1) if has_seen_current or write.adds else hlc
            self.origin = write.origin
            order.sequence = write.sequence
            order.place = place
            order.seen = seen
            order.merged_at = (order.merged_at if has_seen_current else place) if is_sum else 0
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

    def _changed(self, write: Write, seen: Index, has_seen_all: bool, age_ms: int) -> Content | None:
        """Return the result of `changed`, corrected by what the write's client has seen."""
        old = self.content
        if old.value is None and 0 < self.revision <= seen:
            old = MISSING  # The client knows that the key has expired, although the origin may not.
        elif old.value is None and self._precedes_expiry(write, has_seen_all, age_ms):
            old = self._unexpired()
            if write.keep_ttl and old.value is None:
                return old
        new = changed(old, write, self.now_ms, age_ms, has_seen_all)
        if new is None or old.value is None or seen >= self.strong_index or old.has_ttl_seen_by(write):
            return new
        # An increment that has not seen a strong write must not end it early.
        return old.with_value(new.value) if new.expires and not 0 < old.expires < new.expires else new

    def _unexpired(self) -> Content:
        """Return the content, or what is known of it before the log expired the key."""
        if self.content.value is not None or not self.order.expired_ms:
            return self.content
        return Content(self.order.expired_value, self.order.expired_ms, ttl_id=self.content.ttl_id)

    def _precedes_expiry(self, write: Write, has_seen_all: bool, age_ms: int) -> bool:
        """Return True if the write builds on the key that the log has expired, instead of beginning anew."""
        if self.content.has_ttl_seen_by(write):
            return write.kept_ttl_ms > 0 and (not write.keep_ttl or write.has_expired_after(age_ms))
        return not write.is_blind and has_seen_all and max(1, self.now_ms - age_ms) < self.order.expired_ms

    def _is_obsolete(self, increment: Write, seen: Index, has_seen_all: bool, age_ms: int) -> bool:
        """Return True if a write has replaced the increment, or it has expired and the key is a new one."""
        order = self.order
        if seen < order.replaced_at and covers(order.replaced, increment.origin, increment.sequence):
            return True
        is_new = self.content.value is not None and self.created > seen and not has_seen_all
        return is_new and increment.has_expired_after(age_ms) and not self.content.has_ttl_seen_by(increment)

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
            gaps.add_after_gaps(order, write, own, self.now_ms - age_ms)

    def _fills(self, gap: WriteGap, write: Write, seen: Index, hlc: Hlc, age_ms: int) -> bool:
        """Apply a write before those that build on it. Return False if it cannot take effect there."""
        is_replaced = covers(self.order.replaced, write.origin, write.sequence)
        if seen < self.strong_index or is_replaced or not gaps.wins_in(gap, write, seen, hlc):
            return False
        current = self._unexpired()
        # The write cannot keep a TTL that only its successors have set.
        is_first = current.expires == gap.expires and not current.has_ttl_seen_by(write)
        before = Content(current.value, lease=current.lease) if is_first else current
        written = changed(before, write, self.now_ms, age_ms, has_seen_old=True)
        if written is None:
            return False
        self.content = gaps.replayed(gap, write, written, current)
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
