"""Tests of lock conflicts and wound-wait, including a comparison of the lock table with a naive model."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.invariant import InvariantViolated
from kvnode.protocol.two_phase_commit.locks import Interval, Locks, LockTable, wounded_by
from kvnode.types import Txn

A = Txn(1, b"a")
B = Txn(2, b"b")
C = Txn(3, b"c")
WRITE = Locks(writes=(b"k",))
READ = Locks(reads=(b"k",))
RANGE = Locks(ranges=(Interval(b"k", b"l"),))


@pytest.mark.parametrize(
    ("held", "wanted", "excluded"),
    [
        (WRITE, WRITE, True),
        (WRITE, READ, True),
        (WRITE, RANGE, True),
        (READ, WRITE, True),
        (READ, READ, False),
        (READ, RANGE, False),
        (RANGE, WRITE, True),
        (RANGE, READ, False),
        (RANGE, RANGE, False),
        (WRITE, Locks(writes=(b"j",), reads=(b"l",), ranges=(Interval(b"l", None),)), False),
        (RANGE, Locks(writes=(b"l", b"j")), False),
        (RANGE, Locks(writes=(b"k/new",)), True),
        (Locks(ranges=(Interval(b"\xff", None),)), Locks(writes=(b"\xff\xff\xff",)), True),
        (Locks(writes=(b"\xff\xff",)), Locks(ranges=(Interval(b"\xff", None),)), True),
    ],
)
def test_locks_conflict_only_if_one_is_a_write(held: Locks, wanted: Locks, excluded: bool) -> None:
    """A range lock also covers keys that do not exist, and excludes its end key."""
    table = LockTable()
    table.take(A, held)
    assert table.conflicts(wanted) == ((A,) if excluded else ())
    assert table.conflicts(wanted, me=A) == ()


def test_taking_conflicting_locks_or_locking_twice_violates_an_invariant() -> None:
    """The state machine must check for conflicts before it takes locks."""
    table = LockTable()
    table.take(A, WRITE)
    with pytest.raises(InvariantViolated):
        table.take(B, READ)
    with pytest.raises(InvariantViolated):
        table.take(A, Locks(writes=(b"other",)))
    assert (table.held(B), table.writer(b"k")) == (Locks(), A)


def test_conflicts_lists_each_holder_once() -> None:
    table = LockTable()
    table.take(A, Locks(reads=(b"k", b"m"), ranges=(Interval(b"a", b"z"),)))
    table.take(B, Locks(reads=(b"k",)))
    table.take(C, Locks(writes=(b"zz",)))
    assert sorted(table.conflicts(Locks(writes=(b"k", b"m"), reads=(b"zz",)))) == [A, B, C]
    assert sorted(table.conflicts(Locks(writes=(b"k",)), me=A)) == [B]


def test_shared_lock_is_held_until_its_last_reader_releases_it() -> None:
    """Releasing a transaction that holds no locks does nothing."""
    table = LockTable()
    table.take(A, READ)
    table.take(B, READ)
    table.release(A)
    table.release(C)
    assert (table.is_locked(b"k"), table.conflicts(WRITE)) == (True, (B,))
    table.release(B)
    assert (table.is_locked(b"k"), bool(table)) == (False, False)


def test_transaction_with_no_keys_is_still_in_the_table() -> None:
    """A participant without keys still votes, and its resolution releases the entry."""
    table = LockTable()
    table.take(A, Locks())
    assert (bool(table), A in table, B in table, table.conflicts(WRITE)) == (True, True, False, ())
    table.release(A)
    assert (bool(table), A in table) == (False, False)


# ---- the model ---------------------------------------------------------------------------------------------

KEYS = st.binary(max_size=2).map(lambda key: b"k" + key[:1])
INTERVALS = st.tuples(KEYS, st.none() | KEYS).map(lambda bounds: Interval(*bounds))
LOCKS = st.builds(
    Locks,
    writes=st.lists(KEYS, max_size=2, unique=True).map(tuple),
    reads=st.lists(KEYS, max_size=2, unique=True).map(tuple),
    ranges=st.lists(INTERVALS, max_size=2, unique=True).map(tuple),
)
TXNS = st.integers(1, 4).map(lambda number: Txn(number, b"%d" % number))
STEPS = st.lists(st.tuples(TXNS, st.none() | LOCKS), max_size=25)


def excludes(held: Locks, wanted: Locks) -> bool:
    """Return whether the two sets of locks conflict, by direct application of the rule."""
    written = [key for key in held.writes if key in wanted.writes or key in wanted.reads]
    written += [key for key in wanted.writes if key in held.reads]
    written += [key for key in held.writes for interval in wanted.ranges if interval.holds(key)]
    written += [key for key in wanted.writes for interval in held.ranges if interval.holds(key)]
    return bool(written)


@given(STEPS, LOCKS, KEYS, INTERVALS)
def test_lock_table_matches_a_naive_model(
    steps: list[tuple[Txn, Locks | None]], asked: Locks, key: bytes, interval: Interval
) -> None:
    table = LockTable()
    model = dict[Txn, Locks]()
    for txn, locks in steps:
        if locks is None:
            table.release(txn)
            model.pop(txn, None)
        elif txn not in model and not any(excludes(held, locks) for held in model.values()):
            table.take(txn, locks)
            model[txn] = locks
        elif txn not in model:
            with pytest.raises(InvariantViolated):
                table.take(txn, locks)
    assert sorted(table.conflicts(asked)) == sorted(
        txn for txn, held in model.items() if excludes(held, asked)
    )
    writers = [txn for txn, held in model.items() if key in held.writes]
    assert table.writer(key) == (writers[0] if writers else None)
    assert len(writers) < 2
    conflicting = {txn for txn, held in model.items() if excludes(held, Locks(writes=(key,)))}
    assert set(table.conflicts(Locks(writes=(key,)))) == conflicting
    assert table.is_locked(key) == bool(conflicting)
    assert set(table.writers_within(interval)) == {
        txn for txn, held in model.items() if any(interval.holds(key) for key in held.writes)
    }
    assert [table.held(Txn(n, b"%d" % n)) for n in range(1, 5)] == [
        model.get(Txn(n, b"%d" % n), Locks()) for n in range(1, 5)
    ]
    assert table.ranges == sum(len(held.ranges) for held in model.values())
    for txn, held in model.items():
        assert held.cover_any([key]) == excludes(held, Locks(writes=(key,)))
        table.release(txn)
    assert (bool(table), table.count) == (False, 0)


def test_count_includes_each_lock_of_each_holder() -> None:
    table = LockTable()
    assert table.count == 0
    table.take(A, Locks(writes=(b"a", b"b"), reads=(b"k",), ranges=(Interval(b"x", b"y"),)))
    table.take(B, Locks(reads=(b"k",)))
    assert table.count == 5
    table.release(A)
    assert table.count == 1


# ---- wound-wait --------------------------------------------------------------------------------------------


def test_requester_wounds_only_younger_holders() -> None:
    """Of two transactions with the same start time, the one with the smaller id is older."""
    twin = Txn(2, b"a")
    assert wounded_by(B, [A, C, twin]) == (C,)
    assert wounded_by(A, [B, C]) == (B, C)
    assert wounded_by(C, [A, B]) == ()
    assert wounded_by(twin, [B]) == (B,)


@given(
    st.lists(st.builds(Txn, st.integers(0, 3), st.binary(max_size=1)), min_size=2, max_size=5, unique=True)
)
def test_wound_wait_cannot_deadlock(txns: list[Txn]) -> None:
    """A requester keeps waiting only for older transactions, so the oldest never waits."""
    for requester in txns:
        others = [txn for txn in txns if txn != requester]
        lasting = [txn for txn in others if txn not in wounded_by(requester, others)]
        assert all(txn < requester for txn in lasting)
    assert wounded_by(min(txns), [txn for txn in txns if txn != min(txns)]) == tuple(
        txn for txn in txns if txn != min(txns)
    )
