"""Tests a keyspace's revisions, history, compaction, leases and removal (invariant 32)."""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import replication_pb2
from kvnode import rules
from kvnode.errors import CorruptRow, KeyspaceError, PermissionDenied
from kvnode.shard.keyspace.commands import locks_of, verify_rows
from kvnode.shard.row_layout import DATA, Position
from kvnode.shard.transaction_table import Locked
from tests.support.keyspaces import (
    ALL,
    NAME,
    PREFIX,
    KeyspaceMachine,
    delete_op,
    put_op,
    range_op,
    request_of,
)
from tests.support.snapshot_rows import checked
from tests.support.state_machine import NOW, Command, Machine, eventual, get, part, put, ranged, txn

MINUTE = 60_000 << 16


def kind_of(raised: pytest.ExceptionInfo[KeyspaceError]) -> str:
    return raised.value.metadata["kind"]


def test_only_changes_of_keys_raise_the_revision() -> None:
    m = KeyspaceMachine()
    assert m.set(b"a").header.revision == 2
    assert m.change(delete_range={"key": b"missing"}).header.revision == 2
    assert m.change(txn={}).header.revision == 2
    m.change(lease_grant={"ID": 1, "TTL": 60})
    m.change(lease_revoke={"ID": 1})
    m.change(compact={"revision": 2})
    m.delete(PREFIX + b"missing")
    m.put(b"etcd/{other}a")
    m.put(PREFIX)
    assert m.set(b"a").header.revision == 3


def test_every_kind_of_native_write_gets_a_revision() -> None:
    m = KeyspaceMachine()
    m.put(PREFIX + b"a", b"strong")
    m.transact(part(put(PREFIX + b"b"), put(PREFIX + b"c"), put(b"outside")))
    m.sequence(eventual(1, PREFIX + b"d", b"1"), eventual(2, PREFIX + b"d", b"2"))
    m.do(Command(put=replication_pb2.PutCommand(key=PREFIX + b"e", value=b"ttl", ttl_ms=100)))
    m.expire(1_000)
    assert m.history() == [
        (2, b"a", b"strong"),
        (3, b"b", b"t"),
        (3, b"c", b"t"),
        (4, b"d", b"1"),
        (5, b"d", b"2"),
        (6, b"e", b"ttl"),
        (7, b"e", None),
    ]
    [d] = m.read(key=b"d").kvs
    assert (d.create_revision, d.mod_revision, d.version) == (4, 5, 2)


def test_no_change_of_a_keyspace_overtakes_a_transaction_over_shards() -> None:
    """The transaction may be acknowledged after its vote, but gets its revision only at its commit."""
    m = KeyspaceMachine()
    m.change(lease_grant={"ID": 1, "TTL": 2})
    m.set(b"leased", lease=1)
    m.prepare(txn(1), part(put(PREFIX + b"data")))
    m.sequence(eventual(1, PREFIX + b"eventual", b"blocked"))
    m.expire(10_000)
    locked = Locked((txn(1),))
    assert m.set(b"etcd") == locked
    assert m.put(PREFIX + b"native") == locked
    assert m.delete(PREFIX + b"leased") == locked
    assert m.transact(part(put(PREFIX + b"one shard"))) == locked
    assert m.reloaded().prepare(txn(2), part(put(PREFIX + b"other"))) == locked
    assert m.put(b"etcd/{another keyspace}key") != locked
    m.resolve(txn(1))
    m.expire(10_001)
    assert m.history(3) == [(3, b"data", b"t"), (4, b"eventual", b"blocked"), (5, b"leased", None)]


@pytest.mark.parametrize(
    "request_fields",
    [{"put": {"key": b"a"}}, {"delete_range": ALL}, {"lease_revoke": {"ID": 1}}],
    ids=["put", "delete", "revoke"],
)
def test_write_waits_for_a_transaction_that_has_read_its_key(request_fields: dict[str, object]) -> None:
    m = KeyspaceMachine()
    m.change(lease_grant={"ID": 1, "TTL": 60})
    m.set(b"a", lease=1)
    m.prepare(txn(1), part(get(PREFIX + b"a")))
    assert m.change(**request_fields) == Locked((txn(1),))
    assert m.revision == 2


