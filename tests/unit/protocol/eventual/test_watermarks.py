"""Tests of the per-origin watermarks of sequenced eventual writes, and of retiring old incarnations."""

from __future__ import annotations

import pytest

from kvnode.protocol.eventual.watermarks import EVERYTHING, Watermarks, decode_watermarks
from kvnode.types import Origin


def sample_watermarks() -> Watermarks:
    """Return watermarks for three incarnations of node a and one of node b."""
    watermarks = Watermarks()
    for origin, sequence in (
        (Origin("a", 1), 5),
        (Origin("a", 4), 6),
        (Origin("a", 9), 7),
        (Origin("b", 2), 8),
    ):
        watermarks[origin] = sequence
    return watermarks


def test_retired_incarnations_collapse_into_one_watermark() -> None:
    """Any later write from a retired incarnation is a duplicate, even if it had no watermark."""
    watermarks = sample_watermarks()
    watermarks.retire(Origin("a", 8))
    assert dict(watermarks.items()) == {Origin("a", 8): EVERYTHING, Origin("a", 9): 7, Origin("b", 2): 8}
    assert [watermarks[Origin("a", incarnation)] for incarnation in (1, 3, 8, 9, 10)] == [
        EVERYTHING,
        EVERYTHING,
        EVERYTHING,
        7,
        0,
    ]


def test_has_before_is_true_only_for_unretired_earlier_incarnations() -> None:
    """Otherwise the leader would propose the same retirement twice."""
    watermarks = sample_watermarks()
    assert (
        watermarks.has_before(Origin("a", 2)),
        watermarks.has_before(Origin("a", 1)),
        watermarks.has_before(Origin("b", 2)),
    ) == (
        True,
        False,
        False,
    )
    watermarks.retire(Origin("a", 1))
    assert not watermarks.has_before(Origin("a", 2))


def test_watermarks_round_trip_including_retired_ones() -> None:
    watermarks = sample_watermarks()
    watermarks.retire(Origin("a", 4))
    assert list(decode_watermarks(watermarks.encode()).items()) == list(watermarks.items())


def test_decode_rejects_a_duplicate_origin() -> None:
    with pytest.raises(ValueError, match="duplicate watermark"):
        decode_watermarks(sample_watermarks().encode() * 2)
