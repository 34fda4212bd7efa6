"""Tests of conflict resolution for eventual writes, following the table in docs/protocols/eventual.md."""

from __future__ import annotations

import pytest

from kvnode.protocol.eventual.conflict import (
    HORIZON,
    LATER_WRITE,
    STRONG_WRITE,
    Current,
    Stamp,
    Superseded,
    resolve_conflict,
)


def current(hlc: int = 50, node: str = "", revision: int = 10, strong: int = 10) -> Current:
    """Return a key's current version."""
    return Current(Stamp(hlc, node, 1), revision, strong)


CASES = {
    "unknown key, base at the GC threshold": (Stamp(1, "a", 1), 5, None, 5, None),
    "unknown key, base above the GC threshold": (Stamp(1, "a", 1), 6, None, 5, None),
    "unknown key, base below the GC threshold": (Stamp(99, "a", 1), 4, None, 5, Superseded(HORIZON, 0)),
    "strong write not seen, newer stamp": (
        Stamp(99, "a", 1),
        9,
        current(),
        0,
        Superseded(STRONG_WRITE, 10),
    ),
    "strong write seen": (Stamp(51, "a", 1), 10, current(), 0, None),
    "strong write seen, older stamp": (Stamp(49, "a", 1), 10, current(), 0, Superseded(LATER_WRITE, 10)),
    "later eventual write": (Stamp(51, "a", 1), 0, current(node="b", strong=0), 0, None),
    "earlier eventual write": (
        Stamp(49, "a", 1),
        0,
        current(node="b", strong=0),
        0,
        Superseded(LATER_WRITE, 10),
    ),
    "same clock, larger origin": (Stamp(50, "c", 1), 0, current(node="b", strong=0), 0, None),
    "same clock, smaller origin": (
        Stamp(50, "a", 1),
        0,
        current(node="b", strong=0),
        0,
        Superseded(LATER_WRITE, 10),
    ),
    "same clock, later incarnation": (Stamp(50, "b", 2), 0, current(node="b", strong=0), 0, None),
    "known key below the GC threshold": (Stamp(51, "a", 1), 3, current(node="b", strong=0), 5, None),
    "strong write not seen, older stamp": (Stamp(49, "a", 1), 9, current(), 0, Superseded(STRONG_WRITE, 10)),
}


@pytest.mark.parametrize("case", CASES)
def test_resolve_conflict_matches_the_documented_table(case: str) -> None:
    """The base revision decides against strong writes, and timestamps decide among eventual writes."""
    stamp, base, now, gc_threshold, expected = CASES[case]
    assert resolve_conflict(stamp, base, now, gc_threshold) == expected
