"""Majority quorum arithmetic."""

from __future__ import annotations

from collections.abc import Iterable


def majority(voters: int) -> int:
    """Return the size of the smallest majority of `voters` voters."""
    return voters // 2 + 1


def reached_by_majority[T: (int, float)](values: Iterable[T]) -> T:
    """Return the highest value that a majority has reached, given one per voter: 5 for (5, 3, 9)."""
    ordered = sorted(values)
    return ordered[-majority(len(ordered))]
