"""The watches of one call: which of them is sent something next.

Nothing is encoded for a stream before it has taken what it got last, and nothing for a watch without credit. Its watches take
turns, a page each, so that one with much to catch up delays the others by one page.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from kvapi.v1 import kv_pb2
from kvnode.errors import KvnodeError, StaleShardMap
from kvnode.grpc_status import to_operation_error
from kvnode.runtime.waiters import resolve
from kvnode.types import Shard
from kvnode.watch.event_batch import RESPONSE_US, VISIT_US, Budget, EventBatch, Reader
from kvnode.watch.watcher import microseconds

if TYPE_CHECKING:
    from kvnode.watch.manager import WatchManager

ROUND_SIZE_BYTES_MAX: Final = 256 * 1024
"""What a stream is given at once, and so what is kept for one that never reads."""
RESPONSE_COST: Final = 1_024
"""Credit that a response takes beside its bytes: it is more than these in its receiver's memory."""


class Subscription:
    """One watch in one shard."""

    def __init__(self, stream: Stream, request: kv_pb2.WatchRequest, shard: Shard, size_bytes: int) -> None:
        self.stream = stream
        self.request = request
        self.number = request.watch
        self.shard = shard
        self.size_bytes = size_bytes
        """Its share of the request."""
        self.reader: Reader | None = None
        self.opening: asyncio.Task[None] | None = None
        self.credit: float = request.credit or math.inf
        self.credited_at = 0.0
        """When it last got credit that it had waited for."""
        self.is_mark_due = False
        self.kind: object = (request.consistency, bool(request.credit)) if request.combine else self.number
        """Those of a kind get the same page in one response."""

    def wake(self) -> None:
        """It has something to send."""
        self.stream.on_due(self)


