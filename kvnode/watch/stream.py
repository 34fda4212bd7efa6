"""Multiplexes the watches of one `Watch` call, with flow control.

Nothing is encoded for a stream until it has consumed its previous responses, and no events are encoded for a
watch without credit. The watches are served round-robin, one batch each, so a watch with a large backlog
delays the others by only one batch.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Final

from kvapi.v1 import kv_pb2
from kvnode.errors import KvnodeError, StaleShardMap, watch_outdated_by_split
from kvnode.grpc_status import to_operation_error
from kvnode.runtime.response_memory import Sender
from kvnode.types import Shard
from kvnode.watch.event_batch import RESPONSE_US, VISIT_US, Budget, EventBatch, Reader
from kvnode.watch.output import ROUND_SIZE_BYTES_MAX, StreamOutput
from kvnode.watch.watcher import microseconds

if TYPE_CHECKING:
    from kvnode.watch.manager import WatchManager

RESPONSE_COST: Final = 1_024
"""The credit that a response costs in addition to its size, for its overhead in the receiver's memory."""


class Subscription:
    """The part of a watch that covers one shard."""

    def __init__(self, stream: Stream, request: kv_pb2.WatchRequest, shard: Shard, size_bytes: int) -> None:
        self.stream = stream
        self.request = request
        self.watch_id = request.watch
        self.shard = shard
        self.size_bytes = size_bytes
        """This subscription's share of the request's size."""
        self.reader: Reader | None = None
        self.opening: asyncio.Task[None] | None = None
        self.credit: float = request.credit or math.inf
        self.credited_at = 0.0
        """The time at which the subscription last received credit after running out."""
        self.is_progress_due = False
        self.combine_key: object = (
            (request.consistency, bool(request.credit)) if request.combine else self.watch_id
        )
        """Subscriptions with equal keys share one response when they receive the same batch."""

    @property
    def resume_token(self) -> bytes:
        """The token after the last response, or else the one with which the subscription has begun."""
        return (b"" if self.reader is None else self.reader.token) or self.request.resume

    def wake(self) -> None:
        """Tell the stream that this subscription has something to send."""
        self.stream.output.on_due(self)


