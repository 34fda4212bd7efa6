"""Lets a write take effect before the writes that build on it, although it reaches the log after them.

A client may put a counter at one node and increment it at another, and neither node may wait for the other.
If the increment arrives first, the key records a gap with the combined effect of all writes after it. The put
then fills the gap, and that effect is applied again. This is a bounded form of the rollback and replay of
Terry et al., "Managing Update Conflicts in Bayou", 1995, section 5.

Invariant: a gap has the effect of every write that has arrived and follows the writes that the gap awaits.
"""

from __future__ import annotations

from typing import Final

from kvnode import rules
from kvnode.codec.messages import OriginPosition, WriteGap, WriteOrder
from kvnode.protocol.counter_value import NUMBER_MAX, NUMBER_MIN, plus
from kvnode.protocol.eventual.content import Content, expiry_of
from kvnode.protocol.eventual.seen import Vector, covers, origin_of
from kvnode.protocol.eventual.watermarks import Watermarks
from kvnode.protocol.eventual.write import Write
from kvnode.types import Change, Hlc, Index, Origin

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
    """Reserve places for the missing writes directly before the gap `following`."""
    for position in missing:
        gap = WriteGap.decode(following.encode())
        gap.awaited = position
        same_node = [each for each in order.gaps if _awaited(each).node == position.node]
        if any(_rank(each) == _rank(gap) for each in same_node):
            continue
        if len(same_node) >= rules.WRITE_GAPS_MAX:
            # A write in the merged gap counts too many increments after it, but none is lost.
            same_node[0].awaited = same_node[1].awaited
            same_node[0].place = max(same_node[0].place, same_node[1].place)
            order.gaps = [each for each in order.gaps if each is not same_node[1]]
        if len(order.gaps) < rules.WRITE_GAPS_MAX + rules.SEEN_NODES_MAX:
            order.gaps.append(gap)
    order.gaps.sort(key=_rank)


def set_before(gap: WriteGap, origin: Origin, sequence: int, place: Index, hlc: Hlc) -> None:
    """Record the write that made the version before the gap."""
    gap.before = OriginPosition(node=origin.node, incarnation=origin.incarnation, sequence=sequence)
    gap.before_place = place
    gap.before_hlc = hlc


def _sum(number: int | None, change: Change) -> int | None:
    if number is None or not isinstance(change, int):
        return None
    return number + change if NUMBER_MIN <= number + change <= NUMBER_MAX else None


def add_after_gaps(order: WriteOrder, write: Write, own: WriteGap | None, accepted_ms: int) -> None:
    """Add a write's effect to the gaps before it. It fills the gap `own`, and has this lease time."""
    expires = max(1, expiry_of(write.ttl_ms, accepted_ms)) if write.ttl_ms else 0
    for gap in order.gaps:
        awaited = _awaited(gap)
        if own is not None and not covers(write.seen.after, origin_of(awaited), awaited.sequence):
            continue
        if 0 < gap.expires <= accepted_ms:
            gap.expires = 0
            gap.restarted = 0
            if gap.replaces_ttl:  # No write in the gap can have outlasted that TTL.
                gap.added = None
        gap.added = _sum(gap.added, write.change)
        gap.restarted = _sum(gap.restarted, write.change)
        if own is not None and own.replaces_ttl:
            gap.expires = own.expires
        elif write.keep_ttl:
            gap.expires = gap.expires or expires
        else:
            gap.expires = expires or (0 if own is None else own.expires)
        if not gap.replaces_ttl:
            gap.used_ms = max(gap.used_ms, accepted_ms)
            gap.replaces_ttl = not write.keep_ttl


def wins_in(gap: WriteGap, write: Write, seen: Index, hlc: Hlc) -> bool:
    """Return True if a write follows the version before its gap."""
    before = gap.before or _NOWHERE
    return (
        seen >= gap.before_place
        or write.origin.node == before.node
        or covers(write.seen.after, origin_of(before), before.sequence)
        or hlc > gap.before_hlc
    )


def replayed(gap: WriteGap, write: Write, written: Content, current: Content) -> Content:
    """Return the content if the write takes effect in the gap. After `current`, it would give `written`.

    All three contents may have expired.
    """
    left = written if written.expires == current.expires else written.at(gap.used_ms)
    if gap.added is None:
        value = left.value if current.value is None else current.value
    elif gap.restarted is not None and not (left.is_temporary or write.adds):
        value = plus(None, gap.restarted)
    elif write.adds:
        value = written.value
    else:
        value = plus(left.value, gap.added) or left.value
    if left.is_temporary and not gap.replaces_ttl:
        return left.with_value(value)
    return current.with_value(value) if gap.replaces_ttl else Content(value, gap.expires)


def close_gaps(order: WriteOrder, sequenced: Watermarks) -> None:
    """Forget the gaps whose writes have all arrived."""
    order.gaps = [gap for gap in order.gaps if sequenced.lacks(_awaited(gap))]
