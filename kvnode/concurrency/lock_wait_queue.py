"""Waiting for the locks of transactions, on the node that wants something done.

Owns who waits, in which order they go on, and wound-wait: an older transaction has younger ones that are in its way pushed, a
younger one waits. The locks themselves are in the shard's replicated state; here nothing survives, and nothing need.

Invariants: whoever waits for ever waits for somebody older (`protocol/two_phase_commit/locks.py`); who waited longest goes on
first; a strong read waits only for votes at or below its index, so later transactions cannot hold it up. (A read of several
rows also waits for a later vote, where a row that it saw is newer than that vote: else the rows would be no one state.)
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from kvnode import limits
from kvnode.concurrency.wait_estimate import estimate_hold_time
from kvnode.errors import DeadlineExpired, NoLeader, Overloaded
from kvnode.observability.stages import ADMISSION, LOCK_WAIT, REPLY
from kvnode.protocol.two_phase_commit.lock_queue import LockQueue, Waiter
from kvnode.protocol.two_phase_commit.locks import Interval, Locks, LockTable, wounded_by
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_change
from kvnode.runtime.waiters import resolve
from kvnode.shard.replica import Replica
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Hlc, Index, Seconds, Shard, Txn

WOUND_AFTER: Seconds = 0.05
"""How long an older transaction waits at least for a younger one that may be about to end, before it has it pushed."""
WOUND_AFTER_PACES = 4
"""The same, in what a transaction takes here lately: on a busy node all take longer."""
PACE_WEIGHT = 0.1


class _Line:
    """The queue of one shard with what is as good as locked in it. As a token it hears of locks that were given back."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.queue = LockQueue()
        self.claims = LockTable()
        """Of transactions whose turn it is, and whose votes are on their way through the log."""
        self.waiters = limits.SharedLimit("requests wait for transactions", shard=replica.shard)
        """Counts the requests in the queue, and the reads that wait for the end of a transaction."""

    def conflicts(self, wanted: Locks, me: Txn | None) -> tuple[Txn, ...]:
        """Who is in the way of `wanted`."""
        locks = self.replica.machine.transactions.locks
        claims = self.claims
        if not locks and not claims:
            return ()
        return locks.conflicts(wanted, me) + claims.conflicts(wanted, me)

    def claim(self, me: Txn, wanted: Locks) -> None:
        """Nobody else need try the same locks. (The same request may be here twice at once: the log tells them apart.)"""
        if me not in self.claims and not self.claims.conflicts(wanted):
            self.claims.take(me, wanted)

    def wake(self) -> None:
        """Has those go on who can."""
        for waiter in self.queue.take_next(lambda wanted, me: not self.conflicts(wanted, me)):
            if waiter.me is not None:
                self.claim(waiter.me, waiter.wanted)
            resolve(waiter.token, None)
        if len(self.queue):
            self.replica.waits.for_end(self)

    def done(self) -> bool:
        """Never: see `tokens.Token`."""
        return False

    def set_result(self, _: object, /) -> None:
        """Something was given back."""
        self.wake()

    def set_exception(self, error: object, /) -> None:
        """Nothing will be given back here any more: each looks for itself."""
        for waiter in self.queue:
            resolve(waiter.token, None)


