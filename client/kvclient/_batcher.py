"""Combines the operations that wait for the same node into batch RPCs.

This is flat combining (Hendler, Incze, Shavit, Tzafrir: "Flat Combining", SPAA 2010). The first operation is
sent at once. While `max_inflight` RPCs are in flight, further operations queue, and the caller that frees a
slot sends all of them as one batch. So a single caller never waits, many callers share the fixed cost of an
RPC, and no timer is needed. `_concurrency_limit` bounds the queue. This module does no I/O and no locking.

Each lane (see `_lanes`) has its own queue and its own slots, and a batch never mixes lanes.

Invariants:
- A lane has at most one RPC in flight per slot, apart from those that began before a `release_all`.
  Operations with `Call.skips_queue` never reach the batcher and do not count.
- All slots of a lane are taken while an operation is queued in it.
- An RPC that may block never takes the last free slot, except in a lane of blocked operations.
- A batch stays within `OPERATIONS_MAX` and the limits on its request and its response.

A signal handler may raise an exception between any two steps. A slot therefore belongs to the first call of
its batch, and releasing it is idempotent. An interrupted caller may have left any slot without an RPC, so it
calls `release_all`. If it is interrupted again, `reclaim` frees the slots whose deadline has passed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, Final

from kvclient._lanes import lane_at
from kvclient._requests import GET, Call
from kvclient.errors import KvError

OPERATIONS_MAX: Final = 1_024
"""The protocol's limit on the operations of one batch."""
REQUEST_SIZE_BYTES_MAX: Final = 960 * 1024
"""The first limit on a batch's request. By default, nginx rejects requests of more than 1 MiB."""
RESPONSE_SIZE_BYTES_MAX: Final = 3 * 1024 * 1024
"""The limit on a batch's expected response. The protocol allows 4 MiB."""

BLOCKED_SLOTS: Final = 128
"""The slots of a lane of blocked operations, which wait for different things and so need separate RPCs.

Further ones are batched, because they must not use up the 1,024 streams that a node allows per connection.
"""

RECLAIM_S: Final = 1.0
"""The time after its deadline at which an RPC's slot counts as leaked."""

QUEUED: Final = 0
SENT: Final = 1
DONE: Final = 2
WITHDRAWN: Final = 3
HELD: Final = 4
"""The operation's batch has a slot and waits for a connection."""


class QueuedCall:
    """One operation in a `Batcher`, with its state and eventually its response or error."""

    __slots__ = ("call", "error", "future", "lane", "may_block", "queued_at", "response", "state")

    def __init__(self, call: Call, future: Any = None) -> None:
        self.call = call
        self.lane: _Lane | None = None
        self.may_block: bool = call.is_blocked
        """False if the operation's RPC must be nonblocking, because others could have to wait for it."""
        self.state = QUEUED
        self.queued_at = 0.0
        """The monotonic time at which the operation was queued. It is set only if it may have to wait."""
        self.future = future
        """The backend future on which the caller waits, or None if the caller sends the RPC itself."""
        self.response: Any = None
        self.error: KvError | None = None


class _Lane:
    """The queue and the RPC slots of one lane."""

    def __init__(self, slots_max: int) -> None:
        self.slots_max = slots_max
        self.slots: dict[QueuedCall, None] = {}
        """The first call of each RPC in flight."""
        self.queue: deque[QueuedCall] = deque()
        self.live = 0
        """The number of calls in the queue that were not withdrawn."""


