"""Lets a put or delete take effect before writes that build on it, although it reaches the log after them.

A client may put a counter at one node and increment it at another, and neither node may wait for the other. If
the increment arrives first, the key records a gap with the combined effect of all writes after it. The put then
fills the gap, and that effect is applied again. This is a bounded form of the rollback and replay of Terry et
al., "Managing Update Conflicts in Bayou", 1995, section 5.
"""

from __future__ import annotations

from typing import Final

from kvnode import rules
from kvnode.codec.messages import OriginPosition, WriteGap, WriteOrder
from kvnode.protocol.counter_value import NUMBER_MAX, NUMBER_MIN, plus
from kvnode.protocol.eventual.content import Content
from kvnode.protocol.eventual.seen import Vector, covers, origin_of
from kvnode.protocol.eventual.watermarks import Watermarks
from kvnode.protocol.eventual.write import Write
from kvnode.types import Hlc, Index, Origin

_NOWHERE: Final = OriginPosition()


def _awaited(gap: WriteGap) -> OriginPosition:
    return gap.awaited or _NOWHERE


def open_gaps(order: WriteOrder, missing: Vector, place: Index, origin: Origin, hlc: Hlc) -> None:
    """Leave room for the missing writes after the current version, which has this origin and timestamp."""
    for position in missing:
        same_node = [gap for gap in order.gaps if _awaited(gap).node == position.node]
        if same_node and covers([_awaited(same_node[-1])], origin_of(position), position.sequence):
            continue
        if same_node and len(order.gaps) >= rules.WRITE_GAPS_MAX:
            same_node[-1].awaited = position
        elif len(order.gaps) < rules.WRITE_GAPS_MAX + rules.SEEN_NODES_MAX:
            gap = WriteGap(awaited=position, place=place, added=0)
            set_before(gap, origin, order.sequence, order.place, hlc)
            order.gaps.append(gap)


def set_before(gap: WriteGap, origin: Origin, sequence: int, place: Index, hlc: Hlc) -> None:
    """Record the write that made the version before the gap."""
    gap.before = OriginPosition(node=origin.node, incarnation=origin.incarnation, sequence=sequence)
    gap.before_place = place
    gap.before_hlc = hlc


def add_after_gaps(order: WriteOrder, write: Write, missing: Vector, expires: int) -> None:
    """Add a write's effect to the gaps that it follows. `expires` is the end of the write's own TTL."""
    is_late = covers(order.overtaken, write.origin, write.sequence)
    for gap in order.gaps:
        # A write that has been overtaken itself precedes the gap, unless it has seen a write in it.
        if is_late and all(position.node != _awaited(gap).node for position in missing):
            continue
        change = write.change
        total = gap.added + change if gap.added is not None and isinstance(change, int) else None
        gap.added = total if total is not None and NUMBER_MIN <= total <= NUMBER_MAX else None
        if not (write.keep_ttl and gap.expires):
            gap.expires = max(1, expires) if expires else 0
        gap.replaces_ttl = gap.replaces_ttl or not write.keep_ttl


def gap_for(order: WriteOrder, write: Write, seen: Index, hlc: Hlc) -> WriteGap | None:
    """Return the gap that a write fills. There is none if the write loses to the version before its gap."""
    for gap in order.gaps:
        if seen < gap.place and covers([_awaited(gap)], write.origin, write.sequence):
            before = gap.before or _NOWHERE
            wins = (
                seen >= gap.before_place
                or write.origin.node == before.node
                or covers(write.seen.after, origin_of(before), before.sequence)
                or hlc > gap.before_hlc
            )
            is_replaced = gap.added is not None and covers(order.replaced, write.origin, write.sequence)
            return gap if wins and not is_replaced else None
    return None


def replayed(gap: WriteGap, filled: Content, current: Content) -> Content:
    """Return the content that the writes after the gap make of `filled`. They have made `current` so far."""
    value = current.value if gap.added is None else plus(filled.value, gap.added)
    if value is None:
        return current if gap.added is None else filled
    if filled.is_temporary and not gap.replaces_ttl:
        return Content(value, filled.expires, filled.lease, filled.ttl_id)
    return Content(value, gap.expires)


def close_gaps(order: WriteOrder, sequenced: Watermarks) -> None:
    """Forget the gaps whose writes have all arrived."""
    order.gaps = [gap for gap in order.gaps if sequenced.lacks(_awaited(gap))]
