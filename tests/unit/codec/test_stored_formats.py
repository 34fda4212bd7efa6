"""Tests of the exact bytes of eventual writes, rows and WAL records.

They include the formats whose change a start on the frozen data directories would not notice (invariant 37).
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Any

import google_crc32c
import pytest

from kvapi.v1.replication_pb2 import EventualWrite
from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.runtime import wal_replay
from kvnode.shard.version import Version, decode_version, row_of
from kvnode.storage import records, sides, write_back
from kvnode.types import Change, Origin

EDGES = [0, *((1 << bits) + off for bits in range(1, 64) for off in (-1, 0)), (1 << 64) - 1]


@pytest.mark.parametrize("field", list(EventualWrite.DESCRIPTOR.fields), ids=lambda field: field.name)
def test_write_keeps_each_field_of_its_message(field: Any) -> None:
    values = {
        field.TYPE_STRING: "x",
        field.TYPE_BYTES: b"x",
        field.TYPE_BOOL: True,
        field.TYPE_MESSAGE: [{"node": "x"}],
    }
    data = EventualWrite(**{field.name: values.get(field.type, 7)}).SerializeToString()
    assert decode_write(data).copy().encode() == data
    assert decode_write(data) != decode_write(b"")


def test_eventual_write_is_encoded_as_the_library_encodes_it() -> None:
    for number in EDGES:
        changes: list[tuple[Change, dict[str, Any]]] = [
            (b"v", {"value": b"v"}),
            (b"", {}),
            (None, {"deletion": True}),
            (-(number // 2), {"increment": -(number // 2)}),
        ]
        for change, field in changes:
            ours = Write(Origin("né", 1), 2, number, 3, b"k", change, "parent", number)
            theirs = EventualWrite(
                node="né",
                incarnation=1,
                sequence=2,
                hlc=number,
                base=3,
                key=b"k",
                traceparent="parent",
                ttl_ms=number,
                **field,
            )
            assert ours.encode() == theirs.SerializeToString()
            assert decode_write(ours.encode()) == ours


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


def test_integers_of_every_width_encode_correctly_on_disk() -> None:
    """Compiled code takes a different path for integers that do not fit a machine word."""
    for number in EDGES:
        version = Version(
            b"v",
            revision=number,
            create_revision=2,
            version=3,
            hlc=number ^ 1,
            strong_index=5,
            node="n",
            incarnation=6,
            lease=number | 1,
        )
        assert row_of(version) == struct.pack(
            ">B6QBcQc", 4, number, 2, 3, number ^ 1, 5, 6, 1, b"n", number | 1, b"v"
        )
        assert decode_version(row_of(version)) == version
        data = records.encode_all([records.EntryRecord(515, number, number ^ 1, 2, b"d")])
        assert data == struct.pack("<IBHQQBc", 21, 1, 515, number, number ^ 1, 2, b"d")


def test_node_records_have_their_frozen_kinds_and_contents() -> None:
    """Replay skips a record of an unknown kind, so the node would start without its contents."""
    stored = {2: b"123", 3: b'{"uid": [4, 5, 3]}', 4: b"678", 6: b'{"1": [2, 9]}', 17: b"node", 18: b"leader"}
    recovered = wal_replay.replay(records.NodeRecord(kind, data) for kind, data in stored.items())
    assert (recovered.clock_bound, recovered.alive_ms) == (123, 678)
    assert recovered.incarnations == {"uid": (4, 5, 3)}
    assert wal_replay.replay([records.NodeRecord(8, b'[3, "why", 7]')]).standing == (3, "why", 7)
    assert recovered.floors == {1: (2, 9)}
    assert recovered.ring_records[wal_replay.NODE_EVENT_RECORD] == [b"node"]
    assert recovered.ring_records[wal_replay.LEADERSHIP_RECORD] == [b"leader"]


def test_side_of_a_snapshot_has_its_frozen_root() -> None:
    assert sides.other_side(b"\x00\x03") == b"\x40\x03"


def test_undo_file_has_its_frozen_name_and_layout(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").write_bytes(b"new pages")
    (tmp_path / "undo").write_bytes(struct.pack("<II", 3, google_crc32c.value(b"old")) + b"old")
    write_back.undo_interrupted_commit(str(tmp_path), may_be_in_use=False)
    assert (tmp_path / "data.mdb").read_bytes() == b"old pages"
