"""Tests the encoding of snapshot chunks."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import Corrupt
from kvnode.storage.snapshot import decode_chunk, encode_chunks

ROWS = st.lists(st.tuples(st.binary(min_size=1, max_size=40), st.binary(max_size=300)), max_size=30)


def test_chunk_has_its_frozen_layout() -> None:
    """Builds with the same cluster version send snapshots to each other (invariant 37)."""
    assert list(encode_chunks([(b"dk", b"row")], 100)) == [b"\2\0\3\0\0\0dkrow"]


@given(ROWS, st.integers(1, 2000))
@settings(max_examples=80)
def test_chunks_round_trip_and_respect_size_limit(rows: list[tuple[bytes, bytes]], size_bytes: int) -> None:
    """Rows are never split, so only a chunk with a single row may exceed the limit."""
    chunks = list(encode_chunks(rows, size_bytes))
    decoded = [decode_chunk(chunk) for chunk in chunks]
    assert [row for chunk in decoded for row in chunk] == rows
    assert all(
        len(chunk) <= size_bytes or len(rows) == 1 for chunk, rows in zip(chunks, decoded, strict=True)
    )
    assert all(decoded)


@given(st.binary(max_size=60))
@settings(max_examples=100)
def test_arbitrary_chunk_decodes_or_raises_corrupt(data: bytes) -> None:
    try:
        rows = decode_chunk(data)
    except Corrupt:
        return
    assert b"".join(encode_chunks(rows, 10**6)) == data