class Stream:
    """Feed with `begin`, `grant` and `end`; drain with `responses`."""

    def __init__(self, watches: WatchManager, user: str) -> None:
        self._watches = watches
        self.user = user
        self.running: dict[int, dict[Shard, Subscription]] = {}
        """By the numbers of their watches."""
        self.error: KvnodeError | None = None
        """What the call ends with."""
        self._due: OrderedDict[Subscription, None] = OrderedDict()
        self._marked: dict[int, tuple[asyncio.TimerHandle, dict[Subscription, None]]] = {}
        """By the interval of their marks."""
        self._ends: list[bytes] = []
        self._taker: asyncio.Future[list[bytes]] | None = None
        self._taking_since = 0.0
        self._is_half_closed = False

    # ---- what the caller says ---------------------------------------------------------------------------------------

    def begin(self, request: kv_pb2.WatchRequest) -> None:
        """A checked watch, with a number that is free. Raises `Overloaded`, `Unavailable`."""
        shards = self._watches.admit(request, self.user)
        data = request.SerializeToString()
        request = kv_pb2.WatchRequest.FromString(
            data
        )  # (A parsed message keeps the memory of fields that were replaced.)
        parts = {shard: Subscription(self, request, shard, len(data) // len(shards)) for shard in shards}
        self.running[request.watch] = parts
        interval = request.mark_ms
        if interval:
            if interval not in self._marked:
                self._mark(interval, {})
            self._marked[interval][1].update(dict.fromkeys(parts.values()))
        for part in parts.values():
            self._watches.open(part)

    def grant(self, number: int, shard: Shard, credit: int) -> None:
        """More credit; the watch may have ended meanwhile."""
        part = self.running.get(number, {}).get(shard)
        if part is not None:
            if part.credit <= 0:
                part.credited_at = self._watches.clock()
                part.wake()
            part.credit += credit

    def end(self, number: int, error: KvnodeError | None = None) -> None:
        """A watch is over; with an error the caller is told."""
        for part in self.running.pop(number, {}).values():
            self._due.pop(part, None)
            self._watches.close(part)
            if interval := part.request.mark_ms:
                timer, marked = self._marked[interval]
                del marked[part]
                if not marked:
                    timer.cancel()
                    del self._marked[interval]
        self.error = error
        if error is not None:
            self._watches.ended[error.reason] += 1
            ended = kv_pb2.WatchResponse(
                watch=number, state=kv_pb2.WATCH_STATE_ENDED, error=to_operation_error(error)
            )
            self._ends.append(ended.SerializeToString())
        self._offer()

    @property
    def ends_unread(self) -> int:
        """How many errors the caller has not taken."""
        return len(self._ends)

    def half_close(self) -> None:
        """No more requests come: the stream ends with its last watch."""
        self._is_half_closed = True
        self._offer()

    def close(self, error: KvnodeError | None = None) -> None:
        """Ends all."""
        for number in list(self.running):
            self.end(number)
        self.error = error
        self._watches.streams.pop(self, None)
        self.half_close()

    # ---- what it is sent --------------------------------------------------------------------------------------------

    def responses(self) -> asyncio.Future[list[bytes]]:
        """The next ones, serialized; none: the stream is over."""
        self._taker, self._taking_since = self._watches.loop.create_future(), self._watches.clock()
        self._offer()
        return self._taker

    def on_due(self, part: Subscription) -> None:
        """It gets a turn."""
        self._due[part] = None
        if len(self._due) == 1:
            self._offer()

    def _mark(self, interval_ms: int, marked: dict[Subscription, None]) -> None:
        self._marked[interval_ms] = (
            self._watches.loop.call_later(interval_ms / 1000, self._mark, interval_ms, marked),
            marked,
        )
        for part in marked:
            part.is_mark_due = True
            part.wake()

    @property
    def _is_over(self) -> bool:
        return self._is_half_closed and not self.running

    def _offer(self) -> None:
        if self._taker is not None and (self._due or self._ends or self._is_over):
            self._watches.on_ready(self)

    def take_turn(self, budget: Budget) -> None:
        """Gives its taker a page of each watch that has one, as far as the budget goes."""
        if self._taker is None:
            return
        heads: dict[tuple[EventBatch, object], kv_pb2.WatchResponse] = {}
        again: list[Subscription] = []
        size = 0
        while self._due and budget.left_us > 0 and size < ROUND_SIZE_BYTES_MAX:
            part, _ = self._due.popitem(last=False)
            budget.left_us -= VISIT_US
            page = self._next_page(part, budget)
            if part.reader is None:
                continue
            if page is not None:
                head = heads.get((page, part.kind))
                if head is None:
                    head = heads[page, part.kind] = self._head(part, part.reader, page)
                    size = size + len(page.data)
                    budget.left_us = budget.left_us - RESPONSE_US
                else:
                    head.also.append(part.number)
                part.credit -= head.cost
                self._watches.events_sent += page.count
            if part.credit > 0 and part.reader.has_news:
                again.append(part)
        self._due.update(dict.fromkeys(again))
        responses = [
            *(page.data + head.SerializeToString() for (page, _), head in heads.items()),
            *self._ends,
        ]
        if responses or self._is_over:
            resolve(self._taker, responses)
            self._taker = None
            self._ends = []
        self._offer()

    def _next_page(self, part: Subscription, budget: Budget) -> EventBatch | None:
        reader = part.reader
        is_mark_due = part.is_mark_due
        part.is_mark_due = False
        if reader is None:
            return None
        try:
            page = reader.read(budget) if part.credit > 0 and reader.has_news else None
        except KvnodeError as error:
            if not (isinstance(error, StaleShardMap) and self._watches.reopen(part)):
                self.end(part.number, error)
            return None
        return reader.mark() if page is None and is_mark_due else page

    def _head(self, part: Subscription, reader: Reader, page: EventBatch) -> kv_pb2.WatchResponse:
        head = kv_pb2.WatchResponse(watch=part.number)
        reader.describe(page, head)
        if page.count and part.credit < math.inf:
            head.cost = len(page.data) + RESPONSE_COST
        if page.events:
            applied_at = page.events[0].at
            head.waited_us = microseconds(self._watches.clock() - applied_at)
            head.blocked_us = microseconds(max(self._taking_since, part.credited_at) - applied_at)
            self._watches.on_sent(part.shard, page, head)
        return head
