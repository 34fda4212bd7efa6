"""The queue of requests that wait for locks in one shard, and the rule for which ones to wake.

Invariants:

- No waiter overtakes an older transaction that wants a conflicting lock.
- A woken waiter can proceed, so each release of a hot key wakes one transaction and not all of them.
- Every remaining waiter waits for a lock holder, an older waiter, or a waiter that was just woken. Each of
  those eventually releases its locks.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterator

from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.types import Txn


class Waiter:
    """A transaction or a single write that waits for locks."""

    __slots__ = ("age", "is_next", "me", "number", "token", "wanted")

    def __init__(self, age: Txn, wanted: Locks, me: Txn | None, token: object) -> None:
        """Create a waiter.

        `me` is the transaction that will hold the locks, or None for a write that takes none.
        """
        self.age = age
        self.wanted = wanted
        self.me = me
        self.token = token
        self.is_next = False
        """True once the waiter has been chosen to proceed."""
        self.number = 0

    def order(self) -> tuple[Txn, int]:
        """Return the sort key: oldest first, with ties in order of arrival."""
        return (self.age, self.number)


class LockQueue:
    """The lock waiters of one shard, oldest first."""

    def __init__(self) -> None:
        self._waiters: list[Waiter] = []
        self._number = 0

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[Waiter]:
        """Iterate over a copy of the queue, oldest first."""
        return iter(tuple(self._waiters))

    def add(self, waiter: Waiter) -> None:
        """Insert a waiter according to its age."""
        self._number += 1
        waiter.number = self._number
        insort(self._waiters, waiter, key=Waiter.order)

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter if it is in the queue."""
        if waiter in self._waiters:
            self._waiters.remove(waiter)

    def count_ahead(self, wanted: Locks) -> int:
        """Return the number of waiting transactions that conflict with `wanted`."""
        mine = _Ahead()
        mine.add(wanted)
        return sum(waiter.me is not None and mine.wants(waiter.wanted) for waiter in self._waiters)

    def take_next(self, is_free: Callable[[Locks, Txn | None], bool]) -> list[Waiter]:
        """Remove and return the waiters that can proceed. `is_free` tests them against the held locks."""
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
    """The locks wanted by the transactions earlier in the queue."""

    def __init__(self) -> None:
        self._writes: dict[bytes, None] = {}
        self._reads: dict[bytes, None] = {}
        self._ranges: list[Interval] = []

    def add(self, locks: Locks) -> None:
        self._writes.update(dict.fromkeys(locks.writes))
        self._reads.update(dict.fromkeys(locks.reads))
        self._ranges.extend(locks.ranges)

    def wants(self, locks: Locks) -> bool:
        """Return True if `locks` conflicts with any of the wanted locks."""
        writes = self._writes
        reads = self._reads
        return (
            any(key in writes or key in reads for key in locks.writes)
            or any(key in writes for key in locks.reads)
            or any(interval.holds(key) for interval in self._ranges for key in locks.writes)
            or any(interval.holds(key) for interval in locks.ranges for key in writes)
        )
