"""Who goes on when locks are given back: by age, without overtaking, and no more than can."""

from __future__ import annotations

import random

from kvnode.protocol.two_phase_commit.lock_queue import LockQueue, Waiter
from kvnode.protocol.two_phase_commit.locks import Interval, Locks, LockTable
from kvnode.types import Txn


def txn(age: int) -> Txn:
    """The older, the smaller."""
    return Txn(age, b"%16d" % age)


def queue_of(*waiting: tuple[int, Locks, bool]) -> LockQueue:
    """Age, what is wanted, and whether it is a transaction."""
    queue = LockQueue()
    for age, wanted, is_transaction in waiting:
        queue.add(Waiter(txn(age), wanted, txn(age) if is_transaction else None, age))
    return queue


def woken(queue: LockQueue, held: LockTable | None = None) -> list[object]:
    """Who goes on, by age, while these locks are held."""
    table = held or LockTable()
    return [waiter.token for waiter in queue.take_next(lambda wanted, me: not table.conflicts(wanted, me))]


A = Locks(writes=(b"a",))
B = Locks(writes=(b"b",))
BOTH = Locks(writes=(b"a", b"b"))


def test_one_transaction_of_a_hot_key_goes_on_at_a_time() -> None:
    """The oldest, however they came."""
    queue = queue_of((3, A, True), (1, A, True), (2, A, True))
    assert [woken(queue) for _ in range(4)] == [[1], [2], [3], []]


def test_writes_go_on_together_up_to_the_first_transaction() -> None:
    """They hold nothing; what is younger than the transaction comes behind it."""
    queue = queue_of((1, A, False), (2, A, False), (3, A, True), (4, A, False))
    assert [woken(queue), woken(queue)] == [[1, 2, 3], [4]]


def test_nobody_overtakes_an_older_one_that_waits_for_more() -> None:
    """Else many small transactions would starve a large one; who wants something else goes on."""
    held = LockTable()
    held.take(txn(0), B)
    queue = queue_of((1, BOTH, True), (2, A, True), (3, Locks(writes=(b"c",)), True))
    assert woken(queue, held) == [3]
    held.release(txn(0))
    assert woken(queue, held) == [1]


def test_readers_of_a_key_go_on_together() -> None:
    """Shared locks exclude no shared ones."""
    read = Locks(reads=(b"a",))
    assert woken(queue_of((1, read, True), (2, read, True), (3, A, True), (4, read, True))) == [1, 2]


def test_range_and_a_write_inside_it_exclude_each_other() -> None:
    """In both orders."""
    ranged = Locks(ranges=(Interval(b"a", b"b"),))
    assert woken(queue_of((1, ranged, True), (2, A, True), (3, B, True))) == [1, 3]
    assert woken(queue_of((1, A, True), (2, ranged, True))) == [1]


def test_everybody_goes_on_in_the_end() -> None:
    """Whatever they want: as long as who goes on gives back what it took, nobody is forgotten, and no two that exclude each
    other hold anything at once."""
    rng = random.Random(5)
    for _ in range(200):
        keys = [b"%d" % n for n in range(4)]
        wants = [
            Locks(
                tuple(sorted(rng.sample(keys, rng.randint(0, 2)))),
                tuple(sorted(rng.sample(keys, rng.randint(0, 2)))),
            )
            for _ in range(12)
        ]
        wants = [Locks(one.writes, tuple(key for key in one.reads if key not in one.writes)) for one in wants]
        queue = queue_of(*((age, wanted, True) for age, wanted in enumerate(wants)))
        held = LockTable()
        done: list[int] = []
        while len(queue):
            for age in woken(queue, held):
                assert isinstance(age, int)
                held.take(txn(age), wants[age])  # (It raises where another has any of them.)
                done.append(age)
            held.release(rng.choice([txn(age) for age in done if txn(age) in held]))
        assert sorted(done) == list(range(12))
