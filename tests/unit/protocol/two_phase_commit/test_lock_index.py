"""Compares the checks of locks with a comparison of all pairs, and bounds their work (invariant 48)."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from kvcommon.keyspaces import KEY_PREFIX
from kvnode import rules
from kvnode.protocol.two_phase_commit.lock_queue import LockQueue, Waiter
from kvnode.protocol.two_phase_commit.locks import Interval, LockIndex, Locks, revision_lock_of
from kvnode.protocol.two_phase_commit.sorted_masks import RUN_KEYS_MAX
from kvnode.types import Txn

SPACE = KEY_PREFIX + b"a}"
KEYS = [SPACE, SPACE + b"1", SPACE + b"2", *(b"%d" % number for number in range(8 * RUN_KEYS_MAX))]


def random_locks(rng: random.Random, keys: list[bytes], count_max: int) -> Locks:
    def interval() -> Interval:
        start = rng.choice(keys)
        return Interval(
            start, rng.choice([start + b"\0", start + b"5", start + b":", rng.choice(keys), None])
        )

    writes = tuple(rng.sample(keys, rng.randint(0, count_max)))
    reads = tuple(rng.sample(keys, rng.randint(0, count_max)))
    return Locks(writes, reads, tuple(interval() for _ in range(rng.choice([0, 0, 1, count_max]))))


def naive_conflicts(held: dict[int, Locks], wanted: Locks, with_revisions: bool) -> Iterator[int]:
    """Yield the holders that conflict with each wanted lock in turn."""
    for key in wanted.writes:
        writers = [name for name, locks in held.items() if key in locks.writes]
        if with_revisions and not writers:
            writers = [name for name, locks in held.items() if revision_lock_of(key) in locks.writes]
        yield from writers
        yield from (name for name, locks in held.items() if key in locks.reads)
        yield from (name for name, locks in held.items() if any(each.holds(key) for each in locks.ranges))
    for key in wanted.reads:
        yield from (name for name, locks in held.items() if key in locks.writes)
    for interval in wanted.ranges:
        yield from (name for name, locks in held.items() if any(map(interval.holds, locks.writes)))


@pytest.mark.parametrize(
    ("keys", "count_max"), [(KEYS[:8], 2), (KEYS[:40], 6), (KEYS, 80)], ids=["2", "6", "80"]
)
def test_index_finds_the_same_holders_in_the_same_order_as_a_scan(keys: list[bytes], count_max: int) -> None:
    rng = random.Random(count_max)
    index: LockIndex[int] = LockIndex()
    held: dict[int, Locks] = {}
    for step in range(400):
        is_growing = step % 100 < 55
        if held and rng.random() < (0.1 if is_growing else 0.95):
            index.release(name := rng.choice(list(held)))
            del held[name]
        else:
            held[step] = random_locks(rng, keys, count_max)
            index.add(step, held[step])
        if rng.random() < 0.5:
            continue
        wanted = random_locks(rng, keys, 2)
        for with_revisions in (False, True):
            expected = dict.fromkeys(naive_conflicts(held, wanted, with_revisions))
            assert index.conflicting(wanted, with_revisions) == list(expected)
        for key in wanted.writes:
            assert index.is_locked(key) == bool(list(naive_conflicts(held, Locks((key,)), True)))
        by_target = index.writers_by_target([*wanted.reads, *wanted.ranges])
        expected = dict.fromkeys(naive_conflicts(held, Locks((), wanted.reads, wanted.ranges), False))
        assert [name for _, names in by_target for name in names] == list(expected)
        for interval in wanted.ranges:
            reads = sorted({key for locks in held.values() for key in locks.reads if interval.holds(key)})
            assert (
                index.read_keys_within(interval)[: min(len(reads), rules.READ_LOCKS_LISTED_MAX)]
                == reads[: rules.READ_LOCKS_LISTED_MAX]
            )


def test_queue_wakes_the_same_waiters_as_a_comparison_with_all_older_ones() -> None:
    rng = random.Random(1)
    queue = LockQueue()
    for _ in range(600):
        age = Txn(rng.randrange(50), b"")
        queue.add(Waiter(age, random_locks(rng, KEYS[:60], 2), rng.choice([age, age, None]), None))
        if rng.random() < 0.3:
            queue.remove(rng.choice(list(queue)))
        free = [waiter for waiter in queue if rng.random() < 0.5]
        older: dict[int, Locks] = {}
        older_transactions: dict[int, Locks] = {}
        expected = []
        for waiter in queue:
            ahead = older_transactions if waiter.me is None else older
            if waiter in free and next(naive_conflicts(ahead, waiter.wanted, False), None) is None:
                expected.append(waiter)
            older[waiter.number] = waiter.wanted
            if waiter.me is not None:
                older_transactions[waiter.number] = waiter.wanted
        assert queue.take_next(free.__contains__) == expected
        for waiter in expected:
            queue.remove(waiter)


def test_work_of_a_check_is_far_below_the_number_of_pairs() -> None:
    index: LockIndex[int] = LockIndex()
    for name in range(100):
        index.add(name, Locks(tuple(b"w/%d/%d" % (name, number) for number in range(128))))
    index.take_work()
    empty = tuple(Interval(b"r/%d/" % number, b"r/%d0" % number) for number in range(128))
    assert index.conflicting(Locks(ranges=empty), True) == []
    assert 0 < index.take_work() <= 2 * len(empty)


def test_small_transactions_count_no_work() -> None:
    index: LockIndex[int] = LockIndex()
    for name in range(100):
        wanted = Locks((b"w%d" % name,), (b"r%d" % name,))
        index.conflicting(wanted, True)
        index.add(name, wanted)
    assert index.take_work() == 0


def test_small_transaction_that_clears_large_released_locks_counts_that_work() -> None:
    index: LockIndex[int] = LockIndex()
    index.add(0, Locks(ranges=(Interval(b"y", b"z"),)))
    index.add(1, Locks(tuple(KEYS[:256])))
    index.release(1)
    index.take_work()
    index.add(2, Locks((b"a",)))
    assert not index.is_locked(b"b")
    assert index.take_work() >= 256