class LockWaitQueue:
    """Of one node, over all its shards."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Callable[[], Hlc],
        check_serving: Callable[[], None],
        push: Callable[[Shard, Txn], None],
    ) -> None:
        """`check_serving` raises where it would be in vain to wait: the node stops."""
        self._loop = loop
        self._clock = clock
        self._check_serving = check_serving
        self.lines: dict[Shard, _Line] = {}
        self.pace: Seconds = 0.0
        """What a transaction takes from its turn to its decision, in the mean of the latest."""
        self._best: Seconds = 0.0
        """The same at best."""
        self.push = push
        """Has a transaction that is prepared in the shard decided, as an abort if it must be; see `Pushes.push`."""

    def waiting(self, shard: Shard) -> int:
        """How many wait for locks of the shard."""
        line = self.lines.get(shard)
        return line.waiters.total if line else 0

    def on_decided(self, took: Seconds) -> None:
        """A transaction that this node coordinates took so long from its turn to its decision."""
        self.pace += PACE_WEIGHT * (took - self.pace)
        self._best = estimate_hold_time(self._best, took)

    def check_time(self, replica: Replica, wanted: Locks, until: Seconds) -> None:
        """Raises `Overloaded`, with a time to come back, if those that come first will take longer."""
        line = self.lines.get(replica.shard)
        count = line.queue.count_ahead(wanted) if line and len(line.queue) else 0
        wait = count * self._best
        if count and self._loop.time() + wait > until:
            busy = f"{count} transactions wait for the same keys, which takes some {wait:.1f} s"
            error = Overloaded(f"shard {replica.shard}: {busy}; nothing was stored", shard=replica.shard)
            error.retry_after_ms = int(wait * 1000)
            raise error

    def waited_for(self, shard: Shard) -> Counter[bytes]:
        """How many writes and transactions wait for each key of the shard."""
        line = self.lines.get(shard)
        waiters = line.queue if line else ()
        return Counter(key for waiter in waiters for key in (*waiter.wanted.writes, *waiter.wanted.reads))

    def forget_departed(self, replicas: Mapping[Shard, Replica]) -> None:
        """Drop the queues of replicas that are no longer among `replicas`, because a queue keeps its replica in memory."""
        for shard, line in list(self.lines.items()):
            if replicas.get(shard) is not line.replica:
                del self.lines[shard]

    def _line(self, replica: Replica) -> _Line:
        line = self.lines.get(replica.shard)
        if line is None or line.replica is not replica:
            line = self.lines[replica.shard] = _Line(replica)
        return line

    # ---- strong writes and votes ------------------------------------------------------------------------------------

    def age(self) -> Txn:
        """The age of a request that is not a transaction and arrives now."""
        return Txn(self._clock(), b"")

    def are_free(self, replica: Replica, wanted: Locks) -> bool:
        """Whether a write of `wanted` need not wait."""
        line = self.lines.get(replica.shard)
        if line is None:
            return not replica.machine.transactions.locks.conflicts(wanted)
        return not line.conflicts(wanted, None)

    async def until_free(
        self, replica: Replica, wanted: Locks, context: RequestContext, age: Txn, me: Txn | None = None
    ) -> None:
        """Waits until nothing is in the way of `wanted`. `me`: the transaction that wants to hold it. It may wound others, need
        not wait any more when it has ended here, and has a claim afterwards, until `give_back`.

        Raises `DeadlineExpired` naming who holds what, `NoLeader` when this node leads no more, `Overloaded`.
        """
        line = self._line(replica)
        if not line.conflicts(wanted, me) and (me is None or not len(line.queue)):
            if me is not None:
                line.claim(me, wanted)
            return
        wound_at = self._loop.time() + max(WOUND_AFTER, WOUND_AFTER_PACES * self.pace)
        latest = context.deadline
        context.timeline.enter(LOCK_WAIT)
        hot = next(
            (key for key in (*wanted.writes, *wanted.reads) if line.conflicts(Locks(writes=(key,)), me)), b""
        )
        context.timeline.wait_for_key(hot, len(line.queue))
        while True:
            if me is not None and replica.machine.transactions.end_of(me) is not None:
                return
            now = self._loop.time()
            if now >= latest:
                raise DeadlineExpired(
                    self._late(replica, line.conflicts(wanted, me)) + "; nothing was stored"
                )
            if not replica.takes_proposals:
                raise NoLeader(
                    f"shard {replica.shard}: this node no longer leads it; try again", shard=replica.shard
                )
            if me is not None and now >= wound_at:
                for holder in wounded_by(me, line.conflicts(wanted, me)):
                    self.push(replica.shard, holder)
            until = wound_at if me is not None and now < wound_at else latest
            with self._admitted(line, context):
                if await self._is_next(line, age, wanted, me, min(until, latest)):
                    break
        context.timeline.enter(ADMISSION)

    def give_back(self, replica: Replica, me: Txn) -> None:
        """The transaction's vote is in the log, where it has the locks, or it will not come."""
        line = self.lines.get(replica.shard)
        if line is not None and me in line.claims:
            line.claims.release(me)
            line.wake()

    # ---- reads ------------------------------------------------------------------------------------------------------

    async def until_readable(
        self, replica: Replica, what: bytes | Interval, index: Index, context: RequestContext
    ) -> None:
        """Waits until the transactions that had locked the key, or a key of the interval, for writing by a vote at or below
        `index` have ended on this replica. Raises `DeadlineExpired` naming them."""
        if not replica.machine.transactions.locks:
            return
        latest = context.deadline
        if not self.blocks(replica, what, index):
            return
        context.timeline.enter(LOCK_WAIT)
        while blocking := self._blocking(replica, what, index):
            if self._loop.time() >= latest:
                raise DeadlineExpired(self._late(replica, blocking))
            await self._until_release(replica, context)
        context.timeline.enter(REPLY)

    def blocks(self, replica: Replica, what: bytes | Interval, index: Index) -> bool:
        """Whether `until_readable` would wait."""
        return bool(replica.machine.transactions.locks) and bool(self._blocking(replica, what, index))

    @staticmethod
    def _blocking(replica: Replica, what: bytes | Interval, index: Index) -> tuple[Txn, ...]:
        transactions = replica.machine.transactions
        if isinstance(what, bytes):
            writer = transactions.locks.writer(what)
            writers: tuple[Txn, ...] = () if writer is None else (writer,)
        else:
            writers = tuple(dict.fromkeys(transactions.locks.writers_within(what)))
        return tuple(txn for txn in writers if transactions.prepared[txn].index <= index)

    @staticmethod
    def lowest_vote(replica: Replica, wanted: Locks) -> Index | None:
        """The index of the first vote, of those whose transactions are under way, to write anything of `wanted`."""
        transactions = replica.machine.transactions
        if not transactions.locks:
            return None
        reads = Locks((), wanted.writes + wanted.reads, wanted.ranges)
        return min(
            (transactions.prepared[txn].index for txn in transactions.locks.conflicts(reads)), default=None
        )

    async def until_quiet(
        self, replica: Replica, wanted: Locks, rounds_max: int, context: RequestContext
    ) -> bool:
        """Waits until nobody has locked anything of `wanted` for writing, at most so many times; False: still locked."""
        reads = Locks((), wanted.writes + wanted.reads, wanted.ranges)
        for _ in range(rounds_max):
            if not replica.machine.transactions.locks.conflicts(reads):
                return True
            if self._loop.time() >= context.deadline:
                break
            await self._until_release(replica, context)
        return not replica.machine.transactions.locks.conflicts(reads)

    # ---- waiting ----------------------------------------------------------------------------------------------------

    async def _is_next(self, line: _Line, age: Txn, wanted: Locks, me: Txn | None, until: Seconds) -> bool:
        """Waits for its turn in the line; False: it has not come by `until`, or the shard's leader has changed."""
        replica = line.replica
        future: asyncio.Future[None] = self._loop.create_future()
        waiter = Waiter(age, wanted, me, future)
        line.queue.add(waiter)
        replica.waits.for_end(line)
        line.wake()
        try:
            await wait_for_change(future, until, [replica.waits], ShardWaiters.for_leader)
        except BaseException:
            if waiter.is_next and me is not None:
                self.give_back(replica, me)
            raise
        finally:
            line.queue.remove(waiter)
        return waiter.is_next

    async def _until_release(self, replica: Replica, context: RequestContext) -> None:
        """Waits until a transaction has ended in the shard, its leader has changed, or the deadline has come."""
        with self._admitted(self._line(replica), context):
            await wait_for_change(
                self._loop.create_future(),
                context.deadline,
                [replica.waits],
                ShardWaiters.for_end,
                ShardWaiters.for_leader,
            )

    @contextmanager
    def _admitted(self, line: _Line, context: RequestContext) -> Iterator[None]:
        """Park the request and count it among the shard's waiters. Raises `Overloaded`."""
        self._check_serving()
        line.waiters.acquire(context.user, limits.LOCK_WAITERS_PER_SHARD_MAX)
        try:
            with context.parked:
                yield
        finally:
            line.waiters.release(context.user)

    def _late(self, replica: Replica, holders: tuple[Txn, ...]) -> str:
        if not holders:
            return f"shard {replica.shard}: the deadline passed while older transactions waited for what was asked for"
        prepared = replica.machine.transactions.prepared.get(holders[0])
        who = f"transaction {holders[0]}" + (
            f" (its anchor is shard {prepared.command.anchor})" if prepared else ""
        )
        more = f" and {len(holders) - 1} more" if len(holders) > 1 else ""
        return (
            f"shard {replica.shard}: the deadline passed while {who}{more} held a lock on what was asked for"
        )
