"""Which eventual writes have a place in the log: numbers of a node's lives, and one number for all its past ones."""

from __future__ import annotations

import pytest

from kvnode.protocol.eventual.watermarks import EVERYTHING, Watermarks, decode_watermarks
from kvnode.types import Origin


def marks() -> Watermarks:
    """Node a has lived three times, node b once."""
    made = Watermarks()
    for origin, sequence in (
        (Origin("a", 1), 5),
        (Origin("a", 4), 6),
        (Origin("a", 9), 7),
        (Origin("b", 2), 8),
    ):
        made[origin] = sequence
    return made


def test_retired_lives_leave_one_number_for_the_node() -> None:
    """Whatever still comes from them has its place, also from a life that never wrote anything here."""
    made = marks()
    made.retire(Origin("a", 8))
    assert dict(made.items()) == {Origin("a", 8): EVERYTHING, Origin("a", 9): 7, Origin("b", 2): 8}
    assert [made[Origin("a", life)] for life in (1, 3, 8, 9, 10)] == [
        EVERYTHING,
        EVERYTHING,
        EVERYTHING,
        7,
        0,
    ]


def test_earlier_lives_are_missed_only_where_there_are_some() -> None:
    """So that nothing is proposed twice."""
    made = marks()
    assert (
        made.has_before(Origin("a", 2)),
        made.has_before(Origin("a", 1)),
        made.has_before(Origin("b", 2)),
    ) == (
        True,
        False,
        False,
    )
    made.retire(Origin("a", 1))
    assert not made.has_before(Origin("a", 2))


def test_stored_watermarks_come_back() -> None:
    """Retired ones too."""
    made = marks()
    made.retire(Origin("a", 4))
    assert list(decode_watermarks(made.encode()).items()) == list(made.items())


def test_stored_origin_twice_is_damage() -> None:
    """Two numbers for one life: no replica wrote that."""
    with pytest.raises(ValueError, match="duplicate watermark"):
        decode_watermarks(marks().encode() * 2)
