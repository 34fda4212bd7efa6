"""Tests that every kind of entry stays within its work and its space (invariants 31 and 48)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvapi.v1 import keyspaces_pb2, kv_pb2, replication_pb2
from kvnode import rules
from kvnode.errors import InvalidRequest, KeyspaceError, OutcomeUnknown
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.evaluate import can_never_match
from kvnode.shard.growth import COMMANDS
from kvnode.shard.keyspace.kinds import KINDS
from tests.support.keyspaces import ALL, NAME, PREFIX, KeyspaceMachine, delete_op, put_op, range_op
from tests.support.messages import to_generated
from tests.support.state_machine import NOW, Command, Compare, delete, get, part, put, ranged, request, txn

WORK_MAX = 1_000
VALUE = bytes(50_000)
"""Reading this value is 49 units of work, and replacing it is 248."""
KEYS = [b"k%02d" % number for number in range(30)]
NATIVE_KEYS = [PREFIX + key for key in KEYS]


@pytest.fixture
def m(monkeypatch: pytest.MonkeyPatch) -> KeyspaceMachine:
    """Return a keyspace with large values that are attached to lease 1."""
    machine = KeyspaceMachine()
    machine.change(lease_grant={"ID": 1, "TTL": 2})
    for key in KEYS:
        machine.set(key, VALUE, lease=1)
    monkeypatch.setattr(rules, "ENTRY_WORK_MAX", WORK_MAX)
    monkeypatch.setattr(rules, "STEP_WORK_MAX", WORK_MAX // 2)
    monkeypatch.setattr(rules, "KEYSPACE_DELETE_WORK_MAX", WORK_MAX // 2)
    return machine


def work_of(m: KeyspaceMachine, step: Callable[[], object]) -> int:
    before: int = m.meter.total
    step()
    return int(m.meter.total - before)


def test_tables_describe_every_kind_of_command_and_request() -> None:
    for table, message in ((COMMANDS, replication_pb2.Command), (KINDS, keyspaces_pb2.KeyspaceRequest)):
        assert set(table) == {field.name for field in message.DESCRIPTOR.oneofs_by_name["operation"].fields}


@pytest.mark.parametrize(
    "expensive",
    [
        part(put(), *[ranged(PREFIX, keys_only=True)] * 10),
        part(put(), compare=[Compare(key=key, exists=True) for key in NATIVE_KEYS]),
        part(put(), compare=[Compare(key=NATIVE_KEYS[0], exists=True)] * 30),
        part(*map(put, NATIVE_KEYS)),
        part(*map(delete, NATIVE_KEYS)),
        part(put(), compare=[Compare(key=b"missing", exists=True)], otherwise=list(map(put, NATIVE_KEYS))),
    ],
    ids=["names", "comparisons", "same comparison", "small puts", "deletes", "other branch"],
)
def test_expensive_native_transaction_is_refused(m: KeyspaceMachine, expensive: Any) -> None:
    revision = m.revision
    for result in (m.transact(expensive), m.prepare(txn(1), expensive)):
        assert isinstance(result, InvalidRequest)
        assert "too much work" in result.message
        is_comparing = len(expensive.compare) > 1
        assert result.field == ("compare" if is_comparing else "otherwise" if expensive.otherwise else "then")
    assert work_of(m, lambda: m.transact(expensive)) < 2 * WORK_MAX
    assert (m.revision, m.value()) == (revision, None)


@pytest.mark.parametrize(
    "operations",
    [
        [*(put_op(b"n%d" % number) for number in range(40)), *[range_op(key=b"n", range_end=b"o")] * 40],
        [put_op(b"n"), range_op(**ALL, count_only=True)],
        [put_op(b"n"), range_op(**ALL, keys_only=True)],
        [put_op(b"n"), range_op(key=b"k00", range_end=b"k01", revision=2)],
        [put_op(key) for key in KEYS],
        [put_op(key, b"", ignore_value=True) for key in KEYS[:4]],
        [range_op(**ALL, keys_only=True), delete_op(**ALL)],
    ],
    ids=["own puts", "count", "names", "past", "small puts", "kept values", "before a delete"],
)
def test_expensive_etcd_transaction_is_refused(m: KeyspaceMachine, operations: list[Any]) -> None:
    revision = m.revision
    with pytest.raises(KeyspaceError, match="too much work"):
        m.change(txn={"success": operations})
    assert m.revision == revision


def test_read_only_transaction_cannot_multiply_a_large_range(
    m: KeyspaceMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "KEYSPACE_FURTHER_RANGES_SIZE_BYTES_MAX", 2 * len(VALUE))
    list(m.begin_read(txn={"success": [range_op(key=KEYS[0]), range_op(**ALL)]}).run())
    with pytest.raises(KeyspaceError, match="apart from the largest"):
        list(m.begin_read(txn={"success": [range_op(**ALL)] * 2}).run())


def test_replicas_refuse_the_same_entries_whatever_their_memtables_hold(m: KeyspaceMachine) -> None:
    flushed = m.reloaded()
    for count in range(1, 8):
        entry = part(*map(put, NATIVE_KEYS[4 * count : 5 * count]), get(NATIVE_KEYS[0]))
        assert type(m.transact(entry)) is type(flushed.transact(entry))
    assert m.state_hash == flushed.state_hash


@pytest.mark.parametrize("job", ["lease", "range", "ttl", "prefix", "drop"])
def test_large_deletion_continues_in_later_entries(m: KeyspaceMachine, job: str) -> None:
    def delete_prefix() -> None:
        m.do(Command(delete_prefix=replication_pb2.DeletePrefixCommand(prefix=PREFIX, limit=1_000)))

    if job == "ttl":
        for key in NATIVE_KEYS:
            m.do(Command(put=replication_pb2.PutCommand(key=key, value=VALUE, ttl_ms=100)))
    elif job == "drop":
        m.change(drop={})
    elif job != "prefix":
        begin = {"lease": {"lease_revoke": {"ID": 1}}, "range": {"delete_range": ALL}}[job]
        assert work_of(m, lambda: m.change(NOW, **begin)) < 2 * WORK_MAX
    step = {"prefix": delete_prefix, "drop": m.collect_history, "ttl": lambda: m.expire(10_000)}.get(
        job, m.step
    )
    for _ in range(20):
        assert work_of(m, step) < 2 * WORK_MAX
    assert m.rows.keys == 0


def test_locked_keys_do_not_keep_other_keys_from_expiring(monkeypatch: pytest.MonkeyPatch) -> None:
    """One prepared transaction locks a whole keyspace."""
    m = KeyspaceMachine()
    for key, ttl_ms in (*((key, 100) for key in NATIVE_KEYS), (b"other tenant", 200)):
        m.do(Command(put=replication_pb2.PutCommand(key=key, value=b"v", ttl_ms=ttl_ms)))
    m.prepare(txn(1), part(put(PREFIX + b"unrelated")))
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 12)
    resume_at = b""
    for _ in range(3):
        expire = replication_pb2.ExpireCommand(resume_at=resume_at)
        resume_at = m.do(Command(expire=expire, age_ms=1_000)).resume_at  # type: ignore[attr-defined]
    assert (m.value(b"other tenant"), m.rows.keys, resume_at) == (None, len(KEYS), b"")


def test_large_lease_with_a_locked_key_does_not_block_other_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    m = KeyspaceMachine()
    for lease, keys in ((1, KEYS), (2, [b"lock"])):
        m.change(lease_grant={"ID": lease, "TTL": 2})
        m.change(txn={"success": [put_op(key, lease=lease) for key in keys]})
    m.prepare(txn(1), part(get(NATIVE_KEYS[-1])))
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 12)
    m.expire(10_000)
    assert (m.value(PREFIX + b"lock"), m.rows.keys) == (None, len(KEYS))


def test_small_leases_end_in_one_revision_on_a_full_store() -> None:
    m = KeyspaceMachine()
    for lease in range(1, 7):
        m.change(lease_grant={"ID": lease, "TTL": 2})
        m.change(txn={"success": [put_op(key, lease=lease) for key in KEYS[5 * lease - 5 : 5 * lease]]})
    m.do(Command(expire=replication_pb2.ExpireCommand(), age_ms=10_000, space_allowance=1))
    assert m.rows.keys == 10


def test_shortcut_for_stale_comparisons_gives_up_after_one_step(m: KeyspaceMachine) -> None:
    current = Compare(key=NATIVE_KEYS[0], revision=m.rows.version(NATIVE_KEYS[0]).revision)
    stale = to_generated(part(put(), compare=[*[current] * 100, Compare(key=NATIVE_KEYS[1], revision=1)]))
    assert work_of(m, lambda: can_never_match(m.core.rows, stale)) < WORK_MAX


def test_garbage_collection_continues_in_later_entries(m: KeyspaceMachine) -> None:
    """Collecting a tombstone reads the key's current value, which may be large."""
    for key in NATIVE_KEYS:
        m.delete(key)
        m.put(key, VALUE)
    horizon = m.applied
    for _ in range(5):
        assert work_of(m, lambda: m.collect(horizon)) < WORK_MAX
    assert (m.rows.tombstones, m.rows.gc_threshold, m.rows.keys) == (0, horizon, len(KEYS))


