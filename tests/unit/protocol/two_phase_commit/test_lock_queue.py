"""Tests of which waiters the lock queue wakes: the oldest first, and only those that can proceed."""

from __future__ import annotations

import random

from kvnode.protocol.two_phase_commit.lock_queue import LockQueue, Waiter
from kvnode.protocol.two_phase_commit.locks import Interval, Locks, LockTable
from kvnode.types import Txn


def txn(start: int) -> Txn:
    """Return a transaction id. A smaller `start` means an older transaction."""
    return Txn(start, b"%16d" % start)


def queue_of(*waiting: tuple[int, Locks, bool]) -> LockQueue:
    """Return a queue of waiters, each given as (start time, wanted locks, whether it is a transaction)."""
    queue = LockQueue()
    for start, wanted, is_transaction in waiting:
        queue.add(Waiter(txn(start), wanted, txn(start) if is_transaction else None, start))
    return queue


def woken(queue: LockQueue, held: LockTable | None = None) -> list[object]:
    """Wake the waiters that can proceed while `held` is locked, and return their start times."""
    table = held or LockTable()
    return [
        waiter.token for waiter in queue.take_next(lambda each: not table.conflicts(each.wanted, each.me))
    ]


A = Locks(writes=(b"a",))
B = Locks(writes=(b"b",))
BOTH = Locks(writes=(b"a", b"b"))


def test_transactions_on_a_hot_key_wake_one_at_a_time_oldest_first() -> None:
    queue = queue_of((3, A, True), (1, A, True), (2, A, True))
    assert [woken(queue) for _ in range(4)] == [[1], [2], [3], []]


def test_simple_writes_wake_together_up_to_the_first_transaction() -> None:
    """Simple writes take no locks, so they keep their places until they are removed."""
    queue = queue_of((1, A, False), (2, A, False), (3, A, True), (4, A, False))
    assert [woken(queue), woken(queue)] == [[1, 2], []]
    for write in list(queue)[:2]:
        queue.remove(write)
    assert [woken(queue), woken(queue)] == [[3], [4]]


def test_waiter_does_not_overtake_an_older_conflicting_waiter() -> None:
    """Otherwise small transactions could starve a large one. A waiter without a conflict may proceed."""
    held = LockTable()
    held.take(txn(0), B)
    queue = queue_of((1, BOTH, True), (2, A, True), (3, Locks(writes=(b"c",)), True))
    assert woken(queue, held) == [3]
    held.release(txn(0))
    assert woken(queue, held) == [1]


def test_readers_of_a_key_wake_together() -> None:
    read = Locks(reads=(b"a",))
    assert woken(queue_of((1, read, True), (2, read, True), (3, A, True), (4, read, True))) == [1, 2]


def test_range_and_a_write_inside_it_exclude_each_other() -> None:
    ranged = Locks(ranges=(Interval(b"a", b"b"),))
    assert woken(queue_of((1, ranged, True), (2, A, True), (3, B, True))) == [1, 3]
    assert woken(queue_of((1, A, True), (2, ranged, True))) == [1]


def test_every_waiter_eventually_wakes_without_conflicts() -> None:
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
        queue = queue_of(*((start, wanted, True) for start, wanted in enumerate(wants)))
        held = LockTable()
        done: list[int] = []
        while len(queue):
            for start in woken(queue, held):
                assert isinstance(start, int)
                # This raises if another transaction holds a conflicting lock.
                held.take(txn(start), wants[start])
                done.append(start)
            held.release(rng.choice([txn(start) for start in done if txn(start) in held]))
        assert sorted(done) == list(range(12))
