"""An adaptive limit on the operations that one client has in flight. Further operations wait in order.

A waiting operation costs the cluster nothing, and its default timeout has not started yet, so an application
may start any number at once. By Little's law the limit also bounds the latency of admitted operations.

The limit adapts like TCP's congestion window (Jacobson: "Congestion Avoidance and Control", SIGCOMM 1988). It
starts small, grows with fast responses while it is in use, and halves when a node is overloaded. A slow
response halves it too (Brakmo, Peterson: "TCP Vegas", JSAC 1995): waiting for timeouts would be too late,
because their retries add more load.

An operation that is being retried does not count, so that a shard without a leader does not block the others.
The number of such operations is bounded, or the whole queue would drain into that shard and fail.

Operations of an open transaction go first, because other transactions wait for its keys. Its reads that wait
for a reservation cause no load and do not count.

Invariants: no other operation overtakes an earlier one, and while any operation waits, one is in flight.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Any, Final

from kvclient._requests import GET_RESERVED, Call
from kvclient._routing import STALLED_S_MIN

LIMIT_MAX: Final = 1_024
"""This allows batches of a few hundred per node. Larger ones save little and risk timeouts."""
LIMIT_INITIAL: Final = 256
LIMIT_MIN: Final = 64
SLOW_SHARE: Final = 1 / 8
"""A response is slow if it takes more than this share of the timeout. A first attempt gets a third."""
BACKING_OFF_MAX: Final = 4_096
"""The limit on uncounted retrying operations. A new leader completes this many within a second or two."""
RECLAIM_S: Final = 1.0
"""The time after its deadline at which a permit counts as leaked."""
NO_DEADLINE: Final = math.inf


class Permit:
    """The admission of one operation or batch.

    `deadline` is monotonic and includes the wait. If it is infinite, the default timeout starts at admission.
    """

    __slots__ = (
        "calls",
        "concurrency",
        "deadline",
        "future",
        "is_admitted",
        "is_backing_off",
        "is_done",
        "size",
    )

    def __init__(self, calls: Sequence[Call], deadline: float) -> None:
        self.calls = calls
        self.size = 0
        """The number of its operations that count against the limit."""
        self.deadline = deadline
        for call in calls:
            call.deadline = deadline
            if call.method is not GET_RESERVED:
                self.size += 1
        self.is_admitted = False
        self.concurrency = LIMIT_MAX
        """The number of the client's admitted permits just after the admission of this one."""
        self.is_backing_off = False
        self.is_done = False
        self.future: Any = None
        """The backend future on which the caller waits, if it has to."""

    def set_deadline(self, deadline: float) -> None:
        """Set the monotonic deadline of the permit and of its operations."""
        self.deadline = deadline
        for call in self.calls:
            call.deadline = deadline


class AdaptiveLimit:
    """The limit and the queue of one client. `timeout` is its default in seconds. Not thread-safe."""

    def __init__(self, timeout: float) -> None:
        self.limit = LIMIT_INITIAL
        """The number of operations that may currently be in flight."""
        self.in_flight = 0
        self.backing_off = 0
        self._timeout = timeout
        self._slow_s = max(STALLED_S_MIN, timeout * SLOW_SHARE)
        self._permits: dict[Permit, None] = {}
        """The admitted permits, including those that are backing off."""
        self._waiting: deque[Permit] = deque()
        self._lowered_at = -math.inf

    @property
    def waiting(self) -> int:
        """The number of queued permits, including those whose callers have left."""
        return len(self._waiting)

    def try_admit(self, permit: Permit, now: float) -> bool:
        """Admit a permit if it fits and no other one waits. Return False if it has to `enter`."""
        self._reclaim(now)
        if self._waiting or not self._has_room(permit):
            return False
        self._admit(permit, now)
        return True

    def enter(self, permit: Permit, now: float) -> bool:
        """Queue a permit. Return False if the queue is too long for `admit` to reach it now."""
        self._reclaim(now)
        if permit.calls and permit.calls[0].continues_txn:
            self._waiting.appendleft(permit)
            return True
        self._waiting.append(permit)
        return len(self._waiting) <= LIMIT_MAX

    def admit(self, now: float) -> list[Permit]:
        """Admit and return the permits that fit now. Call this after each change."""
        admitted = []
        while self._waiting and (self._waiting[0].is_done or self._has_room(self._waiting[0])):
            permit = self._waiting.popleft()
            if not permit.is_done:
                self._admit(permit, now)
                admitted.append(permit)
        return admitted

    def leave(self, permit: Permit) -> None:
        """Release or withdraw a permit. This is idempotent."""
        permit.is_done = True
        if permit in self._permits:
            del self._permits[permit]
            if permit.is_backing_off:
                self.backing_off -= permit.size
            else:
                self.in_flight -= permit.size

    def release_during_backoff(self, permit: Permit) -> None:
        """Stop counting a permit whose operation is being retried after an error other than overload."""
        size = permit.size
        if (
            permit in self._permits
            and not permit.is_backing_off
            and self.backing_off + size <= BACKING_OFF_MAX
        ):
            permit.is_backing_off = True
            self.in_flight = self.in_flight - size
            self.backing_off = self.backing_off + size

    def on_success(self, sent: float, now: float) -> None:
        """Record a success of an attempt sent at `sent`.

        One round of responses doubles the limit, provided that twice their latency would not be slow.
        """
        latency_s = now - sent
        if latency_s > self._slow_s:
            self.on_overload(sent, now)
        elif 2 * latency_s <= self._slow_s and self.limit < min(LIMIT_MAX, 2 * self.in_flight):
            self.limit += 1

    def on_overload(self, sent: float, now: float) -> None:
        """Halve the limit, but only once for all attempts that were in flight together."""
        if sent > self._lowered_at:
            self.limit = max(LIMIT_MIN, self.limit // 2)
            self._lowered_at = now

    def _admit(self, permit: Permit, now: float) -> None:
        if permit.deadline == NO_DEADLINE:
            permit.set_deadline(now + self._timeout)
        self._permits[permit] = None
        permit.concurrency = len(self._permits)
        permit.is_admitted = True
        self.in_flight += permit.size

    def _reclaim(self, now: float) -> None:
        """Release the permits that have leaked, because a signal handler raised before their release."""
        while self._permits:
            first = next(iter(self._permits))
            if first.deadline + RECLAIM_S >= now:
                return
            self.leave(first)

    def _has_room(self, permit: Permit) -> bool:
        return not self.in_flight or not permit.size or self.in_flight + permit.size <= self.limit
