"""The lock queue of each shard, and the claims of transactions whose prepares are not applied yet.

These are the steps of `lock_wait_queue` that never wait. They are separate because they are compiled.

An entry need not wait for a transaction whose release is ahead of it in the log. This only saves time: the
state machine checks the locks again when it applies the entry.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from kvnode.codec.messages import ResolveCommand
from kvnode.concurrency.prepare_queue import PrepareQueue
from kvnode.protocol.two_phase_commit.lock_queue import LockQueue, Waiter
from kvnode.protocol.two_phase_commit.locks import WORK_COUNTED_MIN, Locks, LockTable
from kvnode.runtime.waiters import resolve
from kvnode.scheduling.scheduler import Scheduler
from kvnode.scheduling.shared_limit import SharedLimit
from kvnode.shard.budget import read_cost
from kvnode.shard.evaluate import effects_of, written_keys
from kvnode.shard.replica import Replica
from kvnode.shard.version import Version
from kvnode.types import Shard, Txn

_CLAIM_WORK: Final = 4
"""The work of claiming one lock. The claims of woken waiters come last, so it is charged in advance."""


class ShardQueue:
    """The lock queue and claims of one shard. It is notified when locks are released."""

    def __init__(self, replica: Replica, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._is_wake_deferred = False
        self._deferred: list[Txn] = []
        """The transactions that wait for the lock check budget before they join `queue`, oldest first."""
        self.replica = replica
        self.queue = LockQueue()
        self.prepares = PrepareQueue(replica)
        self.claims = LockTable()
        """The locks promised to dequeued transactions whose prepares are not applied yet."""
        self.releasing: dict[Txn, ResolveCommand | None] = {}
        """The transactions whose outcome is proposed but not applied. None stands for a decision."""
        self.waiters = SharedLimit("requests are waiting for locks", shard=replica.shard)
        """The count of queued requests and of reads that wait for a transaction to finish."""

    def conflicts(self, wanted: Locks, me: Txn | None) -> tuple[Txn, ...]:
        """Return the transactions other than `me` whose locks or claims conflict with `wanted`."""
        locks = self.replica.machine.transactions.locks
        wanted = self._upgraded(wanted)
        held = self._holders(wanted, me)
        claimed = self.claims.conflicts(wanted, me)
        if work := locks.take_work() + self.claims.take_work():
            self._scheduler.charge_locks(work)
        return held + claimed if claimed else held

    def _upgraded(self, wanted: Locks) -> Locks:
        """Return the locks with exclusive ones for the keys that have blocked eventual writes.

        Such a write is applied only when its key has no lock, so overlapping shared locks would starve it.
        """
        blocked = self.replica.machine.eventual.blocked
        if not blocked:
            return wanted
        return Locks(wanted.writes + tuple(blocked.covered_by(wanted)), wanted.reads, wanted.ranges)

    def _holders(self, wanted: Locks, me: Txn | None) -> tuple[Txn, ...]:
        holders = self.replica.machine.transactions.locks.conflicts(wanted, me)
        # A read queues under a priority without an id. It takes no entry, so it must see the release applied.
        if holders and self.releasing and (me is None or len(me.id)):
            return tuple([txn for txn in holders if txn not in self.releasing])
        return holders

    def on_release_proposed(self, txn: Txn, command: ResolveCommand | None) -> None:
        """Let the writes that wait for the transaction follow its last entry, which is in the log now."""
        self.releasing[txn] = command
        self.wake()

    def committed_version(self, key: bytes) -> Version | None:
        """Return the version that a proposed resolution gives the locked key, if there is one.

        The transaction's commit is certain even if that entry is lost. This does not hold for a decision.
        """
        machine = self.replica.machine
        transactions = machine.transactions
        for txn in transactions.locks.conflicts(Locks(reads=(key,))):
            command = self.releasing.get(txn)
            if command is not None and command.commit:
                prepared = transactions.prepared[txn]
                branch = prepared.part.then if command.succeeded else prepared.part.otherwise
                operations = [operation for operation in branch if key in written_keys([operation])]
                for write in effects_of(operations, machine.rows, {}):
                    version = write.staged_version(prepared.index, command.committed_at)
                    self._scheduler.charge(len(branch) + read_cost(key, len(version.value or b"")))
                    return version
        return None

    def count_ahead(self, wanted: Locks) -> int:
        """Count the waiting transactions that conflict with `wanted`."""
        if not len(self.queue):
            return 0
        count = self.queue.count_ahead(wanted)
        self._scheduler.charge_locks(self.queue.take_work())
        return count

    def keep_place(self, me: Txn) -> None:
        """Hold back all younger waiters until the transaction is queued, has a claim, or releases its place.

        The lock check budget is used up, so it is unknown which of them conflict with it.
        """
        at = bisect_left(self._deferred, me)
        if at == len(self._deferred) or self._deferred[at] != me:
            self._deferred.insert(at, me)

    def give_up_place(self, me: Txn) -> None:
        """Undo `keep_place`, if the transaction still has its place."""
        if self._remove_deferred(me):
            self.wake()

    def _remove_deferred(self, me: Txn) -> bool:
        at = bisect_left(self._deferred, me)
        if at == len(self._deferred) or self._deferred[at] != me:
            return False
        del self._deferred[at]
        return True

    def is_behind_deferred(self, age: Txn) -> bool:
        """Return True if an older transaction keeps its place."""
        return len(self._deferred) > 0 and self._deferred[0] < age

    def _may_proceed(self, waiter: Waiter) -> bool:
        if self.is_behind_deferred(waiter.age):
            return False
        locks = self.replica.machine.transactions.locks
        if waiter.blocker is not None:
            txn, held = waiter.blocker
            if (locks.held(txn) is held and txn not in self.releasing) or self.claims.held(txn) is held:
                return False
        if not self._scheduler.has_lock_check_budget:
            self._defer_wake()
            return False
        table = locks
        wanted = self._upgraded(waiter.wanted)
        holders = self._holders(wanted, waiter.me)
        if not holders:
            table = self.claims
            holders = table.conflicts(wanted, waiter.me)
        work = locks.take_work() + self.claims.take_work()
        if holders:  # The last one is likely to release its locks last.
            waiter.blocker = (holders[-1], table.held(holders[-1]))
        elif waiter.wanted.count >= WORK_COUNTED_MIN:
            work += _CLAIM_WORK * waiter.wanted.count
        self._scheduler.charge_locks(work)
        return not holders

    def claim(self, me: Txn, wanted: Locks) -> None:
        """Claim the locks, so that other requests do not propose entries that would fail on them.

        Duplicates of one request may arrive concurrently. They share the claim, and the log deduplicates
        them.
        """
        if me not in self.claims and not self.claims.conflicts(wanted):
            self.claims.add(me, wanted)

    def wake(self) -> None:
        """Wake the waiters whose locks are free. If that is much work, a later iteration continues it."""
        if self._is_wake_deferred or not len(self.queue):
            return
        if not self._scheduler.has_lock_check_budget:
            self._defer_wake()
            return
        for waiter in self.queue.take_next(self._may_proceed):
            if waiter.me is not None:
                self.claim(waiter.me, waiter.wanted)
            resolve(waiter.token, None)
        self._scheduler.charge_locks(self.queue.take_work() + self.claims.take_work())
        if len(self.queue) and not self.replica.waiters.is_closed:
            self.replica.waiters.for_end(self)

    def _defer_wake(self) -> None:
        if not self._is_wake_deferred:
            self._is_wake_deferred = True
            self._scheduler.defer("", "wake", self._resume_wake)

    def _resume_wake(self) -> None:
        self._is_wake_deferred = False
        self.wake()

    def add(self, waiter: Waiter) -> None:
        """Queue a waiter, and wake it if it can proceed."""
        self.replica.waiters.for_end(self)
        self.queue.add(waiter)
        if waiter.me is not None:
            self._remove_deferred(waiter.me)
        self._scheduler.charge_locks(self.queue.take_work())
        self.wake()

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter. Those behind a woken write follow later, when that write has been proposed."""
        self.queue.remove(waiter)
        if waiter.me is None and waiter.is_next and len(self.queue):
            self._defer_wake()

    def done(self) -> bool:
        """Return False, because the queue always wants to be notified. See `protocol.waiter.Waiter`."""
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

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.queues: dict[Shard, ShardQueue] = {}

    def queue_of(self, replica: Replica) -> ShardQueue:
        """Return the replica's queue, and create it if necessary."""
        shard_queue = self.queues.get(replica.shard)
        if shard_queue is None or shard_queue.replica is not replica:
            shard_queue = ShardQueue(replica, self._scheduler)
            self.queues[replica.shard] = shard_queue
        return shard_queue

    def are_free(self, replica: Replica, wanted: Locks) -> bool:
        """Return True if no lock or claim conflicts with `wanted`."""
        shard_queue = self.queues.get(replica.shard)
        if shard_queue is None:
            locks = replica.machine.transactions.locks
            holders = locks.conflicts(wanted)
            self._scheduler.charge_locks(locks.take_work())
            return not holders
        return not shard_queue.conflicts(wanted, None)

    def try_claim(self, replica: Replica, wanted: Locks, me: Txn) -> bool:
        """Claim the locks for a transaction. Return False if it must wait instead.

        The caller must call `release` in either case, because the transaction may keep a place in the queue.
        """
        shard_queue = self.queue_of(replica)
        if not self._scheduler.has_lock_check_budget:
            shard_queue.keep_place(me)
            return False
        if len(shard_queue.queue) or shard_queue.is_behind_deferred(me) or shard_queue.conflicts(wanted, me):
            return False
        shard_queue.claim(me, wanted)
        shard_queue.give_up_place(me)
        return True

    def has_claim(self, replica: Replica, me: Txn) -> bool:
        """Return True if the transaction has a claim in this shard."""
        return me in self.queue_of(replica).claims

    def on_release_ended(self, replica: Replica, txn: Txn) -> None:
        """Undo `ShardQueue.on_release_proposed`, because the entry was applied or may be lost."""
        shard_queue = self.queues.get(replica.shard)
        if shard_queue is not None:
            shard_queue.releasing.pop(txn, None)

    def release(self, replica: Replica, me: Txn) -> None:
        """Release the transaction's claim, because its prepare was applied or will not be proposed."""
        shard_queue = self.queues.get(replica.shard)
        if shard_queue is None:
            return
        shard_queue.give_up_place(me)
        if me in shard_queue.claims:
            shard_queue.claims.release(me)
            shard_queue.wake()
