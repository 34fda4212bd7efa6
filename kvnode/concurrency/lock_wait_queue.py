"""Makes requests wait for the locks of transactions, and prevents deadlocks with wound-wait.

An older transaction pushes the younger ones that block it, and a younger one waits. The locks are part of the
shard's replicated state. The queues are only in memory and need not survive a restart.

Invariants:
- A transaction waits indefinitely only for an older one (`protocol/two_phase_commit/locks.py`).
- The request that has waited longest proceeds first.
- A strong read waits only for prepares at or below its read index, so later transactions cannot starve it. A
  read of several rows also waits for a later prepare if it saw a newer row, because the rows would otherwise
  be inconsistent. Every read waits for a deletion in steps, whose keys are inconsistent until it ends.
- Every check of locks is charged to the scheduler. Once their budget is used up, further checks wait for a
  later iteration of the event loop (invariant 48). A transaction keeps its place during that wait, so no
  younger waiter overtakes it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from kvcommon.key_text import quote_key
from kvnode import limits
from kvnode.concurrency.lock_claims import LockClaims, ShardQueue
from kvnode.concurrency.prepare_queue import Demand
from kvnode.concurrency.wait_estimate import estimate_hold_time
from kvnode.errors import DeadlineExpired, NoLeader, Overloaded
from kvnode.observability.activity import Activity
from kvnode.observability.stages import ADMISSION, LOCK_WAIT, REPLY
from kvnode.protocol.two_phase_commit.lock_queue import Waiter
from kvnode.protocol.two_phase_commit.locks import Interval, Locks, deletion_of, wounded_by
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_change
from kvnode.scheduling.scheduler import Scheduler
from kvnode.shard.replica import Replica
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Hlc, Index, Seconds, Shard, Txn

WOUND_AFTER: Seconds = 0.05
"""The minimum time that an older transaction lets a younger one finish before it pushes it."""
WOUND_AFTER_HOLD_TIMES = 4
"""The same delay as a multiple of the mean hold time, because all transactions take longer on a busy node."""
HOLD_TIME_WEIGHT = 0.1
DEFERRED_CHECKS_PER_ITERATION = 8


class LockWaitQueue:
    """The lock queues of all shards on this node."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], Hlc],
        check_serving: Callable[[], None],
        push: Callable[[Shard, Txn], None],
        scheduler: Scheduler,
        activity: Activity,
    ) -> None:
        """Create the queues. `check_serving` must raise an error if the node is stopping."""
        self._loop = loop
        self._clock = clock
        self._check_serving = check_serving
        self._scheduler = scheduler
        self._activity = activity
        self.claims = LockClaims(scheduler)
        self.queues = self.claims.queues
        self.mean_hold_time: Seconds = 0.0
        """The moving average of the time from a transaction's first lock to its decision."""
        self._best_hold_time: Seconds = 0.0
        """An optimistic estimate of the same time."""
        self.push = push
        """Resolves a prepared transaction, and aborts it if it lacks a vote. See `Pushes.push`."""

    def waiting(self, shard: Shard) -> int:
        """Return the number of requests that wait for locks in the shard."""
        shard_queue = self.queues.get(shard)
        return shard_queue.waiters.total if shard_queue else 0

    def on_decided(self, took: Seconds) -> None:
        """Record the time from a locally coordinated transaction's first lock to its decision."""
        self.mean_hold_time += HOLD_TIME_WEIGHT * (took - self.mean_hold_time)
        self._best_hold_time = estimate_hold_time(self._best_hold_time, took)

    def check_expected_wait(self, replica: Replica, wanted: Locks, until: Seconds) -> None:
        """Raise `Overloaded` with a retry delay if the estimated wait for these locks ends after `until`."""
        shard_queue = self.queues.get(replica.shard)
        count = shard_queue.count_ahead(wanted) if shard_queue else 0
        wait = count * self._best_hold_time
        if count and self._loop.time() + wait > until:
            busy = (
                f"{count} transactions are waiting for the same keys, "
                f"and the estimated wait of {wait:.1f} s exceeds the timeout"
            )
            error = Overloaded(f"shard {replica.shard}: {busy}; nothing was stored", shard=replica.shard)
            error.retry_after_ms = int(wait * 1000)
            raise error

    def waited_for(self, shard: Shard) -> Counter[bytes]:
        """Return the number of queued writes and transactions for each key of the shard."""
        shard_queue = self.queues.get(shard)
        waiters = shard_queue.queue if shard_queue else ()
        return Counter(key for waiter in waiters for key in (*waiter.wanted.writes, *waiter.wanted.reads))

    def forget_departed(self, replicas: Mapping[Shard, Replica]) -> None:
        """Drop the queues of replicas that are not in `replicas`, so that those replicas can be freed."""
        for shard, shard_queue in list(self.queues.items()):
            if replicas.get(shard) is not shard_queue.replica:
                del self.queues[shard]

    # ---- strong writes and prepares ------------------------------------------------------------------------

    def new_priority(self) -> Txn:
        """Return the wound-wait priority of a request that arrives now and is not a transaction."""
        return Txn(self._clock(), b"")

    async def until_free(
        self, replica: Replica, wanted: Locks, context: RequestContext, age: Txn, me: Txn | None = None
    ) -> None:
        """Wait until no lock or claim conflicts with `wanted`.

        `age` is the request's priority in the queue, and it may wound younger transactions. `me` is the
        transaction that wants the locks, if any. It stops waiting if it is resolved in this shard. After the
        wait it has a claim on the locks until `LockClaims.release` is called.

        Raises:
            DeadlineExpired: The deadline expired. The message names the lock holder.
            NoLeader: This node is no longer the leader.
            Overloaded: Too many requests are waiting.
        """
        shard_queue = self.claims.queue_of(replica)
        try:
            await self._until_free(shard_queue, wanted, context, age, me)
        finally:
            if me is not None:
                shard_queue.give_up_place(me)

    async def _until_free(
        self, shard_queue: ShardQueue, wanted: Locks, context: RequestContext, age: Txn, me: Txn | None
    ) -> None:
        replica = shard_queue.replica
        await self._until_budget_to_join(shard_queue, context, me)
        if me is None and not shard_queue.conflicts(wanted, None):
            return
        if me is not None and self.claims.try_claim(replica, wanted, me):
            return
        wound_at = self._loop.time() + max(WOUND_AFTER, WOUND_AFTER_HOLD_TIMES * self.mean_hold_time)
        deadline = context.deadline
        context.timeline.enter(LOCK_WAIT)
        keys = (*wanted.writes, *wanted.reads)
        hot_key = next((key for key in keys if shard_queue.conflicts(Locks(writes=(key,)), me)), b"")
        context.timeline.wait_for_key(hot_key, len(shard_queue.queue))
        # Without a contended key, one of the ranges is locked.
        ranges = wanted.ranges[0] if len(wanted.ranges) == 1 else Interval(b"", None)
        self._activity.on_lock_wait(hot_key or ranges, context.known_user)
        while True:
            if me is not None and replica.machine.transactions.outcome_of(me) is not None:
                return
            now = self._loop.time()
            if now >= deadline:
                raise DeadlineExpired(
                    self._timeout_message(replica, shard_queue.conflicts(wanted, me))
                    + "; nothing was stored",
                    shard=replica.shard,
                )
            _check_leader(replica)
            if now >= wound_at:
                for holder in wounded_by(age, shard_queue.conflicts(wanted, me)):
                    self.push(replica.shard, holder)
            until = wound_at if now < wound_at else deadline
            with self._admitted(shard_queue, context):
                if await self._wait_in_queue(shard_queue, age, wanted, me, min(until, deadline)):
                    break
            await self._until_budget_to_join(shard_queue, context, me)
        context.timeline.enter(ADMISSION)

    async def until_granted(self, shard_queue: ShardQueue, demand: Demand, context: RequestContext) -> None:
        """Wait until the shard has capacity for a prepare. The errors are those of `until_free`.

        The caller must call `PrepareQueue.release` however the wait ends.
        """
        replica = shard_queue.replica
        context.timeline.enter(LOCK_WAIT)
        while not demand.is_granted:
            shard_queue.prepares.release(demand)
            if self._loop.time() >= context.deadline:
                raise DeadlineExpired(
                    f"shard {replica.shard}: the deadline expired while too many other transactions were "
                    "prepared; nothing was stored"
                )
            _check_leader(replica)
            with self._admitted(shard_queue, context):
                future: asyncio.Future[None] = self._loop.create_future()
                shard_queue.prepares.add(demand, future)
                await wait_for_change(future, context.deadline, [replica.waiters], ShardWaiters.for_leader)
        context.timeline.enter(ADMISSION)

    def tick(self) -> None:
        """Push the transactions that keep older ones from finding prepare capacity. See `prepare_queue`."""
        for shard, shard_queue in self.queues.items():
            if shard_queue.prepares.waiting:
                for holder in shard_queue.prepares.on_tick(shard_queue.queue):
                    self.push(shard, holder)

    # ---- reads ---------------------------------------------------------------------------------------------

    async def until_readable(
        self, replica: Replica, keys: bytes | Interval, index: Index, context: RequestContext
    ) -> None:
        """Wait until no transaction that was prepared at or below `index` has a write lock on `keys`.

        Raise `DeadlineExpired`, which names the lock holder, if the deadline expires first.
        """
        await self._until_lock_check_budget(context)
        blocking = self._blocking(replica, keys, index)
        if not blocking:
            return
        context.timeline.enter(LOCK_WAIT)
        self._activity.on_lock_wait(keys, context.known_user)
        while blocking:
            if self._loop.time() >= context.deadline:
                raise DeadlineExpired(self._timeout_message(replica, blocking), shard=replica.shard)
            await self._until_release(replica, context)
            while blocking[-1] in replica.machine.transactions.locks and self._loop.time() < context.deadline:
                await self._until_release(replica, context)
            await self._until_lock_check_budget(context)
            blocking = self._blocking(replica, keys, index)
        context.timeline.enter(REPLY)

    def first_blocked(
        self, replica: Replica, targets: Sequence[bytes | Interval], index: Index
    ) -> bytes | Interval | None:
        """Return the first of the targets for which `until_readable` would wait, if there is one."""
        locks = replica.machine.transactions.locks
        written = locks.writers_by_target(targets)
        self._scheduler.charge_locks(locks.take_work())
        for target, writers in written:
            if self._prepared_up_to(replica, writers, index):
                return target
        return None

    def _blocking(self, replica: Replica, keys: bytes | Interval, index: Index) -> tuple[Txn, ...]:
        wanted = Locks(reads=(keys,)) if isinstance(keys, bytes) else Locks(ranges=(keys,))
        return self._prepared_up_to(replica, self._writers(replica, wanted), index)

    @staticmethod
    def _prepared_up_to(replica: Replica, writers: Sequence[Txn], index: Index) -> tuple[Txn, ...]:
        transactions = replica.machine.transactions
        return tuple(txn for txn in writers if transactions.locked_since(txn) <= index)

    def _writers(self, replica: Replica, wanted: Locks) -> tuple[Txn, ...]:
        """Return the transactions with write locks on `wanted`."""
        locks = replica.machine.transactions.locks
        writers = locks.conflicts(Locks((), wanted.writes + wanted.reads, wanted.ranges))
        self._scheduler.charge_locks(locks.take_work())
        return writers

    def lowest_prepare_index(self, replica: Replica, wanted: Locks) -> Index | None:
        """Return the lowest prepare index of the transactions with write locks on `wanted`, if any."""
        transactions = replica.machine.transactions
        if not transactions.locks:
            return None
        return min((transactions.locked_since(txn) for txn in self._writers(replica, wanted)), default=None)

    # ---- waiting -------------------------------------------------------------------------------------------

    async def _until_lock_check_budget(self, context: RequestContext) -> None:
        """Wait for a later iteration if the checks of locks have used up this one."""
        if not self._scheduler.has_lock_check_budget:
            work = limits.REQUESTS_WORK_MAX // DEFERRED_CHECKS_PER_ITERATION
            await self._scheduler.reserve(context.flow, "locks", work, context.timeline)

    async def _until_budget_to_join(
        self, shard_queue: ShardQueue, context: RequestContext, me: Txn | None
    ) -> None:
        if me is not None and not self._scheduler.has_lock_check_budget:
            shard_queue.keep_place(me)
        await self._until_lock_check_budget(context)

    async def _wait_in_queue(
        self, shard_queue: ShardQueue, age: Txn, wanted: Locks, me: Txn | None, until: Seconds
    ) -> bool:
        """Wait in the queue for the locks. Return False if `until` passes or the leader changes first."""
        replica = shard_queue.replica
        future: asyncio.Future[None] = self._loop.create_future()
        waiter = Waiter(age, wanted, me, future)
        shard_queue.add(waiter)
        try:
            await wait_for_change(future, until, [replica.waiters], ShardWaiters.for_leader)
        except BaseException:
            if waiter.is_next and me is not None:
                self.claims.release(replica, me)
            raise
        finally:
            shard_queue.remove(waiter)
        return waiter.is_next

    async def _until_release(self, replica: Replica, context: RequestContext) -> None:
        """Wait until a transaction in the shard is resolved, the leader changes, or the deadline expires."""
        kinds = (ShardWaiters.for_end, ShardWaiters.for_leader)
        with self._admitted(self.claims.queue_of(replica), context):
            await wait_for_change(self._loop.create_future(), context.deadline, [replica.waiters], *kinds)

    @contextmanager
    def _admitted(self, shard_queue: ShardQueue, context: RequestContext) -> Iterator[None]:
        """Park the request and count it as a waiter. Raise `Overloaded` if the shard has too many."""
        self._check_serving()
        shard_queue.waiters.acquire(context.flow, limits.LOCK_WAITERS_PER_SHARD_MAX)
        try:
            with context.long_wait:
                yield
        finally:
            shard_queue.waiters.release(context.flow)

    def _timeout_message(self, replica: Replica, holders: tuple[Txn, ...]) -> str:
        expired = f"shard {replica.shard}: the deadline expired"
        if not holders:
            return f"{expired} while older transactions were waiting for the requested keys"
        if holders[0] == deletion_of(holders[0].id):
            return f"{expired} while a large range of {quote_key(holders[0].id)} was being deleted"
        prepared = replica.machine.transactions.prepared.get(holders[0])
        anchor = f" (its anchor is shard {prepared.command.anchor})" if prepared else ""
        more = f" and {len(holders) - 1} more" if len(holders) > 1 else ""
        return f"{expired} while transaction {holders[0]}{anchor}{more} held a lock on the requested keys"


def _check_leader(replica: Replica) -> None:
    if not replica.takes_proposals:
        raise NoLeader(
            f"shard {replica.shard}: this node is no longer the leader; try again", shard=replica.shard
        )