class Batcher:
    """The queues and the RPC slots for one node."""

    def __init__(self, max_inflight: int) -> None:
        self._max_inflight = max_inflight
        self._lanes: dict[object, _Lane] = {}
        self._request_size_bytes_max = REQUEST_SIZE_BYTES_MAX
        self._value_size_bytes = 16 * 1024.0
        """The expected size of a value that is read: a decaying maximum, which keeps responses small."""

    @property
    def in_flight(self) -> int:
        """The number of RPCs in flight. Reading it needs no lock."""
        return sum([len(lane.slots) for lane in list(self._lanes.values())])

    @property
    def queued(self) -> int:
        """The number of waiting operations. Reading it needs no lock."""
        return sum([lane.live for lane in list(self._lanes.values())])

    def try_send_alone(self, queued: QueuedCall) -> bool:
        """Give an operation a slot of its own if one is free and the queue is empty. Return True if so."""
        lane = self._lane_of(queued)
        if lane.queue or len(lane.slots) >= lane.slots_max:
            return False
        if not lane.slots and lane.slots_max > 1:
            queued.may_block = True  # This saves a single caller the second round trip.
        queued.state = SENT
        lane.slots[queued] = None
        return True

    def offer(self, calls: Sequence[QueuedCall]) -> list[list[QueuedCall]]:
        """Queue operations. Return the batches to send now, each of which has taken a slot."""
        lanes: list[_Lane] = []
        for queued in calls:
            lane = self._lane_of(queued)
            lane.queue.append(queued)
            lane.live += 1
            if len(lane.slots) < lane.slots_max:
                lanes.append(lane)
        return self._fill(lanes)

    def release(self, first: QueuedCall) -> list[list[QueuedCall]]:
        """Free the slot of the batch that starts with `first`. Return the batches to send now."""
        lane = self._lane_of(first)
        lane.slots.pop(first, None)
        return self._fill([lane])

    def release_all(self) -> list[list[QueuedCall]]:
        """Free all slots, whether or not their RPCs have ended. Return the batches to send now."""
        for lane in self._lanes.values():
            lane.slots.clear()
            lane.live = len([queued for queued in lane.queue if queued.state == QUEUED])
        return self._fill(list(self._lanes.values()))

    def reclaim(self, now: float) -> list[list[QueuedCall]]:
        """Free the slots that were not released after their deadline. Return the batches to send now."""
        for lane in self._lanes.values():
            for first in [first for first in lane.slots if first.call.attempt_deadline + RECLAIM_S < now]:
                del lane.slots[first]
        return self._fill(list(self._lanes.values()))

    def withdraw(self, queued: QueuedCall) -> bool:
        """Remove an operation from the queue. Return True if it was not sent and never will be."""
        if queued.state == HELD:
            queued.state = WITHDRAWN
            return True
        if queued.state != QUEUED:
            return False
        lane = self._lane_of(queued)
        queued.state = WITHDRAWN
        lane.live -= 1
        if not lane.live:
            lane.queue.clear()
        return True

    def hold(self, batch: list[QueuedCall]) -> None:
        """Let the operations of a batch that has a slot be withdrawn until `resume` is called."""
        for queued in batch:
            queued.state = HELD

    def resume(self, batch: list[QueuedCall]) -> list[QueuedCall]:
        """Return the operations of a held batch that were not withdrawn. They take over its slot, if any."""
        remaining = [queued for queued in batch if queued.state == HELD]
        for queued in remaining:
            queued.state = SENT
        slots = self._lane_of(batch[0]).slots
        if remaining and batch[0] in slots:
            del slots[batch[0]]
            slots[remaining[0]] = None
        return remaining

    def drain(self) -> list[QueuedCall]:
        """Withdraw and return all waiting operations."""
        waiting = [queued for lane in self._lanes.values() for queued in lane.queue]
        return [queued for queued in waiting if self.withdraw(queued)]

    def on_value(self, size_bytes: int) -> None:
        """Record the size of a value that a get has returned."""
        self._value_size_bytes = max(float(size_bytes), max(self._value_size_bytes * 0.98, 256.0))

    def on_too_large(self, batch: list[QueuedCall]) -> None:
        """Keep later batches below half the size of one that a proxy has rejected."""
        size_bytes = sum([queued.call.size_bytes for queued in batch])
        self._request_size_bytes_max = min(self._request_size_bytes_max, size_bytes // 2)

    def _lane_of(self, queued: QueuedCall) -> _Lane:
        lane = queued.lane
        if lane is None:
            call = queued.call
            key = lane_at(call.node, call.kind, call.group, call.is_blocked)
            lane = self._lanes.get(key)
            if lane is None:
                lane = _Lane(BLOCKED_SLOTS if call.is_blocked else self._max_inflight)
                self._lanes[key] = lane
            queued.lane = lane
        return lane

    def _fill(self, lanes: list[_Lane]) -> list[list[QueuedCall]]:
        batches: list[list[QueuedCall]] = []
        for lane in lanes:
            while lane.queue and len(lane.slots) < lane.slots_max:
                batch = self._next_batch(lane)
                if batch:
                    lane.slots[batch[0]] = None
                    batches.append(batch)
            if not lane.queue:
                lane.live = 0
        return batches

    def _next_batch(self, lane: _Lane) -> list[QueuedCall]:
        """Dequeue the largest batch within the limits. It is empty only if all calls were withdrawn."""
        batch: list[QueuedCall] = []
        size = 0
        response_size = 0.0
        while lane.queue and len(batch) < OPERATIONS_MAX:
            queued = lane.queue[0]
            if queued.state == QUEUED:
                size += queued.call.size_bytes
                response_size += self._value_size_bytes if queued.call.method is GET else 64.0
                if batch and (size > self._request_size_bytes_max or response_size > RESPONSE_SIZE_BYTES_MAX):
                    break
                queued.state = SENT
                lane.live -= 1
                batch.append(queued)
            lane.queue.popleft()
        return batch
