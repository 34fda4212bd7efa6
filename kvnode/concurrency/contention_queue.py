"""Whose turn it is with a key that many transactions read in order to change it.

Optimistic transactions that meet on one key undo each other: one commits, all others have read in vain. So whoever has lost
once stands in line for the key. The leader answers one of them at a time, and the next when that one has ended.

A turn is advice in the leader's memory. It locks nothing: commits compare what was read in any case, and writes that did not
ask for a turn go on as ever. If a client dies in its turn, or takes too long, the next one goes on, at the price of one
attempt at most. TiKV's in-memory pessimistic locks and CockroachDB's unreplicated ones are the same thought.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Callable

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.concurrency.wait_estimate import estimate_hold_time
from kvnode.errors import Conflict, NoLeader, Overloaded
from kvnode.observability.stages import ADMISSION, LOCK_WAIT
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_change
from kvnode.runtime.waiters import resolve
from kvnode.shard.replica import Replica
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Seconds, Shard

TURN: Seconds = 0.5
"""How long a turn lasts at most: what a dead client costs the others."""
WAIT: Seconds = 1.0
"""How long a call stands in line at most; who asks again has waited longer than those who came later. So a client notices soon
that a leader is frozen."""


class _Waiter:
    """Of one transaction in a line."""

    __slots__ = ("future", "since", "transaction")

    def __init__(self, transaction: bytes, since: Seconds, future: asyncio.Future[None]) -> None:
        self.transaction = transaction
        self.since = since
        self.future = future


class _KeyQueue:
    """Of one key."""

    __slots__ = ("began", "holder", "pace", "places", "shard", "timer")

    def __init__(self, shard: Shard) -> None:
        self.shard = shard
        self.holder = b""
        self.began: Seconds = 0.0
        self.pace: Seconds = 0.0
        """What a turn takes at best, by the latest ones."""
        self.places: list[_Waiter] = []
        self.timer: asyncio.TimerHandle | None = None


class ContentionQueue:
    """Of one node, for the keys that it leads."""

    def __init__(self, loop: asyncio.AbstractEventLoop, check_serving: Callable[[], None]) -> None:
        self._loop = loop
        self._check_serving = check_serving
        self._lines: dict[bytes, _KeyQueue] = {}
        self._held: dict[bytes, list[bytes]] = {}
        """Transaction -> the keys that it has a turn with."""

    def waiting(self, shard: Shard) -> int:
        """How many transactions stand in the lines of the shard's keys."""
        return sum(len(line.places) for line in self._lines.values() if line.shard == shard)

    def lines(self) -> list[tuple[Shard, bytes, int, Seconds]]:
        """Each key with a line: its shard, how many stand there, and what a turn takes. The longest first."""
        found = [(line.shard, key, len(line.places), line.pace) for key, line in self._lines.items()]
        return sorted(found, key=lambda one: -one[2])

    def concerns(self, key: bytes, turn: kv_pb2.Turn) -> bool:
        """Whether a read with this turn is any different from one without."""
        return turn.wait or turn.over or key in self._lines

    async def take(self, replica: Replica, key: bytes, turn: kv_pb2.Turn, context: RequestContext) -> None:
        """Waits until the key is the transaction's to read.

        Raises `Conflict` at once for one that does not want to wait, and after `WAIT` for one that does, `Overloaded` for one
        that would wait in vain, and `NoLeader`.
        """
        line = self._lines.get(key)
        transaction = turn.transaction
        if line is not None and line.holder != transaction:
            if not turn.wait:
                raise self._conflict(replica, key)
            context.timeline.enter(LOCK_WAIT)
            context.timeline.wait_for_key(key, len(line.places))
            with context.parked:
                await self._stand(line, replica, key, turn, context)
            context.timeline.enter(ADMISSION)
        elif turn.wait:
            if line is None:
                line = self._lines[key] = _KeyQueue(replica.shard)
                self._begin(line, key, transaction)
            self.prolong(key, transaction)

    async def _stand(
        self, line: _KeyQueue, replica: Replica, key: bytes, turn: kv_pb2.Turn, context: RequestContext
    ) -> None:
        self._check_serving()
        now = self._loop.time()
        shard = replica.shard
        place = _Waiter(turn.transaction, now - turn.waited_ms / 1000, self._loop.create_future())
        before = 1 + sum(other.since <= place.since for other in line.places)
        within = turn.within_ms / 1000 if turn.within_ms else context.deadline - now
        limits.admit(
            len(line.places) + 1,
            limits.TURNS_PER_KEY_MAX,
            f"transactions stand in line for key {key!r}",
            shard=shard,
        )
        if before * line.pace > within:
            busy = f"{before} transactions stand in line for key {key!r}, which takes some {before * line.pace:.1f} s"
            error = Overloaded(f"{busy}; nothing was read", shard=shard)
            error.retry_after_ms = int(1000 * before * line.pace)
            raise error
        insort(line.places, place, key=lambda one: one.since)
        try:
            await wait_for_change(
                place.future, min(context.deadline, now + WAIT), [replica.waits], ShardWaiters.for_leader
            )
        except BaseException:
            if line.holder == place.transaction:
                self._next(line, key)
            raise
        finally:
            if place in line.places:
                line.places.remove(place)
        if line.holder != place.transaction:
            if replica.takes_proposals:
                raise self._conflict(replica, key)
            raise NoLeader(f"shard {shard}: this node no longer leads it; try again", shard=shard)

    @staticmethod
    def _conflict(replica: Replica, key: bytes) -> Conflict:
        return Conflict(f"other transactions stand in line for key {key!r}", shard=replica.shard)

    def prolong(self, key: bytes, transaction: bytes) -> None:
        """The transaction's turn lasts from now: it gets its answer only now."""
        line = self._lines.get(key)
        if line is not None and line.holder == transaction:
            if line.timer is not None:
                line.timer.cancel()
            line.timer = self._loop.call_later(TURN, self._next, line, key)

    def end(self, transaction: bytes, shard: Shard | None = None) -> None:
        """The transaction has ended here, or has its locks in this shard: the next ones' turn."""
        for key in tuple(self._held.get(transaction, ())):
            line = self._lines[key]
            if shard in (None, line.shard):
                self._next(line, key)

    def _begin(self, line: _KeyQueue, key: bytes, transaction: bytes) -> None:
        line.holder, line.began = transaction, self._loop.time()
        self._held.setdefault(transaction, []).append(key)

    def _next(self, line: _KeyQueue, key: bytes) -> None:
        """The turn is over."""
        if line.timer is not None:
            line.timer.cancel()
        took = self._loop.time() - line.began
        line.pace = estimate_hold_time(line.pace, took)
        held = self._held.get(line.holder)
        if held is not None:
            held.remove(key)
            if not held:
                del self._held[line.holder]
        if not line.places:
            del self._lines[key]
            return
        place = line.places.pop(0)
        self._begin(line, key, place.transaction)
        self.prolong(key, place.transaction)
        resolve(place.future, None)
