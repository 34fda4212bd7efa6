"""Lets a write take effect before the writes that build on it, although it reaches the log after them.

A client may put a counter at one node and increment it at another, and neither node may wait for the other. If
the increment arrives first, the key records a gap with the combined effect of all writes after it. The put then
fills the gap, and that effect is applied again. This is a bounded form of the rollback and replay of Terry et
al., "Managing Update Conflicts in Bayou", 1995, section 5.

Invariant: a gap has the effect of every write that has arrived and follows the writes that the gap awaits.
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


def _rank(gap: WriteGap) -> tuple[int, int]:
    return _awaited(gap).incarnation, _awaited(gap).sequence


def gap_for(order: WriteOrder, write: Write, seen: Index) -> WriteGap | None:
    """Return the gap into which a write belongs that has seen the log up to `seen`, if there is one."""
    for gap in order.gaps:
        # The first condition keeps a forged vector from affecting all future writes of the key.
        if seen < gap.place and covers([_awaited(gap)], write.origin, write.sequence):
            return gap
    return None


def open_gaps(order: WriteOrder, missing: Vector, following: WriteGap) -> None:
    """Leave room for the missing writes directly before the gap `following`."""
    for position in missing:
        gap = WriteGap.decode(following.encode())
        gap.awaited = position
        ranks = {_rank(each): each for each in order.gaps if _awaited(each).node == position.node}
        if len(order.gaps) < rules.WRITE_GAPS_MAX + (0 if ranks else rules.SEEN_NODES_MAX):
            order.gaps += [] if _rank(gap) in ranks else [gap]
        elif ranks and max(ranks) < _rank(gap):
            ranks[max(ranks)].awaited = position
    order.gaps.sort(key=_rank)


def set_before(gap: WriteGap, origin: Origin, sequence: int, place: Index, hlc: Hlc) -> None:
    """Record the write that made the version before the gap."""
    gap.before = OriginPosition(node=origin.node, incarnation=origin.incarnation, sequence=sequence)
    gap.before_place = place
    gap.before_hlc = hlc


def add_after_gaps(order: WriteOrder, write: Write, own: WriteGap | None, expires: int) -> None:
    """Add a write's effect to the gaps before it. It fills the gap `own`, and its TTL ends at `expires`."""
    change = write.change
    expires = max(1, expires) if expires else 0
    for gap in order.gaps:
        awaited = _awaited(gap)
        if own is not None and not covers(write.seen.after, origin_of(awaited), awaited.sequence):
            continue
        total = gap.added + change if gap.added is not None and isinstance(change, int) else None
        gap.added = total if total is not None and NUMBER_MIN <= total <= NUMBER_MAX else None
        gap.expires = gap.expires or expires
        gap.replaces_ttl = gap.replaces_ttl or not write.keep_ttl


def wins_in(gap: WriteGap, write: Write, seen: Index, hlc: Hlc) -> bool:
    """Return True if a put or delete replaces the version before its gap."""
    before = gap.before or _NOWHERE
    return (
        seen >= gap.before_place
        or write.origin.node == before.node
        or covers(write.seen.after, origin_of(before), before.sequence)
        or hlc > gap.before_hlc
    )


def replayed(gap: WriteGap, write: Write, written: Content, current: Content, now_ms: int) -> Content:
    """Return the content if the write takes effect in the gap. After `current`, it would give `written`."""
    left = written.at(now_ms)
    if gap.added is None:
        value = current.value
    elif write.adds:
        value = written.value
    else:
        value = plus(left.value, gap.added) or left.value
    if gap.replaces_ttl:
        return current if current.value is None else current.with_value(value)
    return left.with_value(value) if left.is_temporary else Content(value, gap.expires)


def close_gaps(order: WriteOrder, sequenced: Watermarks) -> None:
    """Forget the gaps whose writes have all arrived."""
    order.gaps = [gap for gap in order.gaps if sequenced.lacks(_awaited(gap))]