@pytest.mark.parametrize("read", [get(PREFIX + b"b"), ranged(PREFIX + b"b"), ranged(PREFIX)])
def test_delete_waits_for_a_reader_behind_many_other_keys(read: Any) -> None:
    m = KeyspaceMachine()
    m.change(txn={"success": [put_op(key) for key in (b"a1", b"a2", b"a3", b"b")]})
    m.prepare(txn(1), part(read))
    other_branch = [delete_op(key=b"a", range_end=b"b")]
    for request in (
        {
            "compare": [{"key": b"a1", "version": 9}],
            "success": other_branch,
            "failure": [delete_op(key=b"b")],
        },
        {"success": [delete_op(key=b"b")], "failure": other_branch},
    ):
        assert m.change(txn=request) == Locked((txn(1),))


def test_keyspace_is_not_created_over_existing_keys() -> None:
    m = KeyspaceMachine()
    m.put(b"etcd/{other}a")
    with pytest.raises(KeyspaceError) as raised:
        m.change(keyspace="other", create={})
    assert kind_of(raised) == "not_empty"
    m.delete(b"etcd/{other}a")
    assert m.change(keyspace="other", create={}).header.revision == 1


def test_state_survives_a_restart_and_passes_the_check_of_a_snapshot() -> None:
    m = KeyspaceMachine(retention={"revisions": 7})
    m.change(lease_grant={"ID": -3, "TTL": rules.KEYSPACE_LEASE_TTL_S_MAX})
    m.set(b"a", lease=-3)
    m.change(delete_range={"key": b"a"})
    m.set(b"b", lease=-3)
    before = m.keyspace.info, m.history(), m.read(**ALL)
    m.restart()
    assert (m.keyspace.info, m.history(), m.read(**ALL)) == before
    [lease] = m.expiry.leases.active.values()
    assert lease.ttl_ms == 1000 * rules.KEYSPACE_LEASE_TTL_S_MAX
    assert list(checked(m.stored_rows(), Position(m.applied, 1))) == m.stored_rows()


def test_shard_without_keyspaces_stores_nothing_for_them() -> None:
    m = Machine()
    m.put(b"etcd/{x}a")
    assert {key[:1] for key, _ in m.stored_rows()} == {b"d", b"h", b"m"}


def test_compaction_keeps_its_own_revision_whole() -> None:
    m = KeyspaceMachine()
    m.set(b"a", b"1")
    m.change(delete_range={"key": b"a"})
    m.set(b"b")
    m.change(compact={"revision": 3})
    m.collect_history()
    assert m.history() == [(3, b"a", None), (4, b"b", b"v")]
    assert m.keyspace.change(3, 0).old().value == b"1"
    with pytest.raises(KeyspaceError) as raised:
        m.read(key=b"a", revision=2)
    assert kind_of(raised) == "compacted"


def test_history_is_kept_until_it_is_both_old_and_far_behind() -> None:
    m = KeyspaceMachine(retention={"revisions": 3})
    for minute in range(6):
        m.set(b"a", hlc=NOW + minute * MINUTE)
    assert not m.keyspace.has_expendable(NOW + 14 * MINUTE, False)
    m.collect_history(NOW + 16 * MINUTE)
    assert m.keyspace.info.compacted == 4
    m.collect_history(NOW + 1_000 * MINUTE)
    assert [revision for revision, _, _ in m.history()] == [5, 6, 7]


def test_size_limit_overrides_age_and_revisions() -> None:
    m = KeyspaceMachine(retention={"size_bytes_max": 10_000})
    for _ in range(20):
        m.set(b"a", bytes(1_000))
    m.collect_history()
    assert 7_000 < m.keyspace.info.history_size_bytes <= 10_000
    assert m.history()[0][0] == m.keyspace.info.compacted


def test_partly_deleted_revision_counts_as_compacted() -> None:
    m = KeyspaceMachine()
    m.change(txn={"success": [put_op(b"a"), put_op(b"b")]})
    m.set(b"c")
    m.collect_history(limit=1, is_urgent=True)
    assert m.keyspace.info.compacted == 3


def test_full_disk_discards_all_history_but_keeps_the_present_readable() -> None:
    m = KeyspaceMachine()
    m.set(b"a")
    m.set(b"b")
    m.collect_history(is_urgent=True)
    assert (m.history(), m.keyspace.info.history_size_bytes) == ([], 0)
    assert m.read(**ALL, revision=3).count == 2


def test_all_keys_of_a_lease_expire_in_one_revision() -> None:
    m = KeyspaceMachine()
    m.change(lease_grant={"ID": 7, "TTL": 0})
    count = rules.EXPIRE_MAX + 10
    for number in range(count):
        m.set(b"%04d" % number, lease=7)
    m.expire(1_999)
    assert m.read(**ALL).count == count
    m.prepare(txn(1), part(get(PREFIX + b"0005")))
    m.expire(2_001)
    assert m.read(**ALL).count == count
    m.resolve(txn(1))
    m.expire(2_002)
    assert m.history(count + 2) == [(count + 2, b"%04d" % number, None) for number in range(count)]


