"""The queue of requests that wait for locks in one shard, and the rule for which ones to wake.

Invariants:

- No waiter overtakes an older one that wants a conflicting lock, unless both are single writes.
- A woken waiter can proceed, so each release of a hot key wakes one transaction and not all of them.
- Every remaining waiter waits for a lock holder, an older waiter, or a waiter that was just woken. Each of
  those eventually releases its locks.

The conflicts between two waiters are found once, when the later one arrives (invariant 48).
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterator

from kvnode.protocol.two_phase_commit.locks import HOLDERS_PER_UNIT, WORK_COUNTED_MIN, LockIndex, Locks
from kvnode.protocol.waiter import Waiter as Token
from kvnode.types import Txn


class Waiter:
    """A transaction or a single write that waits for locks."""

    __slots__ = ("age", "ahead", "blocker", "is_next", "is_queued", "me", "number", "token", "wanted")

    def __init__(self, age: Txn, wanted: Locks, me: Txn | None, token: Token[None]) -> None:
        """Create a waiter.

        `me` is the transaction that will hold the locks, or None for a write that takes none.
        """
        self.age = age
        self.wanted = wanted
        self.me = me
        self.token = token
        self.is_next = False
        """True once the waiter has been chosen to proceed."""
        self.is_queued = False
        self.number = 0
        self.ahead: list[Waiter] = []
        """The older waiters that want conflicting locks. Some may have left the queue."""
        self.blocker: tuple[Txn, Locks] | None = None
        """A holder and its locks from the last failed check. No check is needed while it holds them."""

    def order(self) -> tuple[Txn, int]:
        """Return the sort key: oldest first, with ties in order of arrival."""
        return (self.age, self.number)


class LockQueue:
    """The lock waiters of one shard, oldest first."""

    def __init__(self) -> None:
        self._waiters: list[Waiter] = []
        self._wanted: LockIndex[Waiter] = LockIndex()
        self._number = 0
        self._work = 0

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[Waiter]:
        """Iterate over a copy of the queue, oldest first."""
        return iter(tuple(self._waiters))

    def add(self, waiter: Waiter) -> None:
        """Insert a waiter according to its age."""
        self._number += 1
        waiter.number = self._number
        waiter.is_queued = True
        for other in self._wanted.conflicting(waiter.wanted, False):
            if other.me is None and waiter.me is None:
                continue
            if other.age <= waiter.age:
                waiter.ahead.append(other)
            else:
                other.ahead.append(waiter)
        self._wanted.add(waiter, waiter.wanted)
        insort(self._waiters, waiter, key=Waiter.order)

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter if it is in the queue."""
        if waiter.is_queued:
            self._waiters.remove(waiter)
            self._forget(waiter)

    def _forget(self, waiter: Waiter) -> None:
        waiter.is_queued = False
        waiter.ahead = []
        self._wanted.release(waiter)

    def count_ahead(self, wanted: Locks) -> int:
        """Return the number of waiting transactions that conflict with `wanted`."""
        return len([waiter for waiter in self._wanted.conflicting(wanted, False) if waiter.me is not None])

    def take_next(self, may_proceed: Callable[[Waiter], bool]) -> list[Waiter]:
        """Return the waiters that can proceed, and remove the transactions among them.

        A single write gets no claim, so it keeps its place until the caller removes it.
        `may_proceed` is asked about each waiter that no older one is ahead of. It checks the held locks.
        """
        woken: list[Waiter] = []
        steps = len(self._waiters)
        for waiter in self._waiters:
            ahead = waiter.ahead
            while ahead and not ahead[-1].is_queued:
                ahead.pop()
                steps += 1
            if not ahead and not waiter.is_next and may_proceed(waiter):
                waiter.is_next = True
                woken.append(waiter)
        if woken:
            for waiter in woken:
                if waiter.me is not None:
                    self._forget(waiter)
            self._waiters = [waiter for waiter in self._waiters if waiter.is_queued]
        if (work := steps // HOLDERS_PER_UNIT) >= WORK_COUNTED_MIN:
            self._work += work
        return woken

    def take_work(self) -> int:
        """Return the work since the last call. See `LockIndex.take_work`."""
        work = self._work + self._wanted.take_work()
        self._work = 0
        return work
