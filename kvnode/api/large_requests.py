"""Spreads large requests over the iterations of the event loop (invariant 15).

A batch or a transaction starts all its operations at once. A keyspace's request is decoded, authorized and
validated up to the ceilings, whatever its own limits. Requests beyond an iteration's share wait, because
etcd's clients do not repeat a refused write. They are not decoded until their turn, because the decoded form
takes fifty times as much memory.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kvapi.v1 import keyspaces_pb2
from kvnode import is_compiled, limits
from kvnode.api.methods import KEYSPACES_SERVICE, Method
from kvnode.codec.protobuf import Reader
from kvnode.errors import DeadlineExpired, KvnodeError
from kvnode.memory_budget import MemoryBudget
from kvnode.routing.operation import unexpected
from kvnode.runtime.call import Call
from kvnode.runtime.next_iteration import NextIteration
from kvnode.runtime.request_context import time_to_serve
from kvnode.types import Seconds

SMALL_REQUEST_PARTS_MAX: Final = 1_024
"""A keyspace's request with more parts is large. A transaction without nesting has fewer by default."""
WEIGHT_MAX: Final = 512
"""The weight of the recently started requests at which further ones wait."""
WEIGHT_PER_ITERATION: Final = 64
"""Each iteration deducts this from that weight, as in a leaky bucket.

A heartbeat or a commit takes several iterations, which must not each contain a large request. An iteration
without work takes only microseconds.
"""
WINDOW_OPERATIONS: Final = 2_000
"""The operations of running large batches at which further requests wait.

More would add little throughput, but their results could arrive together and delay the heartbeats.
"""
WINDOW_OPERATIONS_INTERPRETED = 1_000
"""The window of the pure Python build, whose operations take longer."""
RESERVES_MAX: Final = 2
"""While the window is full, this many senders may each run one batch of up to `WEIGHT_MAX` (invariant 21)."""
PROBE_INTERVAL: Final[Seconds] = 0.025
PUNCTUAL_PROBES: Final = 10
"""The loop is responsive after this many consecutive timers that were late by less than their interval."""
WINDOW_CLOSED_MAX: Final[Seconds] = 2.0
"""Even on a busy loop, the running batches stop counting if the window has stayed full for this long."""
WAITING_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""Above this total, a sender may add only its first request, or one that fits its reserve (invariant 21)."""
COUNTED_SIZE_BYTES_MIN: Final = 512 * 1024
"""A request of `WEIGHT_MAX` or more counts as at least this size, which bounds the length of the queue."""


def may_be_large(method: Method, size_bytes: int) -> bool:
    """Return False if a request is certainly small. Each part or field has at least one byte."""
    if method.has_operations:
        return size_bytes > limits.SMALL_REQUEST_FIELDS_MAX
    return size_bytes > SMALL_REQUEST_PARTS_MAX and method.service == KEYSPACES_SERVICE


def weight_of(method: Method, message: bytes) -> int:
    """Return the weight of a serialized request that may be large, in operations, or 0 if it is small."""
    reader = Reader(message, SMALL_REQUEST_PARTS_MAX)
    if method.has_operations:
        fields = reader.count_fields()
        return min(fields, limits.BATCH_OPERATIONS_MAX) if fields > limits.SMALL_REQUEST_FIELDS_MAX else 0
    parts = reader.measure(keyspaces_pb2.KeyspaceRequest.DESCRIPTOR)
    return WEIGHT_MAX if parts > SMALL_REQUEST_PARTS_MAX else 0


class _Waiting(NamedTuple):
    call: Call
    weight: int
    size_bytes: int
    arrived: Seconds
    expires: Seconds
    start: Callable[[], None]


class LargeRequests:
    """The large requests that wait on one node. Their senders take turns."""

    def __init__(self, loop: asyncio.AbstractEventLoop, memory: MemoryBudget) -> None:
        self._loop = loop
        self._memory = memory
        self._by_sender: dict[str, deque[_Waiting]] = {}
        self._size_bytes = 0
        self._size_bytes_by_sender: dict[str, int] = {}
        self._next_turn = NextIteration(loop, self._start_next)
        self._started_weight = 0
        self._window = WINDOW_OPERATIONS if is_compiled() else WINDOW_OPERATIONS_INTERPRETED
        self._batches: dict[Call, int] = {}
        """The weights of the running batches that count against the window."""
        self._reserves: dict[Call, str] = {}
        """The senders of the running batches that started while the window was full."""
        self._turn_reserve: str | None = None
        """The sender of the request that is being started, if the window is full."""
        self._last_open: Seconds = 0.0
        self._is_probing = False
        self.turn_weight = 0
        """The weight of the request that is being started. It is 0 unless that has had its turn here."""
        self.turn_arrived: Seconds = 0.0
        """The time at which that request arrived."""

    def may_start(self, weight: int) -> bool:
        """Return True if a request is small, or gets a turn in this iteration."""
        self.turn_weight = 0
        if not weight:
            return True
        if self._by_sender or self._started_weight >= WEIGHT_MAX or self._is_window_full():
            return False
        self._begin_turn(weight, self._loop.time(), None)
        return True

    def add(self, sender: str, call: Call, weight: int, size_bytes: int, start: Callable[[], None]) -> bool:
        """Queue a request that may not start. Return False if there is no room for it."""
        size_bytes = max(size_bytes, COUNTED_SIZE_BYTES_MIN * min(weight, WEIGHT_MAX) // WEIGHT_MAX)
        held = self._size_bytes_by_sender.get(sender, 0)
        total = self._size_bytes + size_bytes
        limit = min(WAITING_SIZE_BYTES_MAX, self._memory.queued_requests_bytes)
        if held and total > limit and not limits.fits_reserve(held + size_bytes, total, limit):
            return False
        self._size_bytes = total
        self._size_bytes_by_sender[sender] = held + size_bytes
        now = self._loop.time()
        remaining = limits.REQUEST_TIMEOUT_S_DEFAULT if call.deadline is None else call.deadline - now
        expires = now + min(time_to_serve(remaining), limits.REQUEST_WAIT_S_MAX)
        waiting = _Waiting(call, weight, size_bytes, now, expires, start)
        self._by_sender.setdefault(sender, deque()).append(waiting)
        self._next_turn.schedule()
        return True

    def on_batch_started(self, call: Call) -> None:
        """Count the batch that has the current turn against the window, or as its sender's reserve."""
        if self._turn_reserve is None:
            self._batches[call] = self.turn_weight
        else:
            self._reserves[call] = self._turn_reserve

    def on_batch_ended(self, call: Call) -> None:
        """Stop counting the batch, if it still counts."""
        was_counted = self._batches.pop(call, 0) > 0 or self._reserves.pop(call, None) is not None
        if was_counted and self._by_sender:
            self._next_turn.schedule()

    def _is_window_full(self) -> bool:
        return sum(self._batches.values()) >= self._window

    def _next_with_reserve(self) -> str | None:
        """Return the first sender whose next request may start although the window is full."""
        if len(self._reserves) < RESERVES_MAX:
            for sender, queue in self._by_sender.items():
                if queue[0].weight <= WEIGHT_MAX and sender not in self._reserves.values():
                    return sender
        return None

    def _begin_turn(self, weight: int, arrived: Seconds, reserve: str | None) -> None:
        self.turn_weight = weight
        self.turn_arrived = arrived
        self._started_weight += weight
        self._turn_reserve = reserve
        if reserve is None:
            self._last_open = self._loop.time()
        self._next_turn.schedule()

    def _start_next(self) -> None:
        self._started_weight = max(0, self._started_weight - WEIGHT_PER_ITERATION)
        if self._started_weight:
            self._next_turn.schedule()
        while self._by_sender and self._started_weight < WEIGHT_MAX:
            is_full = self._is_window_full()
            sender = self._next_with_reserve() if is_full else next(iter(self._by_sender))
            if sender is None:
                break
            queue = self._by_sender.pop(sender)
            self._by_sender[sender] = queue
            waiting = queue.popleft()
            self._on_removed(sender, waiting)
            if waiting.call.is_done:
                continue
            self._begin_turn(waiting.weight, waiting.arrived, sender if is_full else None)
            try:
                waiting.start()
            except Exception as error:
                waiting.call.fail(error if isinstance(error, KvnodeError) else unexpected(error))
        if self._by_sender and not self._is_probing:
            self._probe(self._loop.time(), 0)

    def _on_removed(self, sender: str, waiting: _Waiting) -> None:
        self._size_bytes -= waiting.size_bytes
        self._size_bytes_by_sender[sender] -= waiting.size_bytes
        if not self._by_sender[sender]:
            del self._by_sender[sender]
            del self._size_bytes_by_sender[sender]

    def _probe(self, due: Seconds, punctual: int) -> None:
        """Expire waiting requests, and stop counting the running batches if they do not keep the loop busy.

        Such batches wait for a lock, a leader or a disk, and must not hold up other requests.
        """
        now = self._loop.time()
        self._expire(now)
        punctual = punctual + 1 if now - due < PROBE_INTERVAL else 0
        if punctual > PUNCTUAL_PROBES or now > self._last_open + WINDOW_CLOSED_MAX:
            punctual = 0
            self._batches.clear()
            self._reserves.clear()
            self._next_turn.schedule()
        self._is_probing = len(self._by_sender) > 0
        if self._is_probing:
            self._loop.call_later(PROBE_INTERVAL, self._probe, now + PROBE_INTERVAL, punctual)

    def _expire(self, now: Seconds) -> None:
        for sender, queue in list(self._by_sender.items()):
            for _ in range(len(queue)):
                waiting = queue.popleft()
                if now < waiting.expires and not waiting.call.is_done:
                    queue.append(waiting)
                else:
                    self._on_removed(sender, waiting)
                    message = "the deadline expired behind other large requests; nothing was stored"
                    waiting.call.fail(DeadlineExpired(message))