def test_many_deletes_list_each_lock_once() -> None:
    m = KeyspaceMachine()
    m.change(txn={"success": [put_op(key) for key in (b"a", b"b", b"c")]})
    m.prepare(txn(1), part(get(PREFIX + b"z")))
    locks = locks_of(m.transactions.locks, request_of(txn={"success": [delete_op(**ALL)] * 10}))
    assert locks.writes == (PREFIX, PREFIX + b"z")


@pytest.mark.parametrize(
    "fields",
    [
        {"delete_range": ALL},
        {"txn": {"compare": [{"key": b"z"}], "success": [put_op(b"y")], "failure": [put_op(b"y")]}},
        {"txn": {"success": [put_op(b"y"), range_op(**ALL)]}},
    ],
    ids=["delete", "compare", "range"],
)
def test_corrupt_row_is_found_before_the_proposal(fields: Any) -> None:
    m = KeyspaceMachine()
    m.change(txn={"success": [put_op(key) for key in (b"a", b"b", b"c")]})
    m.change(delete_range=ALL)
    m.set(b"z")
    verify_rows(m.core.rows, request_of(**fields))
    assert m.revision == 4
    m.restart()
    m.store.corrupt(0, DATA + PREFIX + b"z")
    with pytest.raises(CorruptRow):
        verify_rows(m.core.rows, request_of(**fields))


def test_lease_id_can_be_granted_again_after_its_end() -> None:
    m = KeyspaceMachine()
    m.change(lease_grant={"ID": 7, "TTL": 60})
    with pytest.raises(KeyspaceError) as raised:
        m.change(lease_grant={"ID": 7, "TTL": 60})
    assert kind_of(raised) == "lease_exists"
    m.change(lease_revoke={"ID": 7})
    assert m.change(lease_grant={"ID": 7, "TTL": 1}).TTL == 2


def test_restricted_user_cannot_use_the_lease_of_another() -> None:
    m = KeyspaceMachine()
    m.change(lease_grant={"ID": 7, "TTL": 60}, owner=1)
    for fields in ({"put": {"key": b"a", "lease": 7}}, {"lease_revoke": {"ID": 7}}):
        with pytest.raises(PermissionDenied):
            m.change(**fields, owner=2, own_leases_only=True)
        m.change(**fields, owner=1, own_leases_only=True)


def test_drop_deletes_keys_leases_and_history_in_batches() -> None:
    m = KeyspaceMachine()
    m.change(lease_grant={"ID": 7, "TTL": 60})
    for number in range(10):
        m.set(b"%d" % number, lease=7 * (number % 2))
    m.change(drop={})
    entries = 0
    while NAME in m.keyspaces.by_name:
        m.collect_history(limit=3)
        m.expire(0)
        entries += 1
        assert entries < 100
    assert entries > 5
    assert m.rows.keys == 0
    assert not [key for key, _ in m.stored_rows() if key[:1] in b"jukqz"]
    assert m.change(create={}).header.revision == 1


def test_compaction_at_the_same_revision_is_refused() -> None:
    m = KeyspaceMachine()
    m.set(b"a")
    m.change(compact={"revision": 2})
    with pytest.raises(KeyspaceError, match="too old"):
        m.change(compact={"revision": 2})


def test_flush_reads_no_stored_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """A corrupt row would otherwise fail the flush of every shard, and stop the node."""

    def corrupt(shard: int, key: bytes) -> None:
        raise CorruptRow(f"row {key!r} of shard {shard} is corrupt")

    m = KeyspaceMachine()
    m.restart()
    m.set(b"a")
    with monkeypatch.context() as patch:
        patch.setattr(m.store, "get", corrupt)
        m.core.before_freeze()
    m.restart()
    assert m.revision == 2


def test_size_limit_spares_the_current_revision() -> None:
    m = KeyspaceMachine(retention={"size_bytes_max": 1})
    m.set(b"a")
    m.set(b"b")
    m.collect_history()
    assert m.history() == [(3, b"b", b"v")]


def test_overwrites_and_deletes_keep_the_totals_exact() -> None:
    m = KeyspaceMachine()
    for key in (b"a", b"b", b"a"):
        m.set(key)
    m.change(delete_range={"key": b"b"})
    assert (m.keyspace.info.keys, m.keyspace.info.size_bytes) == (1, len(PREFIX + b"av"))