class Stream:
    """The state of one `Watch` call. Requests go to `begin`, `grant` and `end`, and responses to `output`."""

    def __init__(self, manager: WatchManager, user: str, connection: str, sender: Sender) -> None:
        self.output: StreamOutput[Subscription] = StreamOutput(
            manager, user, connection, sender, self._produce, self._end_watches
        )
        self._manager = manager
        self.user = user
        self.flow = user or connection
        self.running: dict[int, dict[Shard, Subscription]] = {}
        """The subscriptions, by watch id and shard."""
        self._progress_timers: dict[int, tuple[asyncio.TimerHandle, dict[Subscription, None]]] = {}
        """The timer and the subscriptions for each progress notification interval, in milliseconds."""
        self._is_half_closed = False

    # ---- requests ------------------------------------------------------------------------------------------

    def begin(self, request: kv_pb2.WatchRequest) -> None:
        """Start a validated watch whose id is unused. Raise `Overloaded` or `Unavailable`."""
        shards = self._manager.admit(request, self.flow)
        data = request.SerializeToString()
        # Parse a fresh copy, because a message retains the memory of fields that were overwritten.
        request = kv_pb2.WatchRequest.FromString(data)
        subscriptions = {
            shard: Subscription(self, request, shard, len(data) // len(shards)) for shard in shards
        }
        self.running[request.watch] = subscriptions
        interval = request.mark_ms
        if interval:
            if interval not in self._progress_timers:
                self._on_progress_timer(interval, {})
            self._progress_timers[interval][1].update(dict.fromkeys(subscriptions.values()))
        for subscription in subscriptions.values():
            self._manager.open(subscription)

    def on_split(self, shards: int) -> None:
        """Resume each watch in the new shards. A client that has chosen the shard must do that itself."""
        for watch_id, subscriptions in list(self.running.items()):
            request = kv_pb2.WatchRequest()
            request.CopyFrom(next(iter(subscriptions.values())).request)
            if request.HasField("shard"):
                self.end(watch_id, watch_outdated_by_split(shards))
                continue
            request.resume = b"".join(dict.fromkeys(each.resume_token for each in subscriptions.values()))
            request.shards = 0
            self._close_watch(watch_id)
            try:
                self.begin(request)
            except KvnodeError as error:
                self.end(watch_id, error)

    def grant(self, watch_id: int, shard: Shard, credit: int) -> None:
        """Add credit to a subscription. Do nothing if its watch has ended."""
        subscription = self.running.get(watch_id, {}).get(shard)
        if subscription is not None:
            if subscription.credit <= 0:
                subscription.credited_at = self._manager.clock()
                subscription.wake()
            subscription.credit += credit

    def _close_watch(self, watch_id: int) -> None:
        for subscription in self.running.pop(watch_id, {}).values():
            self.output.due.pop(subscription, None)
            self._manager.close(subscription)
            if interval := subscription.request.mark_ms:
                timer, subscribers = self._progress_timers[interval]
                del subscribers[subscription]
                if not subscribers:
                    timer.cancel()
                    del self._progress_timers[interval]

    def end(self, watch_id: int, error: KvnodeError | None = None) -> None:
        """End a watch. If there is an error, send it to the client."""
        self._close_watch(watch_id)
        if not self.output.is_closed:
            self.output.error = error
        if error is not None:
            self._manager.ended[error.reason] += 1
            ended = kv_pb2.WatchResponse(
                watch=watch_id, state=kv_pb2.WATCH_STATE_ENDED, error=to_operation_error(error)
            )
            self.output.queued.append(ended.SerializeToString())
        self._maybe_finish()

    @property
    def unread_errors(self) -> int:
        """The number of watch errors that the client has not read yet."""
        return len(self.output.queued)

    def admit_request(self) -> None:
        """Raise `Overloaded` if the node has no memory for a further error on this stream."""
        self.output.claim.admit_request(len(self.output.queued))

    def half_close(self) -> None:
        """Record that no more requests will arrive, so the stream ends with its last watch."""
        self._is_half_closed = True
        self._maybe_finish()

    def _maybe_finish(self) -> None:
        if self._is_half_closed and not self.running:
            self.output.is_finished = True
        self.output.maybe_schedule()

    def close(self, error: KvnodeError | None = None) -> None:
        """End the stream and all watches, including those that began after the manager had closed it."""
        self.output.close(error)
        self._end_watches()

    def _end_watches(self) -> None:
        for watch_id in list(self.running):
            self.end(watch_id)

    # ---- responses -----------------------------------------------------------------------------------------

    def _on_progress_timer(self, interval_ms: int, subscribers: dict[Subscription, None]) -> None:
        loop = self._manager.loop
        timer = loop.call_later(interval_ms / 1000, self._on_progress_timer, interval_ms, subscribers)
        self._progress_timers[interval_ms] = (timer, subscribers)
        for subscription in subscribers:
            subscription.is_progress_due = True
            subscription.wake()

    def _produce(self, budget: Budget) -> None:
        """Queue one batch from each due subscription, as far as the budget allows."""
        output = self.output
        headers: dict[tuple[EventBatch, object], kv_pb2.WatchResponse] = {}
        requeue: list[Subscription] = []
        size = 0
        while output.due and budget.left_us > 0 and size < ROUND_SIZE_BYTES_MAX:
            subscription, _ = output.due.popitem(last=False)
            budget.left_us -= VISIT_US
            batch = self._next_batch(subscription, budget)
            if subscription.reader is None:
                continue
            if batch is not None:
                header = headers.get((batch, subscription.combine_key))
                if header is None:
                    header = self._make_header(subscription, subscription.reader, batch)
                    headers[batch, subscription.combine_key] = header
                    size += len(batch.data)
                    budget.left_us -= RESPONSE_US
                else:
                    header.also.append(subscription.watch_id)
                subscription.credit -= header.cost
                self._manager.events_sent += batch.count
            if subscription.credit > 0 and subscription.reader.is_readable:
                requeue.append(subscription)
        output.due.update(dict.fromkeys(requeue))
        events = [batch.data + header.SerializeToString() for (batch, _), header in headers.items()]
        output.queued = events + output.queued  # A watch's error follows its last events.

    def _next_batch(self, subscription: Subscription, budget: Budget) -> EventBatch | None:
        reader = subscription.reader
        is_progress_due = subscription.is_progress_due
        subscription.is_progress_due = False
        if reader is None:
            return None
        try:
            batch = reader.read(budget) if subscription.credit > 0 and reader.is_readable else None
        except KvnodeError as error:
            if not (isinstance(error, StaleShardMap) and self._manager.reopen(subscription)):
                self.end(subscription.watch_id, error)
            return None
        return reader.progress() if batch is None and is_progress_due else batch

    def _make_header(
        self, subscription: Subscription, reader: Reader, batch: EventBatch
    ) -> kv_pb2.WatchResponse:
        header = kv_pb2.WatchResponse(watch=subscription.watch_id)
        reader.describe(batch, header)
        if batch.count and subscription.credit < math.inf:
            header.cost = len(batch.data) + RESPONSE_COST
        if batch.events:
            applied_at = batch.events[0].at
            header.waited_us = microseconds(self._manager.clock() - applied_at)
            ready_at = max(self.output.waiting_since, subscription.credited_at)
            header.blocked_us = microseconds(ready_at - applied_at)
            self._manager.on_sent(subscription.shard, batch, header)
        return header
