"""Tests etcd's ranges and transactions on a keyspace. The differential test compares them with etcd."""

from __future__ import annotations

import random
from typing import Any

import pytest
from google.protobuf.message import DecodeError

from kvapi.v1 import etcd_pb2
from kvnode import rules
from kvnode.codec import protobuf
from kvnode.codec.messages import EtcdTxnRequest
from kvnode.errors import KeyspaceError, OutcomeUnknown
from kvnode.shard.client_sessions import TxnResult
from tests.support.keyspaces import ALL, NAME, KeyspaceMachine, delete_op, put_op, range_op, response_of
from tests.support.state_machine import NOW, Command, RequestId

State = dict[bytes, bytes]


def contents(response: Any) -> list[tuple[bytes, bytes]]:
    return [(kv.key, kv.value) for kv in response.kvs]


def write_randomly(m: KeyspaceMachine, state: State, rng: random.Random, keys: int) -> None:
    """Put or delete a few keys in one revision, and sometimes flush or collect tombstones."""
    chosen = [b"%05d" % number for number in rng.sample(range(keys), 3)]
    value = b"%d" % rng.randrange(10**9)
    m.change(txn={"success": [put_op(chosen[0], value), put_op(chosen[1], value), delete_op(key=chosen[2])]})
    state.update(dict.fromkeys(chosen[:2], value))
    state.pop(chosen[2], None)
    if rng.random() < 0.2:
        m.collect(m.applied)


@pytest.mark.parametrize("seed", range(5))
def test_every_past_revision_reads_as_it_was(seed: int) -> None:
    rng = random.Random(seed)
    m = KeyspaceMachine()
    state: State = {}
    states = {1: {}}
    for _ in range(40):
        write_randomly(m, state, rng, 12)
        states[m.revision] = dict(state)
        if rng.random() < 0.1:
            m.restart()
    for revision, expected in states.items():
        items = sorted(expected.items())
        limit = rng.randrange(1, 8)
        page = m.read(**ALL, revision=revision, limit=limit)
        assert (contents(page), page.count, page.more) == (items[:limit], len(items), len(items) > limit)
        key = b"%05d" % rng.randrange(12)
        assert contents(m.read(key=key, revision=revision)) == [item for item in items if item[0] == key]


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, {"limit": 1_500}, {"count_only": True}], ids=["all", "page", "count"])
def test_writes_between_slices_do_not_show(fields: dict[str, Any]) -> None:
    rng = random.Random(1)
    m = KeyspaceMachine()
    keys = 8 * rules.KEYSPACE_SLICE_COST
    state = {b"%05d" % number: b"v" for number in range(keys) if number % 50}
    names = list(state)
    for first in range(0, len(names), 100):
        m.change(txn={"success": [put_op(key) for key in names[first : first + 100]]})
    m.restart()
    expected = sorted(state.items())
    evaluation = m.begin_read(range={**ALL, **fields})
    slices = 0
    for _ in evaluation.run():
        slices += 1
        for _ in range(100):
            write_randomly(m, state, rng, keys)
    response = response_of(evaluation)
    assert slices > 0
    assert response.count == len(expected)
    assert contents(response) == ([] if "count_only" in fields else expected[: fields.get("limit")])


def test_next_page_is_not_counted_again() -> None:
    m = KeyspaceMachine()
    m.change(txn={"success": [put_op(b"%02d" % number) for number in range(30)]})
    first = m.read(**ALL, limit=10)
    m.change(delete_range={"key": b"25"})
    start = first.kvs[-1].key + b"\0"
    assert m.keyspace.counts[2, start, m.keyspace.end] == 20
    assert m.read(key=start, range_end=b"\0", limit=10, revision=2).count == 20
    assert m.read(key=start, range_end=b"\0", limit=10).count == 19


def test_sort_with_a_limit_considers_all_keys() -> None:
    m = KeyspaceMachine()
    for key, value in ((b"a", b"3"), (b"b", b"2"), (b"c", b"4"), (b"d", b"1")):
        m.set(key, value)
    page = m.read(**ALL, sort_target="VALUE", limit=1, keys_only=True)
    assert (contents(page), page.count, page.more) == ([(b"d", b"")], 4, True)


@pytest.fixture
def abc() -> KeyspaceMachine:
    """The keys a, b and c, with the create revisions 2, 3 and 4, and the mod revisions 5, 3 and 4."""
    m = KeyspaceMachine()
    for key in (b"a", b"b", b"c", b"a"):
        m.set(key)
    return m


@pytest.mark.parametrize(
    ("fields", "keys", "more"),
    [
        ({"limit": 2}, b"ab", True),
        ({"limit": 3}, b"abc", False),
        ({"count_only": True}, b"", False),
        ({"sort_target": "MOD", "limit": 2}, b"bc", True),
        ({"sort_target": "MOD", "limit": 3}, b"bca", False),
        ({"sort_target": "VERSION", "sort_order": "DESCEND"}, b"abc", False),
        ({"min_mod_revision": 4}, b"ac", False),
        ({"max_mod_revision": 4}, b"bc", False),
        ({"min_create_revision": 3, "limit": 1}, b"b", True),
        ({"max_create_revision": 3, "limit": 2}, b"ab", False),
    ],
)
def test_options_of_a_range_select_its_keys_but_leave_its_count(
    abc: KeyspaceMachine, fields: dict[str, Any], keys: bytes, more: bool
) -> None:
    page = abc.read(**ALL, **fields)
    assert (b"".join(kv.key for kv in page.kvs), page.more, page.count) == (keys, more, 3)


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        ({**ALL, "target": "MOD", "result": "GREATER", "mod_revision": 2}, True),
        ({**ALL, "target": "MOD", "result": "GREATER", "mod_revision": 3}, False),
        ({**ALL, "target": "CREATE", "result": "LESS", "create_revision": 4}, False),
        ({**ALL, "target": "VALUE", "value": b"v"}, True),
        ({"key": b"a", "target": "VALUE", "result": "GREATER", "value": b"v"}, False),
        ({"key": b"missing", "target": "VERSION", "version": 0}, True),
        ({"key": b"missing", "target": "VALUE", "result": "NOT_EQUAL", "value": b"v"}, False),
    ],
)
def test_comparison_must_hold_for_every_key_of_its_range(
    abc: KeyspaceMachine, compare: dict[str, Any], holds: bool
) -> None:
    assert abc.change(txn={"compare": [compare], "success": [put_op(b"z")]}).succeeded is holds


