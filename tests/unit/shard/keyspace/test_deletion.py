"""Tests that a deletion in steps is one atomic change of a keyspace (invariant 36)."""

from __future__ import annotations

import random
from typing import Any

import pytest

from kvapi.v1 import keyspaces_pb2, replication_pb2
from kvcommon.keyspaces import REQUEST_SIZE_BYTES_CEILING
from kvnode import rules
from kvnode.codec.messages import KeyspaceResponse
from kvnode.errors import KeyspaceError
from kvnode.etcd.encoding import SlicedEncoder
from kvnode.shard.apply_result import Unfinished
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.keyspace import change_index
from kvnode.shard.keyspace.requests import KeyRanges
from kvnode.shard.row_layout import Position
from kvnode.shard.row_validation import SnapshotValidator
from kvnode.shard.transaction_table import Locked, Vote
from kvnode.shard.version import decode_version
from tests.support.keyspaces import ALL, NAME, PREFIX, KeyspaceMachine, delete_op, put_op, range_op
from tests.support.state_machine import Command, eventual, get, part, put, ranged, request, txn

KEYS = [b"k%02d" % number for number in range(40)]
REVISION = 2
"""The revision of the keyspace with `KEYS`."""


def filled() -> KeyspaceMachine:
    """Return a keyspace with `KEYS`, which are attached to lease 7."""
    machine = KeyspaceMachine()
    machine.change(lease_grant={"ID": 7, "TTL": 2})
    machine.change(txn={"success": [put_op(key, key, lease=7) for key in KEYS]})
    return machine


@pytest.fixture
def m(monkeypatch: pytest.MonkeyPatch) -> KeyspaceMachine:
    """Return a filled keyspace in which a step deletes about five keys."""
    monkeypatch.setattr(rules, "KEYSPACE_DELETE_WORK_MAX", 24)
    return filled()


def send(m: KeyspaceMachine, room_bytes: int = 0, **fields: Any) -> object:
    """Apply a request. All requests have the same id."""
    command = Command(keyspace=keyspaces_pb2.KeyspaceRequest(keyspace=NAME, **fields))
    command.space_allowance = room_bytes and m.rows.space.total + room_bytes
    return m.do(command, request=request(bytes(16), 1))


def response_to(m: KeyspaceMachine, **fields: Any) -> Any:
    """Execute a request with a restart after each entry, and complete its response as a node does."""
    result = send(m, **fields)
    if isinstance(result, TxnResult):
        return keyspaces_pb2.KeyspaceResponse.FromString(result.response)
    assert isinstance(result, Unfinished)
    while m.keyspace.deletion is not None:
        m.restart()
        m.step()
    m.restart()
    result = send(m, **fields)
    assert isinstance(result, TxnResult)
    response = KeyspaceResponse.decode(result.response)
    if response.done is not None:
        return keyspaces_pb2.KeyspaceResponse.FromString(result.response)
    list(m.begin_read(**fields).add_deleted_keys(response))
    encoder = SlicedEncoder()
    list(encoder.run(response))
    return keyspaces_pb2.KeyspaceResponse.FromString(encoder.take())


def random_operations(rng: random.Random) -> list[Any]:
    """Return overlapping deletes and reads, and puts of keys that no earlier delete covers."""
    operations: list[Any] = []
    if rng.random() < 0.3:  # Only nested transactions may delete a key that they have put.
        operations.append({"request_txn": {"success": [put_op(rng.choice(KEYS) + rng.choice((b"", b"+")))]}})
    for number in range(rng.randrange(1, 6)):
        first, last = sorted(rng.choices([*KEYS, b"x", b"y"], k=2))
        bounds = {"key": first, "range_end": rng.choice((b"", last, last))}
        delete = {"request_txn": {"success": [delete_op(**bounds, prev_kv=rng.random() < 0.5)]}}
        read = range_op(**ALL, limit=rng.choice((0, 3)), revision=rng.choice((0, 0, REVISION)))
        count = range_op(**bounds, count_only=True)
        operations.append(rng.choice((delete, delete, delete, read, count, put_op(b"z%d" % number))))
    return operations


