"""Tests of the row encoding of a key's version."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.errors import Corrupt
from kvnode.shard.version import Version, decode_version, encode_version, plain_value, row_of

U64 = st.integers(0, 2**64 - 1)
NODES = st.text(max_size=63).filter(lambda text: len(text.encode()) < 256)
VALUES = st.binary(max_size=300)
ZERO = st.just(0)
TRAILING_FIELDS = ((st.none() | VALUES, ZERO, ZERO), (VALUES, U64, ZERO), (VALUES, ZERO, U64))
"""Strategies for the valid combinations of value, expiry and lease."""
INTEGERS = dict.fromkeys(
    ("revision", "create_revision", "version", "hlc", "strong_index", "incarnation"), U64
)


@given(
    st.one_of(
        st.builds(Version, value, node=NODES, order=VALUES, expires=expires, lease=lease, **INTEGERS)
        for value, expires, lease in TRAILING_FIELDS
    )
)
def test_version_round_trips(version: Version) -> None:
    """An empty value stays distinct from a tombstone, and every valid node name fits."""
    assert decode_version(row_of(version)) == version


@pytest.mark.parametrize("size", [0, 1, 49, 50, 51])
def test_truncated_version_raises_corrupt(size: int) -> None:
    """The row ends inside its header or inside the origin's name."""
    row = encode_version(b"", node="node")
    with pytest.raises(Corrupt):
        decode_version(row[:size])


@pytest.mark.parametrize("size", [1, 255, 256, 2_000])
def test_order_does_not_disturb_the_fields_after_it(size: int) -> None:
    version = Version(b"value", node="node", order=b"o" * size)
    assert plain_value(row_of(version)) == b"value"
    version.keyspace_revision = 3
    version.lease = 4
    assert decode_version(row_of(version)) == version


@pytest.mark.parametrize("missing", range(1, 6))
def test_version_that_ends_inside_its_order_is_malformed(missing: int) -> None:
    row = encode_version(b"", node="node", order=b"abc")[:-missing]
    assert plain_value(row) is None
    with pytest.raises(Corrupt):
        decode_version(row)
