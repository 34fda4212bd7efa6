"""The prepares that wait on a leader because its shard has reached a limit on prepared transactions.

Capacity under those limits is held like a lock. Transactions that fill one shard may wait for a second shard,
which is filled by transactions that wait for the first. Wound-wait therefore applies to capacity as well.

Invariants:
- Capacity goes to small prepares before large ones, and otherwise to the oldest.
- While the queue stands still, transactions that are younger than the shard's oldest waiter are pushed. That
  waiter may be in the lock queue, because a prepare keeps its claim while it waits here.

The queue only orders proposals. The state machine checks the limits again when it applies a prepare.
"""

from __future__ import annotations

from bisect import insort
from typing import Final

from kvnode.protocol.two_phase_commit.lock_queue import LockQueue
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.protocol.waiter import Waiter
from kvnode.runtime.waiters import resolve
from kvnode.shard.replica import Replica
from kvnode.types import Txn

SMALL_SIZE_BYTES_MAX: Final = 16 * 1024
"""A prepare of at most this size and without ranges is small. Such prepares reach the count's limit first."""
WOUNDS_PER_TICK_MAX: Final = 16


class Demand:
    """The capacity that one prepare request needs. Each duplicate of a request has its own."""

    def __init__(self, txn: Txn, size_bytes: int, ranges: int) -> None:
        self.txn = txn
        self.size_bytes = size_bytes
        self.ranges = ranges
        self.is_granted = False
        self.waiter: Waiter[None] | None = None
        """This is set while the demand is queued."""

    def order(self) -> tuple[bool, Txn]:
        """Return the sort key: small before large, and then oldest first."""
        return (self.ranges > 0 or self.size_bytes > SMALL_SIZE_BYTES_MAX, self.txn)


class PrepareQueue:
    """The waiting prepares of one shard, and the capacity held by those that are not applied yet."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.waiting: list[Demand] = []
        self.granted = 0
        self._granted_bytes = 0
        self._granted_ranges = 0
        self._has_moved = False
        """True if the queue has been empty or has advanced since the last tick."""

    def try_grant(self, demand: Demand) -> bool:
        """Give the demand its capacity until `release`. Return False if it must wait instead."""
        if (not self.waiting and self._has_prepare_capacity()) or self._is_answered(demand):
            self._grant(demand)
        return demand.is_granted

    def add(self, demand: Demand, waiter: Waiter[None]) -> None:
        """Queue the demand until `release`. `waiter` is resolved when the demand is granted."""
        if not self.waiting:
            self._has_moved = True
        demand.waiter = waiter
        insort(self.waiting, demand, key=Demand.order)
        self._wake()

    def release(self, demand: Demand) -> None:
        """Withdraw the demand, because its prepare was applied or will not be proposed now."""
        if demand.waiter is not None:
            demand.waiter = None
            self.waiting.remove(demand)
        elif demand.is_granted:
            demand.is_granted = False
            self._count(demand, -1)
            self._wake()

    def on_tick(self, lock_queue: LockQueue) -> list[Txn]:
        """Wake the prepares that no longer need capacity, and return the transactions to push."""
        for demand in [demand for demand in self.waiting if self._is_answered(demand)]:
            self._grant(demand)
        has_moved = self._has_moved
        self._has_moved = False
        if has_moved or not self.waiting:
            return []
        waiters = [waiter.age for waiter in lock_queue if waiter.me is not None]
        oldest = min(waiters + [demand.txn for demand in self.waiting])
        younger = [txn for txn in self._replica.machine.transactions.prepared if txn > oldest]
        return sorted(younger)[-WOUNDS_PER_TICK_MAX:]

    def _is_answered(self, demand: Demand) -> bool:
        """Return True if the transaction has a vote or an outcome, which the prepare will only repeat."""
        return self._replica.machine.transactions.state_of(demand.txn) is not State.INIT

    def _has_prepare_capacity(self) -> bool:
        return self._replica.machine.transactions.has_prepare_capacity(
            self.granted, self._granted_bytes, self._granted_ranges
        )

    def _count(self, demand: Demand, sign: int) -> None:
        self.granted += sign
        self._granted_bytes += sign * demand.size_bytes
        self._granted_ranges += sign * demand.ranges

    def _grant(self, demand: Demand) -> None:
        waiter = demand.waiter
        self.release(demand)
        demand.is_granted = True
        self._count(demand, 1)
        resolve(waiter, None)

    def _wake(self) -> None:
        while self.waiting and self._has_prepare_capacity():
            self._has_moved = True
            self._grant(self.waiting[0])
        if self.waiting and not self._replica.waiters.is_closed:
            self._replica.waiters.for_end(self)

    def done(self) -> bool:
        """Return False, because the queue always wants to be notified. See `protocol.waiter.Waiter`."""
        return False

    def set_result(self, _: object, /) -> None:
        """Handle the end of a prepared transaction."""
        self._wake()

    def set_exception(self, error: object, /) -> None:
        """Do nothing, because the replica fails each waiter separately."""
