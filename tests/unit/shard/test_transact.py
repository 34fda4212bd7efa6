"""Tests of single-shard transactions, which are applied as one log entry."""

from __future__ import annotations

import pytest

from kvapi.v1 import kv_pb2
from kvnode import rules
from kvnode.errors import InvalidRequest
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.transaction_table import Locked
from tests.support.state_machine import NOW, Compare, Machine, delete, eventual, get, part, put, ranged, txn


def response(result: object) -> kv_pb2.TxnResponse:
    """Decode the response that the client receives."""
    assert isinstance(result, TxnResult)
    return kv_pb2.TxnResponse.FromString(result.response)


def test_transaction_takes_then_branch_when_compares_hold() -> None:
    """All its writes get the entry's index as their revision."""
    machine = Machine()
    machine.put(b"a")
    txn_part = part(
        put(b"a", b"1"), put(b"b", b"2"), compare=[Compare(key=b"a", exists=True)], otherwise=[put(b"c")]
    )
    reply = response(machine.transact(txn_part))
    assert (reply.succeeded, [result.put.revision for result in reply.results]) == (True, [2, 2])
    versions = [machine.rows.version(key) for key in (b"a", b"b", b"c")]
    assert [
        txn_part and (txn_part.value, txn_part.revision, txn_part.strong_index, txn_part.create_revision)
        for txn_part in versions
    ] == [
        (b"1", 2, 2, 1),
        (b"2", 2, 2, 2),
        None,
    ]


def test_transaction_takes_else_branch_when_compare_fails() -> None:
    """A failed compare is a normal outcome, not an error."""
    machine = Machine()
    txn_part = part(put(b"a"), compare=[Compare(key=b"a", exists=True)], otherwise=[put(b"b"), get(b"a")])
    reply = response(machine.transact(txn_part))
    assert (reply.succeeded, len(reply.results), reply.results[1].get.found) == (False, 2, False)
    assert (machine.value(b"a"), machine.value(b"b"), machine.rows.keys) == (None, b"t", 1)


def test_transaction_reads_the_state_before_its_writes() -> None:
    """Gets, ranges and a delete's `found` flag ignore the transaction's own writes, in any order."""
    machine = Machine()
    machine.put(b"a", b"old")
    reply = response(
        machine.transact(part(put(b"a", b"new"), get(b"a"), put(b"b"), ranged(b""), delete(b"c"), put(b"d")))
    )
    assert reply.results[1].get.value == b"old"
    assert [(item.key, item.value) for item in reply.results[3].range.items] == [(b"a", b"old")]
    assert (reply.results[4].delete.found, machine.value(b"a"), machine.rows.keys) == (False, b"new", 3)


def test_delete_in_transaction_leaves_tombstone() -> None:
    """An eventual write that has not seen the delete must not undo it."""
    machine = Machine()
    machine.put()
    machine.transact(part(delete(), delete(b"absent")))
    machine.sequence(eventual(1, base=1))
    assert (
        machine.value(),
        machine.rows.tombstones,
        machine.rows.keys,
        len(machine.eventual.superseded),
    ) == (None, 2, 0, 1)


def test_transaction_write_timestamp_exceeds_replaced_version() -> None:
    """This holds even if the leader's clock lags (docs/protocols/eventual.md)."""
    machine = Machine()
    machine.put(hlc=NOW + 9)
    machine.transact(part(put(), put(b"new")), hlc=NOW)
    assert [machine.rows.version(key).hlc for key in (b"k", b"new")] == [NOW + 10, NOW]  # type: ignore[union-attr]


def test_transaction_that_reads_too_much_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The whole transaction is rejected, but its entry still counts as applied."""
    machine = Machine()
    machine.put(b"large", bytes(100))
    monkeypatch.setattr(rules, "TRANSACTION_RESULTS_SIZE_BYTES_MAX", 50)
    assert isinstance(machine.transact(part(put(), get(b"large"))), InvalidRequest)
    assert (machine.value(), machine.applied) == (None, 2)


def test_result_size_limit_ignores_branch_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    machine.put(b"large", bytes(100))
    monkeypatch.setattr(rules, "TRANSACTION_RESULTS_SIZE_BYTES_MAX", 50)
    reply = response(machine.transact(part(put(), otherwise=[get(b"large")])))
    assert (reply.succeeded, machine.value()) == (True, b"t")


def test_read_only_transaction_reads_at_its_log_index() -> None:
    machine = Machine()
    machine.put()
    assert response(machine.transact(part(get()))).results[0].get.value == b"v"
    assert machine.rows.version(b"k").revision == 1  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("held", "requested", "conflicts"),
    [
        (part(put()), part(get()), True),
        (part(put()), part(put()), True),
        (part(put()), part(ranged(b"")), True),
        (part(put()), part(compare=[Compare(key=b"k", exists=True)]), True),
        (part(put()), part(put(b"other"), otherwise=[get()]), True),
        (part(otherwise=[put()]), part(get()), True),
        (part(get()), part(put()), True),
        (part(get()), part(get()), False),
        (part(ranged(b"k")), part(delete(b"k2")), True),
        (part(ranged(b"k")), part(get(b"k2"), put(b"j")), False),
    ],
)
def test_transaction_is_blocked_by_conflicting_locks(
    held: object, requested: object, conflicts: bool
) -> None:
    """Both branches of both transactions count. The result names the lock holder."""
    machine = Machine()
    machine.prepare(txn(5), held)  # type: ignore[arg-type]
    result = machine.transact(requested)  # type: ignore[arg-type]
    assert (result == Locked((txn(5),))) is conflicts
    assert isinstance(result, TxnResult) is not conflicts
    machine.decide(txn(5))
    assert isinstance(machine.transact(requested), TxnResult)  # type: ignore[arg-type]