def in_keyspace(m: KeyspaceMachine, room_bytes: int, **fields: Any) -> Command:
    operation = keyspaces_pb2.KeyspaceRequest(keyspace=NAME, **fields)
    return Command(keyspace=operation, space_allowance=m.rows.space.total + room_bytes)


def test_history_is_compacted_if_a_deleted_value_does_not_fit(m: KeyspaceMachine) -> None:
    fits = in_keyspace(m, 2 * len(VALUE), delete_range={"key": KEYS[0]})
    same_room = in_keyspace(m, 2 * len(VALUE), delete_range={"key": KEYS[1]})
    m.do(fits)
    assert m.read(key=KEYS[0], revision=m.revision - 1).count == 1
    m.restart()
    size_bytes = m.keyspace.info.history_size_bytes
    m.do(same_room)
    assert (m.read(**ALL).count, m.keyspace.info.history_size_bytes) == (len(KEYS) - 2, size_bytes)
    with pytest.raises(KeyspaceError, match="compacted"):
        m.read(key=KEYS[1], revision=m.revision - 1)
    m.set(b"next")
    assert m.history(m.revision) == [(m.revision, b"next", b"v")]
    assert m.read(key=b"next", revision=m.revision).count == 1


def test_delete_with_prev_kv_is_refused_if_its_tombstones_do_not_fit() -> None:
    m = KeyspaceMachine()
    m.change(txn={"success": [put_op(key) for key in KEYS]})
    refused = m.do(in_keyspace(m, 1, delete_range={**ALL, "prev_kv": True}))
    assert isinstance(refused, KeyspaceError)
    assert "too full" in refused.message
    m.do(in_keyspace(m, 1, delete_range={"key": KEYS[0], "range_end": KEYS[rules.DELETES_WITHOUT_SPACE]}))
    assert m.read(**ALL).count == len(KEYS) - rules.DELETES_WITHOUT_SPACE


