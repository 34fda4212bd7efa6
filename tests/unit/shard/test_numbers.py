"""Numbers that keys hold: what is one, what is added, what bounds do, in transactions and eventually."""

from __future__ import annotations

import pytest

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.errors import NotANumber
from kvnode.protocol.eventual.conflict import NOT_A_NUMBER
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.counters import NUMBER_MAX, NUMBER_MIN, parse
from tests.support.state_machine import Compare, Machine, Operation, delete, eventual, part, put, txn

GREATER = kv_pb2.COMPARE_OPERATOR_GREATER
LESS = kv_pb2.COMPARE_OPERATOR_LESS


def add(key: bytes = b"k", by: int | None = None, **bounds: int) -> Operation:
    """An operation of a transaction."""
    return Operation(increment=kv_pb2.IncrementRequest(key=key, by=by, **bounds))  # type: ignore[arg-type]


def adding(sequence: int, by: int, base: int = 99, key: bytes = b"k") -> replication_pb2.EventualWrite:
    """An eventual increment."""
    write = eventual(sequence, key, b"", base=base)
    write.increment = by
    return write


def answer(outcome: object) -> kv_pb2.TxnResponse:
    """Of a transaction inside the shard."""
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
def test_number_is_what_a_person_reads_as_one(value: bytes, number: int | None) -> None:
    """Decimal digits that fit into 64 bits, and nothing else that Python would take."""
    assert parse(value) == number


def test_increments_add_up_and_count_as_writes() -> None:
    """From 0, where there was nothing, or nothing any more."""
    machine = Machine()
    sums = [answer(machine.transact(part(add(by=by)))).results[0].increment.value for by in (None, 5, -7)]
    assert (sums, machine.value(), machine.version(b"k").version) == ([1, 6, -1], b"-1", 3)
    machine.delete()
    assert answer(machine.transact(part(add(by=3)))).results[0].increment.value == 3


def test_bound_in_then_is_a_comparison() -> None:
    """All of the transaction or nothing: nobody pays for what is sold out."""
    machine = Machine()
    machine.put(b"stock", b"1")
    order = part(add(b"stock", -1, min=0), put(b"order", b"mine"), otherwise=[add(b"stock", -1, min=0)])
    assert answer(machine.transact(order)).succeeded
    sold_out = answer(
        machine.transact(
            part(add(b"stock", -1, min=0), delete(b"order"), otherwise=[add(b"stock", -1, min=0)])
        )
    )
    assert (sold_out.succeeded, machine.value(b"stock"), machine.value(b"order")) == (False, b"0", b"mine")
    (held,) = sold_out.results
    assert (held.increment.value, held.increment.out_of_bounds) == (0, True)
    assert held.increment.revision == machine.version(b"stock").revision


def test_largest_number_is_a_bound() -> None:
    """Nothing wraps around."""
    machine = Machine()
    machine.put(b"k", b"%d" % NUMBER_MAX)
    assert not answer(machine.transact(part(add()))).succeeded
    assert machine.value() == b"%d" % NUMBER_MAX


def test_something_else_than_a_number_is_refused_by_name() -> None:
    """In an operation, in a comparison, and in a vote, which takes no locks then."""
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


def test_numbers_are_compared_by_what_they_stand_for() -> None:
    """By bytes "10" is less than "5". An absent key's number is 0, as for an increment."""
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
        assert answer(machine.transact(part(compare=[compare]))).succeeded is holds


def test_increment_over_shards_takes_effect_at_the_end() -> None:
    """What the vote has promised; the key is locked meanwhile, for eventual increments too, which then come on top."""
    machine = Machine()
    machine.put(b"k", b"1")
    vote = machine.prepare(txn(1), part(add(by=2)))
    assert vote.then[0].increment.value == 3  # type: ignore[attr-defined]
    machine.sequence(adding(1, 10))
    assert machine.value() == b"1"
    machine.decide(txn(1))
    assert machine.value() == b"13"


def test_eventual_increments_are_never_superseded() -> None:
    """Whatever came in between that they had not seen: they count from what they find."""
    machine = Machine()
    machine.put(b"k", b"100")
    machine.sequence(adding(1, 1, base=0))
    machine.sequence(eventual(2, b"k", b"5", hlc=1 << 50), adding(3, 2, base=0))
    assert machine.value() == b"7"
    machine.delete()
    machine.sequence(adding(4, 4, base=0))
    assert (machine.value(), machine.superseded) == (b"4", {})


def test_older_eventual_put_that_comes_late_undoes_no_increment() -> None:
    """An increment is a write like others for those that come behind it."""
    machine = Machine()
    machine.put(b"k", b"1")
    machine.sequence(adding(1, 1))
    machine.sequence(eventual(1, b"k", b"old", hlc=1, base=1, node="z"))
    assert machine.value() == b"2"


@pytest.mark.parametrize(("there", "by"), [(b"text", 1), (b"%d" % NUMBER_MAX, 1)])
def test_eventual_increment_without_a_sum_is_reported(there: bytes, by: int) -> None:
    """It was acknowledged: what became of it can be asked."""
    machine = Machine()
    machine.put(b"k", there)
    machine.sequence(adding(1, by))
    (lost,) = machine.superseded.values()
    assert (machine.value(), lost.outcome.reason) == (there, NOT_A_NUMBER)
