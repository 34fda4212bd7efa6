"""Combines the operations that wait for the same node into batch RPCs.

This is flat combining (Hendler, Incze, Shavit, Tzafrir: "Flat Combining", SPAA 2010). The first operation is
sent at once. While `max_inflight` RPCs are in flight, further operations queue, and the caller that frees a
slot sends all of them as one batch. So a single caller never waits, many callers share the fixed cost of an
RPC, and no timer is needed. `_concurrency_limit` bounds the queue. This module does no I/O and no locking.

Invariants:
- At most `max_inflight` RPCs are in flight, apart from those that began before a `release_all`. Operations
  with `Call.skips_queue` never reach the batcher and do not count.
- All slots are taken while an operation is queued.
- A batch stays within `OPERATIONS_MAX` and the limits on its request and its response.

A signal handler may raise an exception between any two steps. A slot therefore belongs to the first call of
its batch, and releasing it is idempotent. An interrupted caller may have left any slot without an RPC, so it
calls `release_all`. If it is interrupted again, `reclaim` frees the slots whose deadline has passed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, Final

from kvclient._requests import GET, Call
from kvclient.errors import KvError

OPERATIONS_MAX: Final = 1_024
"""The protocol's limit on the operations of one batch."""
REQUEST_SIZE_BYTES_MAX: Final = 960 * 1024
"""The first limit on a batch's request. By default, nginx rejects requests of more than 1 MiB."""
RESPONSE_SIZE_BYTES_MAX: Final = 3 * 1024 * 1024
"""The limit on a batch's expected response. The protocol allows 4 MiB."""

RECLAIM_S: Final = 1.0
"""The time after its deadline at which an RPC's slot counts as leaked."""

QUEUED: Final = 0
SENT: Final = 1
DONE: Final = 2
WITHDRAWN: Final = 3


class QueuedCall:
    """One operation in a `Batcher`, with its state and eventually its response or error."""

    __slots__ = ("call", "error", "future", "queued_at", "response", "state")

    def __init__(self, call: Call, future: Any = None) -> None:
        self.call = call
        self.state = QUEUED
        self.queued_at = 0.0
        """The monotonic time at which the operation was queued. It is set only if it may have to wait."""
        self.future = future
        """The backend future on which the caller waits, or None if the caller sends the RPC itself."""
        self.response: Any = None
        self.error: KvError | None = None


class Batcher:
    """The queue and the RPC slots for one node."""

    def __init__(self, max_inflight: int) -> None:
        self._max_inflight = max_inflight
        self._queue: deque[QueuedCall] = deque()
        self._live = 0
        self._request_size_bytes_max = REQUEST_SIZE_BYTES_MAX
        self._value_size_bytes = 16 * 1024.0
        """The expected size of a value that is read: a decaying maximum, which keeps responses small."""
        self._slots: dict[QueuedCall, None] = {}
        """The first call of each RPC in flight."""

    @property
    def in_flight(self) -> int:
        """The number of RPCs in flight."""
        return len(self._slots)

    @property
    def queued(self) -> int:
        """The number of waiting operations."""
        return self._live

    def try_send_alone(self, queued: QueuedCall) -> bool:
        """Give an operation a slot of its own if one is free and the queue is empty. Return True if so."""
        if self._queue or len(self._slots) >= self._max_inflight:
            return False
        queued.state = SENT
        self._slots[queued] = None
        return True

    def offer(self, calls: Sequence[QueuedCall]) -> list[list[QueuedCall]]:
        """Queue operations. Return the batches to send now, each of which has taken a slot."""
        self._queue.extend(calls)
        self._live += len(calls)
        return self._fill()

    def release(self, first: QueuedCall) -> list[list[QueuedCall]]:
        """Free the slot of the batch that starts with `first`. Return the batches to send now."""
        self._slots.pop(first, None)
        return self._fill()

    def release_all(self) -> list[list[QueuedCall]]:
        """Free all slots, whether or not their RPCs have ended. Return the batches to send now."""
        self._slots.clear()
        self._live = len([queued for queued in self._queue if queued.state == QUEUED])
        return self._fill()

    def reclaim(self, now: float) -> list[list[QueuedCall]]:
        """Free the slots that were not released after their deadline. Return the batches to send now."""
        for first in [first for first in self._slots if first.call.attempt_deadline + RECLAIM_S < now]:
            del self._slots[first]
        return self._fill()

    def withdraw(self, queued: QueuedCall) -> bool:
        """Remove an operation from the queue. Return True if it was not sent and never will be."""
        if queued.state != QUEUED:
            return False
        queued.state = WITHDRAWN
        self._live -= 1
        if not self._live:
            self._queue.clear()
        return True

    def drain(self) -> list[QueuedCall]:
        """Withdraw and return all waiting operations."""
        waiting = [queued for queued in self._queue if queued.state == QUEUED]
        for queued in waiting:
            queued.state = WITHDRAWN
        self._queue.clear()
        self._live = 0
        return waiting

    def on_value(self, size_bytes: int) -> None:
        """Record the size of a value that a get has returned."""
        self._value_size_bytes = max(float(size_bytes), max(self._value_size_bytes * 0.98, 256.0))

    def on_too_large(self, batch: list[QueuedCall]) -> None:
        """Keep later batches below half the size of one that a proxy has rejected."""
        size_bytes = sum([queued.call.size_bytes for queued in batch])
        self._request_size_bytes_max = min(self._request_size_bytes_max, size_bytes // 2)

    def _fill(self) -> list[list[QueuedCall]]:
        batches: list[list[QueuedCall]] = []
        while self._queue and len(self._slots) < self._max_inflight:
            batch = self._next_batch()
            if batch:
                self._slots[batch[0]] = None
                batches.append(batch)
        if not self._queue:
            self._live = 0
        return batches

    def _next_batch(self) -> list[QueuedCall]:
        """Dequeue the largest batch within the limits. It is empty only if all calls were withdrawn."""
        batch: list[QueuedCall] = []
        size = 0
        response_size = 0.0
        while self._queue and len(batch) < OPERATIONS_MAX:
            queued = self._queue[0]
            if queued.state == QUEUED:
                size += queued.call.size_bytes
                response_size += self._value_size_bytes if queued.call.method is GET else 64.0
                if batch and (size > self._request_size_bytes_max or response_size > RESPONSE_SIZE_BYTES_MAX):
                    break
                queued.state = SENT
                self._live -= 1
                batch.append(queued)
            self._queue.popleft()
        return batch
