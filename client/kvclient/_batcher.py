"""Coalescing: the operations of one client that wait for one node leave together.

Owns one node's queue and its slots. Never sends, never waits, knows neither tasks nor threads: `_async` and `_sync` drive it,
the latter under a lock.

The pattern is combining (Hendler, Incze, Shavit, Tzafrir: "Flat Combining", SPAA 2010): the first operation goes out at once;
while `pipeline` calls are in flight the next ones queue; whoever frees a slot takes all that wait as one Batch. A single
caller never waits; many callers share the fixed cost of a call, the more the busier the node is. No timer is involved. How much
can queue is bounded in front of all lanes (`_window`).

Invariants: `in_flight` <= `pipeline`; while anything live is queued, all slots are taken; a batch keeps the bounds below.

A caller's thread may be interrupted between any two steps here: signal handlers raise exceptions (time limits, Ctrl-C). So a
slot belongs to a ticket, by which it can be given back however often, and one whose time is over is taken back (`reclaim`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

from kvclient._requests import GET, Call
from kvclient.errors import KvError

OPERATIONS_MAX = 1_024
"""Operations of one Batch: the protocol's limit."""
SIZE_BYTES_MAX = 3 * 1024 * 1024
"""Of a Batch, under the protocol's 4 MiB; and what the values that it reads are expected to come to."""

RECLAIM_S = 1.0
"""How long after its deadline a call may still be about to end."""

QUEUED, SENT, DONE, WITHDRAWN = range(4)


class QueuedCall:
    """One operation in a lane, until its answer or its error is here."""

    __slots__ = ("call", "error", "queued_at", "future", "response", "state")

    def __init__(self, call: Call, outcome: Any = None) -> None:
        self.call = call
        self.state = QUEUED
        self.queued_at = 0.0
        """When it was offered to the lane, monotonic seconds; set where it may have to wait."""
        self.future = outcome
        """What its caller waits on (`_backend`); None for a caller that sends by itself."""
        self.response: Any = None
        self.error: KvError | None = None


class Batcher:
    """One node's queue and slots."""

    def __init__(self, pipeline: int) -> None:
        self._pipeline = pipeline
        self._queue: deque[QueuedCall] = deque()
        self._live = 0
        self._value_size_bytes = 16 * 1024.0
        """What a read value is expected to have: the largest seen, decaying, so that answers stay small too."""
        self._slots: dict[QueuedCall, None] = {}
        """The first ticket of each call under way."""

    @property
    def in_flight(self) -> int:
        """Calls under way."""
        return len(self._slots)

    @property
    def queued(self) -> int:
        """Operations that wait."""
        return self._live

    def offer(self, tickets: Sequence[QueuedCall]) -> list[list[QueuedCall]]:
        """Take operations in; returns the batches that go out now, each in a slot of its own."""
        self._queue.extend(tickets)
        self._live += len(tickets)
        return self._fill()

    def release(self, first: QueuedCall) -> list[list[QueuedCall]]:
        """The call whose first ticket this is ended, and its slot is free; returns the batches that go out now."""
        self._slots.pop(first, None)
        if first.state == QUEUED:  # (Its caller was interrupted while it was taken in.)
            self.withdraw(first)
        return self._fill()

    def reclaim(self, now: float) -> list[list[QueuedCall]]:
        """Free the slots whose calls must have ended a second ago, and were not given back; returns as `release`."""
        for first in [first for first in self._slots if first.call.attempt_deadline + RECLAIM_S < now]:
            del self._slots[first]
        return self._fill()

    def withdraw(self, ticket: QueuedCall) -> bool:
        """A caller gives up. True: the operation was not sent and will not be."""
        if ticket.state != QUEUED:
            return False
        ticket.state = WITHDRAWN
        self._live -= 1
        if not self._live:
            self._queue.clear()
        return True

    def drain(self) -> list[QueuedCall]:
        """Withdraw all that wait: the lane closes."""
        waiting = [ticket for ticket in self._queue if ticket.state == QUEUED]
        for ticket in waiting:
            ticket.state = WITHDRAWN
        self._queue.clear()
        self._live = 0
        return waiting

    def on_value(self, size_bytes: int) -> None:
        """A read returned a value of this size."""
        self._value_size_bytes = max(size_bytes, self._value_size_bytes * 0.98, 256)

    def _fill(self) -> list[list[QueuedCall]]:
        batches = []
        while self._queue and len(self._slots) < self._pipeline:
            batch = self._next_batch()
            if batch:
                self._slots[batch[0]] = None
                batches.append(batch)
        if not self._queue:
            self._live = 0
        return batches

    def _next_batch(self) -> list[QueuedCall]:
        """The longest run from the queue's head that keeps the bounds; empty only if all that waited were withdrawn."""
        batch: list[QueuedCall] = []
        size = 0
        answer_size = 0.0
        while self._queue and len(batch) < OPERATIONS_MAX:
            ticket = self._queue[0]
            if ticket.state == QUEUED:
                size += ticket.call.size_bytes
                answer_size += self._value_size_bytes if ticket.call.method is GET else 64
                if batch and (size > SIZE_BYTES_MAX or answer_size > SIZE_BYTES_MAX):
                    break
                ticket.state = SENT
                self._live -= 1
                batch.append(ticket)
            self._queue.popleft()
        return batch
