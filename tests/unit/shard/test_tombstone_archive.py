"""Tests of the deletions that a shard remembers for the eventual writes of absent members."""

from __future__ import annotations

import pytest

from kvnode import rules
from kvnode.protocol.eventual.conflict import STRONG_WRITE
from kvnode.shard.row_layout import ARCHIVE_INDEX, ARCHIVED
from kvnode.shard.tombstone_archive import archived_key
from kvnode.types import Origin
from tests.support.state_machine import NOW, Command, Machine, eventual


def archived(*keys: bytes) -> Machine:
    """Return a restarted machine that has deleted the keys at the indexes 1, 2, … and archived them."""
    machine = Machine()
    for key in keys:
        machine.delete(key)
    machine.collect(len(keys), forget=0)
    return machine.reloaded()


@pytest.mark.parametrize("prefix", [b"", b"k" * 4_000], ids=["short", "long"])
def test_archived_tombstone_supersedes_only_writes_of_its_own_key(prefix: bytes) -> None:
    machine = archived(prefix + b"a")
    assert list(machine.rows.scan(b"", None)) == []
    machine.sequence(eventual(1, prefix + b"a", base=0), eventual(2, prefix + b"b", base=0))
    assert (machine.value(prefix + b"a"), machine.value(prefix + b"b")) == (None, b"e")
    assert machine.superseded(Origin("b", 1), 1).outcome == (STRONG_WRITE, 1)


def test_row_of_a_long_key_has_a_bounded_size() -> None:
    assert len(archived_key(bytes(rules.KEY_SIZE_BYTES_MAX))) < 2 * rules.ARCHIVED_KEY_SIZE_BYTES_MAX


def test_key_that_is_created_again_keeps_the_index_of_its_own_deletion() -> None:
    machine = archived(b"k", b"other")
    machine.sequence(eventual(1))
    for sequence, (base, value) in enumerate([(0, b"e"), (1, b"late")], 1):
        machine.sequence(eventual(sequence, value=b"late", node="c", base=base, hlc=NOW + 9))
        assert machine.value() == value


def test_later_tombstone_replaces_the_archived_one() -> None:
    machine = archived(b"k")
    archive = machine.rows.archive
    size_bytes = archive.size_bytes
    machine.delete()
    machine.collect(3, forget=0)
    assert (archive.count, archive.size_bytes, archive.end_of_oldest(1, 9)) == (1, size_bytes, 3)


def test_oldest_tombstones_are_forgotten_first_and_leave_no_rows() -> None:
    machine = archived(b"c", b"b", b"a")
    archive = machine.rows.archive
    machine.collect(0, forget=3, limit=2)
    assert (archive.forgotten, archive.get(b"b"), archive.get(b"a").revision) == (2, None, 3)
    machine.collect(0, forget=5)
    assert (archive.forgotten, archive.count, archive.size_bytes) == (3, 0, 0)
    assert not [key for key, _ in machine.stored_rows() if key.startswith((ARCHIVED, ARCHIVE_INDEX))]
    assert machine.reloaded().rows.archive.forgotten == 3


def test_row_that_awaits_removal_does_not_hide_a_later_forgotten_deletion() -> None:
    machine = archived(b"k")
    machine.delete()
    machine.collect(3, limit=0)
    machine.sequence(eventual(1, base=2))
    assert (machine.rows.archive.count, machine.value()) == (1, None)


@pytest.mark.parametrize("is_created_again", [False, True])
def test_second_deletion_keeps_the_increments_that_the_first_has_replaced(is_created_again: bool) -> None:
    machine = Machine()
    machine.do(Command(delete={"key": b"k"}, after=[{"node": "b", "incarnation": 1, "sequence": 1}]))
    machine.collect(machine.applied, forget=0)
    if is_created_again:
        machine.put(value=b"1")
    machine.delete()
    machine.collect(machine.applied, forget=0)
    machine.sequence(eventual(1, base=0, increment=5))
    assert machine.value() is None
