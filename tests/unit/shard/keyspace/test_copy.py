"""Tests how a following keyspace stores the keys and changes that a migration copies from etcd."""

from __future__ import annotations

from typing import Any

import pytest

from kvnode import rules
from kvnode.errors import KeyspaceError
from tests.support.keyspaces import ALL, KeyspaceMachine

COPIED_AT = 10


def key_value(key: bytes, revision: int, **fields: Any) -> dict[str, Any]:
    return {"key": key, "value": b"v", "create_revision": 2, "mod_revision": revision, "version": 3, **fields}


def put(key: bytes, revision: int, **fields: Any) -> dict[str, Any]:
    return {"kv": key_value(key, revision, **fields)}


@pytest.fixture
def m() -> KeyspaceMachine:
    """A keyspace whose initial copy, which has the key "old", is complete."""
    machine = KeyspaceMachine(following=True)
    machine.change(copy={"keys": [key_value(b"old", 4)]})
    machine.change(copy={"revision": COPIED_AT})
    return machine


def test_promoted_keyspace_continues_with_the_numbers_and_leases_of_etcd(m: KeyspaceMachine) -> None:
    m.change(importing=True, lease_grant={"ID": 7, "TTL": 5})
    delete = {"type": "DELETE", "kv": {"key": b"old", "mod_revision": 12}}
    m.change(copy={"events": [put(b"a", 11, lease=7), delete], "revision": 12})
    m.change(copy={"promote": True})
    [kv] = m.read(**ALL).kvs
    assert (kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.lease) == (b"a", 2, 11, 3, 7)
    m.change(lease_revoke={"ID": 7})
    assert m.history(11) == [(11, b"a", b"v"), (12, b"old", None), (13, b"a", None)]


def test_revision_may_arrive_in_parts_and_each_part_twice(m: KeyspaceMachine) -> None:
    first = {"events": [put(b"a", 11), put(b"b", 11)], "revision": COPIED_AT}
    second = {"events": [put(b"c", 11), put(b"d", 12)], "first_ordinal": 2, "revision": 12}
    for part in (first, first, second, second):
        m.change(copy=part)
    assert [(revision, key) for revision, key, _ in m.history(11)] == [
        (11, b"a"),
        (11, b"b"),
        (11, b"c"),
        (12, b"d"),
    ]
    assert m.keyspace.info.keys == 5


@pytest.mark.parametrize(
    "copy",
    [
        {"keys": [key_value(b"late", 5)]},
        {"revision": 11},
        {"events": [put(b"a", 12)], "revision": 12},
        {"events": [put(b"a", 11), put(b"b", 13)], "revision": 13},
        {"events": [put(b"a", 11), put(b"b", 12)], "revision": COPIED_AT},
        {"events": [put(b"b", 11)], "first_ordinal": 1, "revision": 11},
    ],
    ids=["second copy", "no events", "gap before", "gap between", "unfinished revision", "missing part"],
)
def test_copy_that_would_leave_a_gap_changes_nothing(m: KeyspaceMachine, copy: dict[str, Any]) -> None:
    with pytest.raises(KeyspaceError, match="cannot take this copy"):
        m.change(copy=copy)
    assert (m.revision, m.keyspace.info.keys) == (COPIED_AT, 1)


@pytest.mark.parametrize("copy", [{"events": [put(b"a", 2)]}, {"promote": True}], ids=["events", "promotion"])
def test_initial_copy_must_come_first(copy: dict[str, Any]) -> None:
    with pytest.raises(KeyspaceError, match="initial copy"):
        KeyspaceMachine(following=True).change(copy=copy)


def test_small_events_that_replace_too_much_are_refused_together_but_not_alone(
    m: KeyspaceMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "ENTRY_WORK_MAX", 100)
    for revision, key in ((11, b"a"), (12, b"b")):
        m.change(copy={"events": [put(key, revision, value=bytes(50_000))], "revision": revision})
    with pytest.raises(KeyspaceError, match="too much work"):
        m.change(copy={"events": [put(b"a", 13), put(b"b", 14)], "revision": 14})
    assert not m.keyspace.change(13, 0)
    m.change(copy={"events": [put(b"a", 13)], "revision": 13})
