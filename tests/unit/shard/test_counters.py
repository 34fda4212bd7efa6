"""Tests of counters: parsing, bounds, and increments in transactions and as eventual writes."""

from __future__ import annotations

import pytest

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.errors import NotANumber
from kvnode.protocol.counter_value import NUMBER_MAX, NUMBER_MIN, parse
from kvnode.protocol.eventual.conflict import NOT_A_NUMBER
from kvnode.shard.client_sessions import TxnResult
from tests.support.state_machine import Compare, Machine, Operation, delete, eventual, part, put, txn

GREATER = kv_pb2.COMPARE_OPERATOR_GREATER
LESS = kv_pb2.COMPARE_OPERATOR_LESS


def add(key: bytes = b"k", by: int | None = None, **bounds: int) -> Operation:
    """Return an increment operation for a transaction."""
    return Operation(increment=kv_pb2.IncrementRequest(key=key, by=by, **bounds))  # type: ignore[arg-type]


def eventual_increment(
    sequence: int, by: int, base: int = 99, key: bytes = b"k"
) -> replication_pb2.EventualWrite:
    """Return an eventual increment."""
    write = eventual(sequence, key, b"", base=base)
    write.increment = by
    return write


def response(outcome: object) -> kv_pb2.TxnResponse:
    """Decode the response of a single-shard transaction."""
    assert isinstance(outcome, TxnResult), outcome
    return kv_pb2.TxnResponse.FromString(outcome.response)


@pytest.mark.parametrize(
    ("value", "number"),
    [
        (b"0", 0),
        (b"-7", -7),
        (b"007", 7),
        (b"%d" % NUMBER_MAX, NUMBER_MAX),
        (b"%d" % NUMBER_MIN, NUMBER_MIN),
        *(
            (text, None)
            for text in (b"", b"-", b"+1", b" 1", b"1_0", b"1.0", b"x", b"\xb2", b"9" * 19, b"1" * 5000)
        ),
    ],
)
def test_parse_accepts_only_64_bit_decimal_integers(value: bytes, number: int | None) -> None:
    """Other forms that Python's `int` accepts, such as "+1" and "1_0", are rejected."""
    assert parse(value) == number


def test_increments_add_up_and_count_as_writes() -> None:
    """A missing or deleted key counts as 0."""
    machine = Machine()
    sums = [response(machine.transact(part(add(by=by)))).results[0].increment.value for by in (None, 5, -7)]
    assert (sums, machine.value(), machine.rows.version(b"k").version) == ([1, 6, -1], b"-1", 3)
    machine.delete()
    assert response(machine.transact(part(add(by=3)))).results[0].increment.value == 3


def test_violated_bound_in_then_branch_acts_as_failed_compare() -> None:
    """No operation of the then branch takes effect, so an order for a sold-out item changes nothing."""
    machine = Machine()
    machine.put(b"stock", b"1")
    order = part(add(b"stock", -1, min=0), put(b"order", b"mine"), otherwise=[add(b"stock", -1, min=0)])
    assert response(machine.transact(order)).succeeded
    sold_out = response(
        machine.transact(
            part(add(b"stock", -1, min=0), delete(b"order"), otherwise=[add(b"stock", -1, min=0)])
        )
    )
    assert (sold_out.succeeded, machine.value(b"stock"), machine.value(b"order")) == (False, b"0", b"mine")
    (result,) = sold_out.results
    assert (result.increment.value, result.increment.out_of_bounds) == (0, True)
    assert result.increment.revision == machine.rows.version(b"stock").revision


def test_increment_does_not_overflow() -> None:
    machine = Machine()
    machine.put(b"k", b"%d" % NUMBER_MAX)
    assert not response(machine.transact(part(add()))).succeeded
    assert machine.value() == b"%d" % NUMBER_MAX


def test_non_numeric_value_is_rejected_with_key_in_error() -> None:
    """This applies to increments, compares and prepares. The rejected prepare takes no locks."""
    machine = Machine()
    machine.put(b"name", b"Ada")
    compare = Compare(key=b"name", number=5)
    for outcome in (
        machine.transact(part(add(b"name"))),
        machine.transact(part(compare=[compare])),
        machine.prepare(txn(1), part(add(b"name"))),
    ):
        assert isinstance(outcome, NotANumber)
        assert "key b'name' holds 'Ada'" in outcome.message
    assert not machine.transactions.locks


def test_number_compare_is_numeric() -> None:
    """Bytewise, "10" would be less than "5". A missing key counts as 0, as it does for an increment."""
    machine = Machine()
    machine.put(b"stock", b"10")
    for key, operator, number, holds in (
        (b"stock", GREATER, 5, True),
        (b"stock", LESS, 5, False),
        (b"stock", GREATER, 10, False),
        (b"stock", 0, 10, True),
        (b"absent", LESS, 1, True),
        (b"absent", 0, 0, True),
    ):
        compare = Compare(key=key, operator=operator, number=number)  # type: ignore[arg-type]
        assert response(machine.transact(part(compare=[compare]))).succeeded is holds


def test_cross_shard_increment_takes_effect_at_commit() -> None:
    """The commit writes the sum from the vote. A blocked eventual increment is added afterwards."""
    machine = Machine()
    machine.put(b"k", b"1")
    vote = machine.prepare(txn(1), part(add(by=2)))
    assert vote.then[0].increment.value == 3  # type: ignore[attr-defined]
    machine.sequence(eventual_increment(1, 10))
    assert machine.value() == b"1"
    machine.decide(txn(1))
    assert machine.value() == b"13"


def test_eventual_increments_are_never_superseded() -> None:
    """An eventual increment adds to the current value, even if its origin had not seen that value."""
    machine = Machine()
    machine.put(b"k", b"100")
    machine.sequence(eventual_increment(1, 1, base=0))
    machine.sequence(eventual(2, b"k", b"5", hlc=1 << 50), eventual_increment(3, 2, base=0))
    assert machine.value() == b"7"
    machine.delete()
    machine.sequence(eventual_increment(4, 4, base=0))
    assert (machine.value(), machine.eventual.superseded.latest()) == (b"4", [])


def test_late_older_eventual_put_does_not_undo_increment() -> None:
    """For later conflict resolution, an increment counts as an ordinary write."""
    machine = Machine()
    machine.put(b"k", b"1")
    machine.sequence(eventual_increment(1, 1))
    machine.sequence(eventual(1, b"k", b"old", hlc=1, base=1, node="z"))
    assert machine.value() == b"2"


@pytest.mark.parametrize(("there", "by"), [(b"text", 1), (b"%d" % NUMBER_MAX, 1)])
def test_failed_eventual_increment_is_recorded_as_superseded(there: bytes, by: int) -> None:
    """The write was acknowledged, so the client must be able to look up its outcome."""
    machine = Machine()
    machine.put(b"k", there)
    machine.sequence(eventual_increment(1, by))
    (lost,) = machine.eventual.superseded.latest()
    assert (machine.value(), lost.outcome.reason) == (there, NOT_A_NUMBER)