def test_read_after_an_overwrite_in_a_transaction_shows_the_stored_version(abc: KeyspaceMachine) -> None:
    response = abc.change(txn={"success": [put_op(b"a"), range_op(key=b"a")]})
    assert response.responses[1].response_range.kvs == abc.read(key=b"a").kvs


def test_page_that_only_tombstones_follow_is_the_last(abc: KeyspaceMachine) -> None:
    abc.change(delete_range={"key": b"c"})
    assert not abc.read(**ALL, limit=2).more


def test_running_read_survives_a_compaction_until_it_loses_a_later_change(abc: KeyspaceMachine) -> None:
    survivor, overtaken = (abc.begin_read(range=ALL).run() for _ in range(2))
    abc.set(b"b", b"new")
    abc.change(compact={"revision": abc.revision})
    list(survivor)
    abc.set(b"c", b"new")
    abc.change(compact={"revision": abc.revision})
    with pytest.raises(KeyspaceError, match="too old"):
        list(overtaken)


def test_operations_see_earlier_writes_but_comparisons_do_not() -> None:
    m = KeyspaceMachine()
    nested = {"compare": [{"key": b"a", "version": 0}], "success": [range_op(key=b"a")]}
    response = m.change(txn={"success": [range_op(**ALL), put_op(b"a"), {"request_txn": nested}]})
    before, _, inner = response.responses
    assert (before.response_range.header.revision, before.response_range.count) == (1, 0)
    after = inner.response_txn.responses[0].response_range
    assert (after.header.revision, list(after.kvs)) == (2, list(m.read(key=b"a").kvs))


@pytest.mark.parametrize(
    ("last", "kind"),
    [
        (put_op(b"z", lease=9), "lease_not_found"),
        (put_op(b"z", b"", ignore_value=True), "key_not_found"),
        (range_op(key=b"a", revision=99), "future_revision"),
        (range_op(key=b"k", range_end=b"l"), "too_much_work"),
    ],
)
def test_refused_transaction_writes_nothing(last: Any, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    m = KeyspaceMachine()
    m.change(txn={"success": [put_op(b"k%d" % number) for number in range(6)]})
    monkeypatch.setattr(rules, "ENTRY_WORK_MAX", 20)
    with pytest.raises(KeyspaceError) as raised:
        m.change(txn={"success": [put_op(b"a"), last]})
    assert raised.value.metadata["kind"] == kind
    assert (m.revision, m.read(**ALL).count) == (2, 6)


def test_deleted_keys_count_as_work(monkeypatch: pytest.MonkeyPatch) -> None:
    """Go's mutex reads its whole prefix in the transaction that enters the queue."""
    m = KeyspaceMachine()
    m.change(txn={"success": [put_op(b"lock/%d" % number) for number in range(60)]})
    m.change(delete_range=ALL)
    enter = {"success": [put_op(b"lock/x"), range_op(key=b"lock/", range_end=b"lock0")]}
    monkeypatch.setattr(rules, "ENTRY_WORK_MAX", 50)
    with pytest.raises(KeyspaceError, match="too much work"):
        m.change(txn=enter)
    m.collect(m.applied)
    assert m.change(txn=enter).responses[1].response_range.count == 1


def test_hash_of_an_empty_keyspace_is_not_zero() -> None:
    """JSON omits a field that is 0, and the client etcd3-py 0.1.6 expects one."""
    evaluation = KeyspaceMachine().begin_read(hash={})
    for _ in evaluation.run():
        pass
    assert response_of(evaluation).hash


def test_decoder_limits_the_nesting_of_transactions() -> None:
    txn = etcd_pb2.EtcdTxnRequest()
    innermost = txn
    for _ in range(protobuf.NESTING_MAX - 1):
        innermost = innermost.success.add().request_txn
    innermost.SetInParent()
    EtcdTxnRequest.decode(txn.SerializeToString())
    innermost.success.add().request_txn.SetInParent()
    with pytest.raises(DecodeError, match="nested"):
        EtcdTxnRequest.decode(txn.SerializeToString())


def test_response_that_is_too_large_to_keep_evicts_no_other_result(monkeypatch: pytest.MonkeyPatch) -> None:
    """All writes that one node receives share a session, and the others may still need their results."""
    monkeypatch.setattr(rules, "CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX", 2_000)
    m = KeyspaceMachine()

    def attempt(sequence: int) -> object:
        put = {"key": b"k", "value": bytes(3_000), "prev_kv": True}
        request = RequestId(session=b"node", sequence=sequence, started=NOW)
        return m.do(Command(keyspace={"keyspace": NAME, "put": put}), request=request)

    first = attempt(1)
    assert isinstance(attempt(2), TxnResult)
    assert attempt(1) == first
    assert isinstance(attempt(2), OutcomeUnknown)
    assert m.revision == 3
