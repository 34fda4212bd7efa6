"""Tests the encoding of WAL records."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import Corrupt
from kvnode.storage.records import (
    EntryRecord,
    EventualRecord,
    HardStateRecord,
    NodeRecord,
    Record,
    decode_all,
    encode,
    encode_all,
    encoded_size,
)

U16 = st.integers(0, 2**16 - 1)
U64 = st.integers(0, 2**64 - 1)
U8 = st.integers(0, 255)
RECORDS: st.SearchStrategy[Record] = st.one_of(
    st.builds(EntryRecord, U16, U64, U64, U8, st.binary(max_size=300)),
    st.builds(HardStateRecord, U16, U64, st.text(max_size=20), U64),
    st.builds(EventualRecord, U16, st.binary(max_size=300)),
    st.builds(NodeRecord, U8, st.binary(max_size=300)),
)


def decode(body: bytes) -> list[Record]:
    """Decode a frame payload that holds one record with this body."""
    data = len(body).to_bytes(4, "little") + body
    return decode_all(data, 0, len(data))


@given(RECORDS)
@settings(max_examples=150)
def test_record_round_trips(record: Record) -> None:
    assert decode(encode(record)) == [record]


@given(st.lists(RECORDS, max_size=8))
@settings(max_examples=80)
def test_records_of_a_frame_round_trip(records: list[Record]) -> None:
    """The batch functions agree with `encode`, also at a nonzero offset."""
    data = encode_all(records)
    size_bytes = sum(map(encoded_size, records))
    assert len(data) == size_bytes
    assert decode_all(b"abc" + data + b"d", 3, 3 + size_bytes) == records
    assert data == b"".join(len(encode(record)).to_bytes(4, "little") + encode(record) for record in records)


@given(st.binary(max_size=60))
@settings(max_examples=150)
def test_arbitrary_bytes_decode_or_raise_corrupt(data: bytes) -> None:
    for read in (lambda: decode(data), lambda: decode_all(data, 0, len(data))):
        try:
            read()
        except Corrupt:
            pass


def test_record_of_unknown_type_is_corrupt() -> None:
    """A record written by a newer release must be rejected and not skipped."""
    with pytest.raises(Corrupt, match="unknown WAL record type 9"):
        decode(b"\x09abc")


def test_encode_rejects_other_types() -> None:
    with pytest.raises(TypeError, match="tuple is not a WAL record"):
        encode((1, 2))  # type: ignore[arg-type]
