"""Queues read-modify-write transactions on contended keys, so that they run one at a time.

When optimistic transactions collide on a key, one commits and all others must retry. A transaction that has
failed once therefore asks for a *reservation* on the key, called `Turn` in kv.proto. The leader answers one
reserved read at a time, and the next one when that transaction has finished.

A reservation is only a hint in the leader's memory and is not needed for safety. Commits still validate their
reads, and writes without a reservation are not blocked. If the holder dies or is slow, its reservation
expires, which costs at most one failed attempt. TiKV's in-memory pessimistic locks and CockroachDB's
unreplicated locks use the same idea.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field

from kvcommon.key_text import quote_key
from kvnode import limits
from kvnode.codec.messages import Turn
from kvnode.concurrency.wait_estimate import estimate_hold_time
from kvnode.errors import Conflict, NoLeader, Overloaded
from kvnode.observability.activity import Activity
from kvnode.observability.stages import ADMISSION, LOCK_WAIT
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_change
from kvnode.runtime.waiters import resolve
from kvnode.shard.replica import Replica
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Seconds, Shard

RESERVATION_TTL: Seconds = 0.5
"""The lifetime of a reservation, which bounds the delay that a dead client causes."""
WAIT_MAX: Seconds = 1.0
"""The longest wait of one call in the queue. It lets a client notice a frozen leader quickly.

A client that retries reports how long it has waited, and so keeps its position.
"""


@dataclass(slots=True, eq=False)
class _Waiter:
    """A transaction that waits for a reservation."""

    transaction: bytes
    since: Seconds
    future: asyncio.Future[None]


@dataclass(slots=True, eq=False)
class _KeyQueue:
    """The holder of one key's reservation and the transactions that wait for it."""

    shard: Shard
    holder: bytes = b""
    began: Seconds = 0.0
    hold_time: Seconds = 0.0
    """An optimistic estimate of how long a reservation is held."""
    waiters: list[_Waiter] = field(default_factory=list)
    timer: asyncio.TimerHandle | None = None


