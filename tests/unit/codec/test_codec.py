"""Compares the hand-written protobuf codec with the protobuf library."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st
from librt.strings import BytesWriter

from kvapi.v1.kv_pb2 import GetRequest, PutRequest, RequestId, Served
from kvapi.v1.replication_pb2 import Command, EventualWrite
from kvnode.codec import kv, protobuf
from kvnode.protocol.eventual.write import Sequencing, Write, decode_sequencing, decode_write, write_of
from kvnode.shard.version import Version, decode_version, row_of
from kvnode.storage import records
from kvnode.types import Origin
from tests.support.hypothesis_profile import fuzz

REQUEST_ID = RequestId(session=bytes(16), sequence=300, acknowledged=2, started=(1 << 64) - 2)
EDGES = [0, *((1 << bits) + off for bits in range(1, 64) for off in (-1, 0)), (1 << 64) - 1]
SAMPLES: list[tuple[Callable[[bytes], Any], Any]] = [
    (
        kv.decode_put,
        PutRequest(
            key=b"k", value=b"value", consistency="CONSISTENCY_EVENTUAL", session=b"s", request=REQUEST_ID
        ),
    ),
    (kv.decode_get, GetRequest(key=b"key", consistency="CONSISTENCY_STRONG", session=b"s")),
    (
        kv.decode_command,
        Command(hlc=1 << 63, put={"key": b"k", "value": b"v"}, request=REQUEST_ID, age_ms=70_000),
    ),
]


def agree(read: Callable[[bytes], Any], kind: Any, data: bytes) -> bool:
    """Return True if `read` accepts `data`, after asserting that the library decodes the same message."""
    if (ours := read(data)) is None:
        return False
    name = ours.request and {
        field.name: getattr(ours.request, field.name) for field in RequestId.DESCRIPTOR.fields
    }
    theirs = kind.FromString(data)
    if kind is Command:
        assert theirs == Command(
            hlc=ours.hlc, put={"key": ours.key, "value": ours.value}, request=name, age_ms=ours.age_ms
        )
    else:
        theirs.consistency = theirs.consistency or kv.STRONG
        more = {"value": ours.value, "request": name} if kind is PutRequest else {}
        assert theirs == kind(key=ours.key, consistency=ours.consistency, session=ours.session, **more)
    return True


def mutations(data: bytes) -> Iterator[bytes]:
    """Yield mutations of `data`: truncations, repetitions, single-byte edits and overlong varints."""
    for at in range(len(data) + 1):
        yield from (data[:at], data[at:], data + data[:at], data + data[at:], data[:at] + data[at + 1 :])
        for byte in range(256):
            yield from (data[:at] + bytes([byte]) + data[at + gone :] for gone in (0, 1))
    for at, byte in enumerate(data):
        for last in (0, 1, 127):
            yield from (
                data[:at] + bytes([byte | 128, *[128] * more, last]) + data[at + 1 :] for more in range(11)
            )


@pytest.mark.parametrize(("read", "sample"), SAMPLES, ids=["put", "get", "command"])
def test_fast_decoder_agrees_with_the_library_on_mutated_input(
    read: Callable[[bytes], Any], sample: Any
) -> None:
    """Otherwise a node could authorize one key and serve another, or replicas could diverge."""
    data = sample.SerializeToString()
    assert agree(read, type(sample), data)
    assert {agree(read, type(sample), other) for other in mutations(data)} == {True, False}


@pytest.mark.slow
@fuzz(100)
@given(
    st.binary(max_size=200),
    st.binary(max_size=200),
    st.sampled_from(EDGES),
    st.text(max_size=3),
    st.booleans(),
)
def test_encoded_entries_match_the_library_byte_for_byte(
    key: bytes, value: bytes, number: int, text: str, has_request_id: bool
) -> None:
    name = REQUEST_ID if has_request_id else None
    request = kv.decode_put(PutRequest(key=key, value=value, request=name).SerializeToString())
    assert request is not None
    command = Command(
        hlc=number, put={"key": key, "value": value}, request=name, traceparent=text, age_ms=number // 2
    )
    assert kv.encode_command(request, number, text, number // 2) == command.SerializeToString()
    assert agree(kv.decode_command, Command, command.SerializeToString()) == (not text)
    for change, field in (
        (value, {"value": value}),
        (None, {"deletion": True}),
        (-(number // 2), {"increment": -(number // 2)}),
    ):
        for parent in ("", text):
            ours = Write(Origin(text, 1), 2, number, 3, key, change, parent, number)
            theirs = EventualWrite(
                node=text,
                incarnation=1,
                sequence=2,
                hlc=number,
                base=3,
                key=key,
                traceparent=parent,
                ttl_ms=number,
                **field,
            )
            entry = Command(hlc=number, sequence={"writes": [theirs, theirs]}, age_ms=7)
            assert Sequencing(number, [ours, ours], 7).encode() == entry.SerializeToString()
            assert decode_write(ours.encode()) == write_of(theirs) == ours


@pytest.mark.parametrize(
    ("change", "field", "keep_ttl"), [(b"v", {"value": b"v"}, True), (1, {"increment": 1}, False)]
)
def test_eventual_write_encodes_keep_ttl_as_the_library_does(change: Any, field: Any, keep_ttl: bool) -> None:
    """The field is present only where it differs from the default of a put or an increment."""
    ours = Write(Origin("n1", 1), 2, 3, 4, b"k", change, "", 500, keep_ttl)
    theirs = EventualWrite(
        node="n1", incarnation=1, sequence=2, hlc=3, base=4, key=b"k", ttl_ms=500, keep_ttl=keep_ttl, **field
    )
    assert ours.encode() == theirs.SerializeToString()
    assert decode_write(ours.encode()).keep_ttl is keep_ttl


def test_sequencing_decoder_agrees_with_the_library_on_mutated_input() -> None:
    assert len(EventualWrite.DESCRIPTOR.fields) == 12, "`Write` would lose the new field"
    write = Write(Origin("n1", 1), 2, 1 << 56, 300, b"k", b"v", "", 9)
    read = 0
    for data in mutations(Sequencing(5, [write, write], 7).encode()):
        try:
            ours = decode_sequencing(data)
        except DecodeError:
            with pytest.raises(DecodeError):
                Command.FromString(data)
            continue
        if ours is not None:
            theirs = Command.FromString(data)
            read = read + 1
            assert theirs == Command(hlc=ours.hlc, sequence=theirs.sequence, age_ms=ours.age_ms)
            assert ours.writes == [write_of(each) for each in theirs.sequence.writes]
    assert read > 1_000


def test_integers_of_every_width_encode_correctly_on_wire_and_disk() -> None:
    """Compiled code takes a different path for integers that do not fit a machine word."""
    for number in EDGES:
        out = BytesWriter()
        protobuf.write_varint(out, 5, number)
        protobuf.write_fixed64(out, 6, number)
        protobuf.write_varint(out, 7, number, optional=True)
        assert out.getvalue() == Served(revision=number, hlc=number, staleness_ms=number).SerializeToString()
        version = Version(number, 2, 3, number ^ 1, 5, "n", 6, b"v", 0, number | 1)
        assert row_of(version) == struct.pack(
            ">B6QBcQc", 4, number, 2, 3, number ^ 1, 5, 6, 1, b"n", number | 1, b"v"
        )
        assert decode_version(row_of(version)) == version
        parts: list[bytes] = []
        records.encode_into(parts, [records.EntryRecord(515, number, number ^ 1, 2, b"d")])
        assert b"".join(parts) == struct.pack("<IBHQQBc", 21, 1, 515, number, number ^ 1, 2, b"d")