def pop(m: KeyspaceMachine, number: int, space_allowance: int = 0) -> object:
    transact = replication_pb2.TransactCommand(
        part=part(get(NATIVE_KEYS[number]), delete(NATIVE_KEYS[number]))
    )
    command = Command(transact=transact, space_allowance=space_allowance)
    return m.do(command, request=request(bytes(16), 1 + number))


def test_response_that_does_not_fit_is_sent_once_and_not_stored(m: KeyspaceMachine) -> None:
    first = pop(m, 0, m.rows.space.total + 1)
    assert isinstance(first, TxnResult)
    assert kv_pb2.TxnResponse.FromString(first.response).results[0].get.value == VALUE
    assert m.clients.response_bytes == 0
    m.put(NATIVE_KEYS[0], b"again")
    assert isinstance(pop(m, 0), OutcomeUnknown)
    assert m.value(NATIVE_KEYS[0]) == b"again"


def test_stored_responses_count_until_they_are_flushed_and_can_be_discarded(m: KeyspaceMachine) -> None:
    m.restart()
    pop(m, 0)
    assert m.table.size_bytes > m.clients.response_bytes > len(VALUE)
    m.restart()
    assert m.table.size_bytes + m.clients.unflushed_bytes == 0 < m.clients.response_bytes
    m.do(Command(collect=replication_pb2.CollectCommand(responses=True)))
    m.restart()
    assert m.clients.response_bytes == 0
    assert isinstance(pop(m, 0), OutcomeUnknown)
