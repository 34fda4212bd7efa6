"""Who waits for the locks of one shard, and who goes on when some are given back. Pure.

Invariants: nobody overtakes an older transaction that wants what it wants; who is woken can go on, so a hot key wakes one
transaction for each that ends, not all of them; whoever stays waits for a lock, for somebody older, or for one who was woken
just now, and each of these gives something back in the end.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterator

from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.types import Txn


class Waiter:
    """Somebody who waits."""

    __slots__ = ("age", "is_next", "me", "number", "token", "wanted")

    def __init__(self, age: Txn, wanted: Locks, me: Txn | None, token: object) -> None:
        """`me`: the transaction that will hold the locks; None: a write, in whose way nobody's may be."""
        self.age = age
        self.wanted = wanted
        self.me = me
        self.token = token
        self.is_next = False
        """It was told to go on."""
        self.number = 0

    def order(self) -> tuple[Txn, int]:
        """The oldest goes first, of equals who came first."""
        return (self.age, self.number)


class LockQueue:
    """Of one shard."""

    def __init__(self) -> None:
        self._waiters: list[Waiter] = []
        self._number = 0

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[Waiter]:
        """All of them, the oldest first."""
        return iter(tuple(self._waiters))

    def add(self, waiter: Waiter) -> None:
        """One more waits."""
        self._number += 1
        waiter.number = self._number
        insort(self._waiters, waiter, key=Waiter.order)

    def remove(self, waiter: Waiter) -> None:
        """It waits no more."""
        if waiter in self._waiters:
            self._waiters.remove(waiter)

    def count_ahead(self, wanted: Locks) -> int:
        """How many transactions wait for what these locks exclude."""
        mine = _Ahead()
        mine.add(wanted)
        return sum(waiter.me is not None and mine.wants(waiter.wanted) for waiter in self._waiters)

    def take_next(self, is_free: Callable[[Locks, Txn | None], bool]) -> list[Waiter]:
        """Takes out who goes on now. `is_free` says whether nobody holds what would be in the way of such locks."""
        ahead = _Ahead()
        for waiter in self._waiters:
            waiter.is_next = not ahead.wants(waiter.wanted) and is_free(waiter.wanted, waiter.me)
            if waiter.me is not None:
                ahead.add(waiter.wanted)
        woken = [waiter for waiter in self._waiters if waiter.is_next]
        if woken:
            self._waiters = [waiter for waiter in self._waiters if not waiter.is_next]
        return woken


class _Ahead:
    """What transactions want that come first."""

    def __init__(self) -> None:
        self._writes: dict[bytes, None] = {}
        self._reads: dict[bytes, None] = {}
        self._ranges: list[Interval] = []

    def add(self, locks: Locks) -> None:
        """One more comes first."""
        self._writes.update(dict.fromkeys(locks.writes))
        self._reads.update(dict.fromkeys(locks.reads))
        self._ranges.extend(locks.ranges)

    def wants(self, locks: Locks) -> bool:
        """Whether these locks exclude any of theirs."""
        writes = self._writes
        reads = self._reads
        return (
            any(key in writes or key in reads for key in locks.writes)
            or any(key in writes for key in locks.reads)
            or any(interval.holds(key) for interval in self._ranges for key in locks.writes)
            or any(interval.holds(key) for interval in locks.ranges for key in writes)
        )