class ContentionQueue:
    """The reservations on keys of the shards that this node leads."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, check_serving: Callable[[], None], activity: Activity
    ) -> None:
        self._loop = loop
        self._check_serving = check_serving
        self._activity = activity
        self._queues: dict[bytes, _KeyQueue] = {}
        self._held: dict[bytes, list[bytes]] = {}
        """The keys that each transaction has reserved."""

    def queues(self) -> list[tuple[Shard, bytes, int, Seconds]]:
        """Return the shard, key, queue length and hold time of each reserved key, longest queue first."""
        found = [
            (queue.shard, key, len(queue.waiters), queue.hold_time) for key, queue in self._queues.items()
        ]
        return sorted(found, key=lambda item: -item[2])

    def applies_to(self, key: bytes, turn: Turn) -> bool:
        """Return True if a read with this `Turn` must go through the queue."""
        return turn.wait or turn.over or key in self._queues

    async def acquire(self, replica: Replica, key: bytes, turn: Turn, context: RequestContext) -> None:
        """Wait until the transaction may read the key, and reserve the key if `turn.wait` is set.

        Raises:
            Conflict: Another transaction has the reservation, and either `turn.wait` is not set or `WAIT_MAX`
                has passed.
            Overloaded: The queue is full, or the estimated wait exceeds the transaction's remaining time.
            NoLeader: This node lost the leadership during the wait.
        """
        queue = self._queues.get(key)
        transaction = turn.transaction
        if queue is not None and queue.holder != transaction:
            if not turn.wait:
                raise self._conflict(replica, key, context)
            context.timeline.enter(LOCK_WAIT)
            context.timeline.wait_for_key(key, len(queue.waiters))
            self._activity.on_lock_wait(key, context.known_user)
            with context.long_wait:
                await self._wait(queue, replica, key, turn, context)
            context.timeline.enter(ADMISSION)
        elif turn.wait:
            if queue is None:
                queue = _KeyQueue(replica.shard)
                self._queues[key] = queue
                self._grant(queue, key, transaction)
            self.prolong(key, transaction)

    async def _wait(
        self, queue: _KeyQueue, replica: Replica, key: bytes, turn: Turn, context: RequestContext
    ) -> None:
        self._check_serving()
        now = self._loop.time()
        shard = replica.shard
        waiter = _Waiter(turn.transaction, now - turn.waited_ms / 1000, self._loop.create_future())
        position = bisect_right(queue.waiters, waiter.since, key=lambda other: other.since)
        ahead = 1 + position
        within = turn.within_ms / 1000 if turn.within_ms else context.deadline - now
        limits.admit(
            len(queue.waiters) + 1,
            limits.RESERVATIONS_PER_KEY_MAX,
            f"transactions are queued for key {quote_key(key)}",
            shard=shard,
        )
        if ahead * queue.hold_time > within:
            busy = (
                f"{ahead} transactions are queued for key {quote_key(key)}, "
                f"and the estimated wait of {ahead * queue.hold_time:.1f} s exceeds the timeout"
            )
            error = Overloaded(f"{busy}; nothing was read, try again later", shard=shard)
            error.retry_after_ms = int(1000 * ahead * queue.hold_time)
            raise error
        queue.waiters.insert(position, waiter)
        until = min(context.deadline, now + WAIT_MAX)
        try:
            await wait_for_change(waiter.future, until, [replica.waiters], ShardWaiters.for_leader)
        except BaseException:
            if queue.holder == waiter.transaction:
                self._grant_next(queue, key)
            raise
        finally:
            if waiter in queue.waiters:
                queue.waiters.remove(waiter)
        if queue.holder != waiter.transaction:
            if replica.takes_proposals:
                raise self._conflict(replica, key, context)
            raise NoLeader(f"shard {shard}: this node is no longer the leader; try again", shard=shard)

    def _conflict(self, replica: Replica, key: bytes, context: RequestContext) -> Conflict:
        """Count a conflict, and return its error."""
        self._activity.on_conflict(key, context.known_user)
        return Conflict(
            f"other transactions are queued for key {quote_key(key)}; retry the transaction",
            shard=replica.shard,
        )

    def prolong(self, key: bytes, transaction: bytes) -> None:
        """Restart the reservation's timer, so that the read itself does not use up the holder's time."""
        queue = self._queues.get(key)
        if queue is not None and queue.holder == transaction:
            if queue.timer is not None:
                queue.timer.cancel()
            queue.timer = self._loop.call_later(RESERVATION_TTL, self._grant_next, queue, key)

    def release(self, transaction: bytes, shard: Shard | None = None) -> None:
        """Release the transaction's reservations in one shard, or in all shards if `shard` is None."""
        for key in tuple(self._held.get(transaction, ())):
            queue = self._queues[key]
            if shard in (None, queue.shard):
                self._grant_next(queue, key)

    def release_key(self, key: bytes, transaction: bytes) -> None:
        """Release the key's reservation if the transaction has it."""
        queue = self._queues.get(key)
        if queue is not None and queue.holder == transaction:
            self._grant_next(queue, key)

    def _grant(self, queue: _KeyQueue, key: bytes, transaction: bytes) -> None:
        queue.holder = transaction
        queue.began = self._loop.time()
        self._held.setdefault(transaction, []).append(key)

    def _grant_next(self, queue: _KeyQueue, key: bytes) -> None:
        """End the current reservation and grant it to the next waiter, if there is one."""
        if queue.timer is not None:
            queue.timer.cancel()
        took = self._loop.time() - queue.began
        queue.hold_time = estimate_hold_time(queue.hold_time, took)
        held = self._held.get(queue.holder)
        if held is not None:
            held.remove(key)
            if not held:
                del self._held[queue.holder]
        if not queue.waiters:
            del self._queues[key]
            return
        waiter = queue.waiters.pop(0)
        self._grant(queue, key, waiter.transaction)
        self.prolong(key, waiter.transaction)
        resolve(waiter.future, None)
