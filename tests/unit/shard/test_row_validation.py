"""Tests that rows which cannot be decoded raise `Corrupt`."""

from __future__ import annotations

import pytest

from kvnode.errors import Corrupt
from kvnode.shard.row_layout import META, Position
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import decode_version, encode_version
from kvnode.storage.memtable import Table
from tests.support.memory_store import MemoryStore
from tests.support.snapshot_rows import checked
from tests.support.state_machine import Machine, eventual


@pytest.mark.parametrize(
    ("key", "row"),
    [
        (b"m", b""),
        (b"m", bytes(60)),
        (b"m", bytes(72) + b"\x05n1"),
        (b"n", b"x"),
        (b"F", b"x"),
        (b"Q", b"x"),
        (b"c1", b"\xff"),
        (b"s" + bytes(8), b""),
        (b"w1", b""),
    ],
)
def test_undecodable_row_raises_corrupt_with_restore_hint(key: bytes, row: bytes) -> None:
    store = MemoryStore()
    store.commit({0: [(key, row)]})
    with pytest.raises(Corrupt, match="restore"):
        StateMachine(Table(0, store))


def test_undecodable_position_raises_corrupt() -> None:
    """Snapshot senders and node startup decode the position row without loading the state machine."""
    with pytest.raises(Corrupt):
        StateMachine.position(b"\0" * 8)


def test_version_with_invalid_origin_or_flags_raises_corrupt() -> None:
    """The cases are a node name that is not UTF-8, unknown flags, and a tombstone with a value."""
    row = encode_version(
        b"v", revision=1, create_revision=1, version=1, hlc=1, strong_index=1, node="n1", incarnation=1
    )
    for corrupt in (row.replace(b"n1", b"\xff\xff"), b"\x02" + row[1:], b"\x01" + row[1:]):
        with pytest.raises(Corrupt):
            decode_version(corrupt)


def test_snapshot_without_position_is_rejected() -> None:
    """Regression test: such a snapshot used to replace the rows and then halt the node."""
    with pytest.raises(Corrupt, match="incomplete"):
        list(checked([], Position(1, 1)))


def test_snapshot_with_replica_local_rows_is_rejected() -> None:
    """Rows of pending eventual writes belong to one replica and are never part of a snapshot."""
    with pytest.raises(Corrupt, match="of an unknown kind"):
        list(checked([(b"l1", b"")], Position(1, 1)))
    assert META == b"m"


@pytest.mark.parametrize(
    ("key", "row"),
    [
        (b"F", bytes(31)),
        (b"Fx", bytes(32)),
        (b"Q", bytes(17)),
        (b"Q1", b""),
        (b"Q" + bytes(8), b"\xff"),
        (b"dx", encode_version(None, order=b"\xff")),
        (b"f", encode_version(None)),
        (b"fx", encode_version(b"not a tombstone")),
        (b"fx", encode_version(None, order=b"\xff")),
        (b"i" + bytes(8), b""),
        (b"i" + bytes(9), b"x"),
    ],
)
def test_snapshot_with_malformed_archive_quarantine_or_order_is_rejected(key: bytes, row: bytes) -> None:
    machine = Machine()
    machine.delete(b"forgotten")
    machine.delete(b"archived")
    machine.collect(2, forget=1)
    machine.sequence(eventual(1, b"quarantined", base=0), eventual(2, b"ordered"))
    rows = dict(checked(machine.stored_rows(), Position(4, 1)))
    rows[key] = row
    with pytest.raises(Corrupt):
        checked(sorted(rows.items()), Position(4, 1))
