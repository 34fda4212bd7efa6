"""Set operations on time intervals.

A set is a tuple of sorted, disjoint, non-empty intervals.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, order=True)
class Interval:
    """A half-open time interval, [from_ms, to_ms), in Unix milliseconds."""

    from_ms: int
    to_ms: int

    @property
    def ms(self) -> int:
        """The length in milliseconds."""
        return self.to_ms - self.from_ms


Intervals = tuple[Interval, ...]


def union(intervals: Iterable[Interval]) -> Intervals:
    """Return the union of the intervals, merging those that overlap or touch."""
    result: list[Interval] = []
    for interval in sorted(interval for interval in intervals if interval.ms > 0):
        if result and interval.from_ms <= result[-1].to_ms:
            result[-1] = Interval(result[-1].from_ms, max(result[-1].to_ms, interval.to_ms))
        else:
            result.append(interval)
    return tuple(result)


def clip(intervals: Iterable[Interval], window: Interval) -> Intervals:
    """Return the parts of the intervals that lie within `window`."""
    within = (
        Interval(max(interval.from_ms, window.from_ms), min(interval.to_ms, window.to_ms))
        for interval in intervals
    )
    return tuple(interval for interval in within if interval.ms > 0)


def subtract(intervals: Iterable[Interval], removed: Iterable[Interval]) -> Intervals:
    """Return the set difference `intervals - removed`. Both must be sorted and disjoint."""
    result: list[Interval] = []
    holes = tuple(removed)
    first = 0
    for interval in intervals:
        begin = interval.from_ms
        while first < len(holes) and holes[first].to_ms <= begin:
            first += 1
        for hole in holes[first:]:
            if hole.from_ms >= interval.to_ms:
                break
            if hole.from_ms > begin:
                result.append(Interval(begin, hole.from_ms))
            begin = max(begin, hole.to_ms)
        if begin < interval.to_ms:
            result.append(Interval(begin, interval.to_ms))
    return tuple(result)


def covered_by_at_least(sets: Iterable[Iterable[Interval]], count_min: int) -> Intervals:
    """Return the times that at least `count_min` of the sets contain."""
    changes = sorted(
        (at, step)
        for intervals in sets
        for interval in intervals
        for at, step in ((interval.from_ms, 1), (interval.to_ms, -1))
    )
    result: list[Interval] = []
    depth = 0
    began = 0
    for at, step in changes:
        if step > 0 and depth + 1 == count_min:
            began = at
        elif step < 0 and depth == count_min:
            result.append(Interval(began, at))
        depth += step
    return union(result)


def total_ms(intervals: Iterable[Interval]) -> int:
    return sum(interval.ms for interval in intervals)


def contains(intervals: Iterable[Interval], at_ms: int) -> bool:
    return any(interval.from_ms <= at_ms < interval.to_ms for interval in intervals)
