"""Tests which children of a split get each kind of row."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from kvcommon.hashing import shard_of
from kvcommon.keyspaces import prefix_of
from kvnode.shard.leases import LEASE_FIELDS, Leases, shared_row
from kvnode.shard.split_rows import Change, RowRouter
from kvnode.shard.version import Version, row_of

PARENT = 1
CHILDREN = [1, 3, 5]
"""The children of that parent when two shards become six."""
KEY = next(key for number in range(99) if shard_of(key := b"k%d" % number, 6) == 3)
KEYSPACE = next(name for number in range(99) if shard_of(prefix_of(name := f"s{number}"), 6) == 5)
NUMBER = (7).to_bytes(8, "big")
VALUE = row_of(Version(b"v", revision=1, create_revision=1, version=1, hlc=1))
TOMBSTONE = row_of(Version(None, revision=2, create_revision=0, version=0, hlc=2))

ROWS: dict[bytes, list[int]] = {
    b"d" + KEY: [3],
    b"x" + NUMBER + KEY: [3],
    b"k" + NUMBER + KEY: [3],
    b"j" + KEYSPACE.encode(): [5],
    b"u" + KEYSPACE.encode() + b"}" + NUMBER + NUMBER: [5],
    b"z" + prefix_of(KEYSPACE) + NUMBER: [5],
    **{bytes([kind]) + NUMBER: [PARENT] for kind in b"esQpwr"},
    **dict.fromkeys((bytes([kind]) + NUMBER for kind in b"tfiFqyobnh"), CHILDREN),
    **{bytes([kind]): [] for kind in b"amvglcC"},
}
"""An example of each kind of row, with the children that get it."""


def router(lease_names: dict[int, bytes] | None = None) -> RowRouter:
    """Return a router for `PARENT`."""
    return RowRouter(PARENT, 2, 6, lease_names or {})


def routed(by: RowRouter, *changes: Change) -> dict[int, list[Change]]:
    """Return the changes of each child that gets any."""
    found: dict[int, list[Change]] = {}
    by.route(changes, found)
    return {child: own for child, own in found.items() if own}


def test_every_kind_of_row_is_classified() -> None:
    """A split copies an unknown kind to all children. Decide whether that is right, and add it to `ROWS`."""
    package = Path(__file__).parents[3] / "kvnode" / "shard"
    kinds = re.findall(r"^\| (\w) ", (package / "row_layout.py").read_text(), re.MULTILINE)
    for source in package.rglob("*.py"):
        kinds += re.findall(r'^[A-Z_]+(?:: Final)? = b"([A-Za-z])"$', source.read_text(), re.MULTILINE)
    assert {kind.encode() for kind in kinds} == {key[:1] for key in ROWS}


@pytest.mark.parametrize("key", ROWS, ids=lambda key: chr(key[0]))
def test_row_and_its_deletion_reach_the_same_children(key: bytes) -> None:
    row = LEASE_FIELDS.pack(7, 0, 1) if key.startswith(b"q") else VALUE
    for change in ((key, row), (key, None)):
        assert routed(router(), change) == {child: [change] for child in ROWS[key]}


@pytest.mark.parametrize("last", [VALUE, None], ids=["written again", "collected"])
def test_tombstone_is_counted_once_until_it_is_replaced(last: bytes | None) -> None:
    by = router()
    routed(by, (b"d" + KEY, TOMBSTONE), (b"d" + KEY, TOMBSTONE))
    assert by.tombstones == {1: set(), 3: {b"d" + KEY}, 5: set()}
    routed(by, (b"d" + KEY, last))
    assert not any(by.tombstones.values())


def test_key_is_stray_while_its_lease_belongs_to_a_keyspace_in_another_child() -> None:
    by = router({7: prefix_of(KEYSPACE) + NUMBER})
    inside = b"k" + NUMBER + prefix_of(KEYSPACE) + b"key"
    routed(by, (inside, b""), (b"k" + NUMBER + KEY, b""), (b"k" + bytes(8) + KEY, b""))
    assert list(by.stray_keys.values()) == [KEY]
    routed(by, (b"k" + NUMBER + KEY, None))
    assert not by.stray_keys


def test_copied_lease_keeps_the_number_of_shards_at_its_grant_through_a_later_split() -> None:
    """An ending lease stores its cause in the same field, so it is left as it is."""
    ((_, row),) = routed(router(), (b"q" + NUMBER, LEASE_FIELDS.pack(1, 5_000, 9_000)))[3]
    assert row is not None
    later = LEASE_FIELDS.pack(2, 5_000, 9_500) + LEASE_FIELDS.pack(3, 0, 2)
    leases = Leases([shared_row(row + later, 6)])
    assert {lease: (each.expires, each.shared) for lease, each in leases.active.items()} == {
        1: (9_000, 2),
        2: (9_500, 6),
    }
    assert leases.ending == {3: 2}
