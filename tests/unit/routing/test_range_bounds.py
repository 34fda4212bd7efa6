"""Tests of how prefix, start, end and page token combine into the bounds of a range."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.codec.messages import RangeRequest
from kvnode.routing.ranges import range_bounds


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, (b"", None)),
        ({"start": b"b"}, (b"b", None)),
        ({"end": b"d"}, (b"", b"d")),
        ({"prefix": b"ab"}, (b"ab", b"ac")),
        ({"prefix": b"a\xff"}, (b"a\xff", b"b")),
        ({"prefix": b"\xff\xff"}, (b"\xff\xff", None)),
        ({"prefix": b"a", "start": b"ab", "end": b"b"}, (b"ab", b"b")),
        ({"prefix": b"a", "start": b"A", "end": b"ac"}, (b"a", b"ac")),
        ({"page_token": b"k"}, (b"k\0", None)),
        ({"prefix": b"a", "page_token": b"ab"}, (b"ab\0", b"b")),
        ({"start": b"z", "page_token": b"k"}, (b"z", None)),
        ({"page_token": b"k", "reverse": True}, (b"", b"k")),
        ({"prefix": b"a", "page_token": b"ab", "reverse": True}, (b"a", b"ab")),
    ],
)
def test_range_bounds_are_the_intersection_of_the_fields(
    fields: dict[str, bytes], expected: tuple[bytes, bytes]
) -> None:
    assert range_bounds(RangeRequest(**fields)) == expected  # type: ignore[arg-type]


KEYS = st.binary(max_size=3)


@given(KEYS, KEYS, KEYS, KEYS, KEYS.filter(bool), st.booleans())
def test_key_is_within_bounds_exactly_if_every_field_admits_it(
    prefix: bytes, start: bytes, end: bytes, after: bytes, key: bytes, reverse: bool
) -> None:
    request = RangeRequest(prefix=prefix, start=start, end=end, page_token=after, reverse=reverse)
    first, last = range_bounds(request)
    inside = first <= key and (last is None or key < last)
    wanted = (
        key.startswith(prefix)
        and key >= start
        and (not end or key < end)
        and (not after or (key < after if reverse else key > after))
    )
    assert inside == wanted