@pytest.mark.parametrize("work_max", [1, 24, 100])
def test_steps_have_the_result_of_a_single_entry(work_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def outcome(fields: Any) -> Any:
        machine = filled()
        response = response_to(machine, **fields)
        changes = sorted(machine.history(), key=lambda change: change[:2])
        return response, machine.read(**ALL), changes, machine.keyspace.info.keys, machine.revision

    rng = random.Random(work_max)
    requests: list[Any] = [{"delete_range": {**ALL, "prev_kv": True}}, {"lease_revoke": {"ID": 7}}]
    requests += [{"txn": {"success": random_operations(rng)}} for _ in range(30)]
    expected = [outcome(fields) for fields in requests]
    monkeypatch.setattr(rules, "KEYSPACE_DELETE_WORK_MAX", work_max)
    for fields, single in zip(requests, expected, strict=True):
        assert outcome(fields) == single, fields


def test_request_that_is_refused_after_its_delete_begins_nothing(m: KeyspaceMachine) -> None:
    reads = [range_op(key=b"k20", range_end=b"l")] * 4_000
    with pytest.raises(KeyspaceError, match="too much work"):
        m.change(txn={"success": [delete_op(key=b"k", range_end=b"k20"), *reads]})
    assert (m.keyspace.deletion, m.set(b"z").header.revision, m.rows.keys) == (
        None,
        REVISION + 1,
        len(KEYS) + 1,
    )


def test_range_with_only_tombstones_takes_no_revision(m: KeyspaceMachine) -> None:
    for key in KEYS:
        m.delete(PREFIX + key)
    revision = m.revision
    assert m.change(delete_range=ALL) == Unfinished(NAME)
    m.finish_deletion()
    assert m.revision == revision


def test_keyspace_is_locked_until_the_last_step(m: KeyspaceMachine) -> None:
    send(m, delete_range=ALL)
    m.step()
    SnapshotValidator(Position(m.applied, 1)).check(m.stored_rows())
    m.restart()
    m.sequence(eventual(1, PREFIX + KEYS[0]))
    m.expire(10_000)
    refused = [
        send(m, delete_range=ALL),
        m.set(b"z"),
        m.change(drop={}),
        m.change(compact={"revision": REVISION}),
        m.put(PREFIX + b"z"),
        m.transact(part(get(PREFIX + KEYS[-1]))),
        m.prepare(txn(1), part(get(PREFIX + KEYS[-1]))),
        m.prepare(txn(2), part(ranged(PREFIX + b"k"))),
        m.prepare(txn(3), part(ranged(b""))),
        m.prepare(txn(4), part(put(PREFIX + b"z"))),
    ]
    assert [type(result) for result in refused] == [Locked] * len(refused)
    assert isinstance(m.prepare(txn(5), part(put(b"outside"), ranged(b"f"))), Vote)
    assert (m.revision, m.value(PREFIX + KEYS[0]), m.rows.keys) == (REVISION, None, len(KEYS) - 5)
    m.finish_deletion()
    deletes = [(REVISION + 1, key, None) for key in KEYS]
    assert m.history(REVISION + 1) == [*deletes, (REVISION + 2, KEYS[0], b"e")]
    assert isinstance(send(m, delete_range=ALL), TxnResult)
    assert m.rows.keys == 1


@pytest.mark.parametrize("fields", [{"delete_range": ALL}, {"lease_revoke": {"ID": 7}}])
def test_blocked_increments_do_not_share_a_native_revision_with_the_delete(
    m: KeyspaceMachine, fields: Any
) -> None:
    """Invariant 30. The last step deletes the key, and then applies the increments."""
    key = PREFIX + KEYS[-1]
    m.change(**fields)
    for sequence in (1, 2):
        increment = eventual(sequence, key, b"")
        increment.increment = 1
        m.sequence(increment)
    m.finish_deletion()
    events = [m.events.event(at) for at, changed in enumerate(m.events.keys) if changed == key]
    revisions = [decode_version(event.row).revision for event in events]
    assert (len(revisions), revisions) == (4, sorted(set(revisions)))


def test_expired_lease_waits_for_a_reader_of_its_last_key(m: KeyspaceMachine) -> None:
    m.prepare(txn(1), part(get(PREFIX + KEYS[-1])))
    m.expire(10_000)
    assert (m.keyspace.deletion, m.rows.keys) == (None, len(KEYS))
    m.resolve(txn(1))
    m.expire(10_001)
    m.finish_deletion()
    assert m.history(REVISION + 1) == [(REVISION + 1, key, None) for key in KEYS]
    m.change(lease_grant={"ID": 7, "TTL": 2})


def test_lease_also_loses_its_keys_outside_the_keyspace(m: KeyspaceMachine) -> None:
    (lease,) = m.expiry.leases.active
    for key in KEYS:
        m.do(Command(put=replication_pb2.PutCommand(key=key, value=b"v", lease=lease)))
    m.expire(10_000)
    m.finish_deletion()
    m.expire(10_001)
    assert (m.rows.keys, m.revision, m.expiry.is_idle, m.expiry.names.by_name) == (0, REVISION + 1, True, {})


def test_lease_of_a_dropped_keyspace_ends_in_batches(m: KeyspaceMachine) -> None:
    m.change(drop={})
    for _ in range(2):
        m.expire(10_000)
    assert (m.rows.keys, m.keyspace.deletion, m.expiry.is_idle) == (0, None, True)


@pytest.mark.parametrize("fields", [{"delete_range": ALL}, {"lease_revoke": {"ID": 7}}])
def test_deletion_finishes_without_space_and_gives_up_its_history(fields: Any) -> None:
    m = filled()
    assert send(m, 1, **fields) == Unfinished(NAME)
    m.step(2_000 + rules.DELETES_WITHOUT_SPACE * (4_600 if "lease_revoke" in fields else 600))
    assert m.keyspace.change(REVISION + 1, 0) is not None
    left = m.rows.keys
    m.step(1)
    assert m.rows.keys == max(0, left - rules.DELETES_WITHOUT_SPACE) > 0
    m.collect_history()
    assert m.keyspace.info.history_size_bytes == 0
    m.step(1)
    assert (m.rows.keys, m.revision, m.keyspace.info.compacted) == (0, REVISION + 1, REVISION + 2)
    assert isinstance(send(m, 1, **fields), TxnResult)
    m.set(b"z")
    assert m.history(REVISION + 2) == [(REVISION + 2, b"z", b"v")]


@pytest.mark.parametrize("is_urgent", [False, True])
def test_only_a_full_disk_deletes_the_history_of_an_unfinished_deletion(
    m: KeyspaceMachine, is_urgent: bool
) -> None:
    m.change(retain={"size_bytes_max": 1})
    m.change(delete_range=ALL)
    m.step()
    m.collect_history(is_urgent=is_urgent)
    m.finish_deletion()
    assert len(m.history(REVISION + 1)) == (0 if is_urgent else len(KEYS))
    assert (m.keyspace.info.compacted > m.revision) == is_urgent


def test_key_ranges_are_the_union_of_their_ranges() -> None:
    rng = random.Random(1)
    for _ in range(200):
        ranges = KeyRanges()
        held: set[int] = set()
        for _ in range(4):
            start, end = rng.choices(range(12), k=2)
            ranges.add(bytes([start]), bytes([end]))
            held.update(range(start, end))
        for key in range(12):
            assert ranges.holds(bytes([key])) == (key in held)
            assert ranges.skip(bytes([key]))[0] == min(set(range(key, 13)) - held)


def test_step_deletes_several_small_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    """The keyspace would otherwise be locked for a round of Raft for each delete of a transaction."""
    m = filled()
    monkeypatch.setattr(rules, "KEYSPACE_DELETE_WORK_MAX", 100)
    assert m.change(txn={"success": [delete_op(key=key) for key in KEYS]}) == Unfinished(NAME)
    first = m.applied
    m.finish_deletion()
    assert (m.rows.keys, m.applied - first <= 3) == (0, True)


@pytest.mark.parametrize(
    ("reads", "waits"),
    [
        (part(get(PREFIX + b"a"), get(PREFIX + b"k20+"), ranged(PREFIX + b"z")), False),
        (part(get(PREFIX + b"a"), ranged(PREFIX + b"k3")), True),
    ],
)
def test_expired_lease_waits_only_for_readers_of_its_keys(
    m: KeyspaceMachine, reads: Any, waits: bool
) -> None:
    """Overlapping transactions that read other keys would otherwise keep its keys forever."""
    m.prepare(txn(1), reads)
    m.expire(10_000)
    m.finish_deletion()
    assert m.rows.keys == (len(KEYS) if waits else 0)


@pytest.mark.parametrize("is_second", [False, True])
def test_delete_is_refused_if_the_history_has_no_room_for_its_first_deleted_keys(
    m: KeyspaceMachine, is_second: bool
) -> None:
    m.set(KEYS[0], bytes(100_000))
    deletes = [delete_op(key=b"k", range_end=b"k20")] * is_second + [delete_op(**ALL, prev_kv=True)]
    refusal = send(m, 50_000, txn={"success": deletes})
    assert isinstance(refusal, KeyspaceError)
    assert ("prev_kv" in refusal.message, m.keyspace.deletion, m.rows.keys) == (True, None, len(KEYS))


def test_delete_is_refused_if_no_session_could_store_the_other_results(
    m: KeyspaceMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    m.change(set_limits={"request_size_bytes_max": 2 << 20})
    monkeypatch.setattr(rules, "KEYSPACE_WRITE_RESPONSE_SIZE_BYTES_MAX", 100)
    with pytest.raises(KeyspaceError, match="too large to keep"):
        m.change(txn={"success": [range_op(**ALL), delete_op(**ALL)]})
    assert (m.keyspace.deletion, m.rows.keys) == (None, len(KEYS))


def test_delete_is_refused_if_no_snapshot_could_carry_its_ranges(m: KeyspaceMachine) -> None:
    """A range of one key holds that key twice."""
    deletes = [delete_op(key=bytes(4_000))] * (REQUEST_SIZE_BYTES_CEILING // 4_008)
    with pytest.raises(KeyspaceError, match="too large to keep"):
        m.change(txn={"success": [delete_op(**ALL), *deletes]})
    assert (m.keyspace.deletion, m.rows.keys) == (None, len(KEYS))


@pytest.mark.parametrize("seed", range(12))
def test_index_of_the_history_has_a_revision_that_was_partial(
    m: KeyspaceMachine, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The index is lost, backfilled and evicted between the steps."""
    rng = random.Random(seed)
    monkeypatch.setattr(change_index, "SEGMENT_CHANGES_MAX", rng.choice((1, 7, 4_096)))
    m.set(KEYS[-1], b"changed")
    past = {revision: list(m.read(**ALL, revision=revision).kvs) for revision in (REVISION, REVISION + 1)}
    puts = {"request_txn": {"success": [put_op(KEYS[20]), put_op(b"k20+")]}}
    delete = {"request_txn": {"success": [delete_op(key=KEYS[1], range_end=KEYS[-1])]}}
    m.change(txn={"success": [puts, delete]})
    while m.keyspace.deletion is not None:
        fault = rng.randrange(5)
        if fault == 0:
            m.restart()
        elif fault == 1 and m.keyspace.index.size_bytes:
            m.keyspace.index.evict_oldest()
        elif fault == 2:
            assert list(m.read(key=KEYS[-1], range_end=b"l", revision=REVISION).kvs) == past[REVISION][-1:]
        m.step()
    for revision, kvs in past.items():
        assert list(m.read(**ALL, revision=revision).kvs) == kvs
        assert m.read(**ALL, revision=revision, count_only=True).count == len(KEYS)
