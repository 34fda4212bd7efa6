"""The lock queue of each shard, and the claims of transactions whose prepares are not applied yet.

These are the steps of `lock_wait_queue` that never wait. They are separate because they are compiled.
"""

from __future__ import annotations

from kvnode import limits
from kvnode.protocol.two_phase_commit.lock_queue import LockQueue
from kvnode.protocol.two_phase_commit.locks import Locks, LockTable
from kvnode.runtime.waiters import resolve
from kvnode.shard.replica import Replica
from kvnode.types import Shard, Txn


class ShardQueue:
    """The lock queue and claims of one shard. As a `Waiter`, it is notified when locks are released."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.queue = LockQueue()
        self.claims = LockTable()
        """The locks promised to dequeued transactions whose prepares are not applied yet."""
        self.waiters = limits.SharedLimit("requests are waiting for locks", shard=replica.shard)
        """The count of queued requests and of reads that wait for a transaction to finish."""

    def conflicts(self, wanted: Locks, me: Txn | None) -> tuple[Txn, ...]:
        """Return the transactions other than `me` whose locks or claims conflict with `wanted`."""
        held = self.replica.machine.transactions.locks.conflicts(wanted, me)
        claimed = self.claims.conflicts(wanted, me)
        return held + claimed if claimed else held

    def _is_free(self, wanted: Locks, me: Txn | None) -> bool:
        return not self.conflicts(wanted, me)

    def claim(self, me: Txn, wanted: Locks) -> None:
        """Claim the locks, so that other requests do not propose entries that would fail on them.

        Duplicates of one request may arrive concurrently. They share the claim, and the log deduplicates
        them.
        """
        if me not in self.claims and not self.claims.conflicts(wanted):
            self.claims.take(me, wanted)

    def wake(self) -> None:
        """Wake the waiters whose locks are free."""
        if not len(self.queue):
            return
        for waiter in self.queue.take_next(self._is_free):
            if waiter.me is not None:
                self.claim(waiter.me, waiter.wanted)
            resolve(waiter.token, None)
        if len(self.queue) and not self.replica.waiters.is_closed:
            self.replica.waiters.for_end(self)

    def done(self) -> bool:
        """Return False, because the queue always wants to be notified. See `runtime.waiters.Waiter`."""
        return False

    def set_result(self, _: object, /) -> None:
        """Handle a release of locks."""
        self.wake()

    def set_exception(self, error: object, /) -> None:
        """Wake all waiters to recheck their state, because this replica will release no more locks."""
        for waiter in self.queue:
            resolve(waiter.token, None)


class LockClaims:
    """Grants and releases the claims in all shards on this node."""

    def __init__(self) -> None:
        self.queues: dict[Shard, ShardQueue] = {}

    def queue_of(self, replica: Replica) -> ShardQueue:
        """Return the replica's queue, and create it if necessary."""
        shard_queue = self.queues.get(replica.shard)
        if shard_queue is None or shard_queue.replica is not replica:
            shard_queue = ShardQueue(replica)
            self.queues[replica.shard] = shard_queue
        return shard_queue

    def are_free(self, replica: Replica, wanted: Locks) -> bool:
        """Return True if no lock or claim conflicts with `wanted`."""
        shard_queue = self.queues.get(replica.shard)
        if shard_queue is None:
            return not replica.machine.transactions.locks.conflicts(wanted)
        return not shard_queue.conflicts(wanted, None)

    def try_claim(self, replica: Replica, wanted: Locks, me: Txn) -> bool:
        """Claim the locks for a transaction. Return False if it must wait instead."""
        shard_queue = self.queue_of(replica)
        if len(shard_queue.queue) or shard_queue.conflicts(wanted, me):
            return False
        shard_queue.claim(me, wanted)
        return True

    def release(self, replica: Replica, me: Txn) -> None:
        """Release the transaction's claim, because its prepare was applied or will not be proposed."""
        shard_queue = self.queues.get(replica.shard)
        if shard_queue is not None and me in shard_queue.claims:
            shard_queue.claims.release(me)
            shard_queue.wake()
