"""An adaptive limit on a client's operations of one kind that are in flight. Further operations wait.

A waiting operation costs the cluster nothing, and its default timeout has not started yet, so an application
may start any number at once. By Little's law the limit also bounds the latency of admitted operations.

The limit adapts like TCP's congestion window (Jacobson: "Congestion Avoidance and Control", SIGCOMM 1988). It
starts small, grows with fast responses while it is in use, and halves when a node is overloaded. A slow
response halves it too (Brakmo, Peterson: "TCP Vegas", JSAC 1995): waiting for timeouts would be too late,
because their retries add more load.

The lanes (see `_lanes`) take turns, and any of them may use the whole limit. A slow lane would soon hold all
of it, so each lane may also use an equal share of the limit, whatever the others have in flight.

A node does not report that a transaction waits for a lock, but such transactions accumulate on their key. So
transactions that share a key with earlier ones use separate lanes, and leave the others their share.

An operation that is being retried does not count, so that a shard without a leader does not block the others.
The number of such operations is bounded, or the whole queue would drain into that shard and fail.

Operations of an open transaction go first, because other transactions wait for its keys. Its reads that wait
for a reservation cause no load and do not count.

Invariants: no other operation overtakes an earlier one of its lane, and while any operation waits, one is in
flight.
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
IN_FLIGHT_MAX: Final = 4 * LIMIT_MAX
"""The bound on all lanes together, while their shares let them exceed the limit."""
SLOW_SHARE: Final = 1 / 8
"""A response is slow if it takes more than this share of the timeout. A first attempt gets a third."""
BACKING_OFF_MAX: Final = 4_096
"""The limit on uncounted retrying operations. A new leader completes this many within a second or two."""
RECLAIM_S: Final = 1.0
"""The time after its deadline at which a permit counts as leaked."""
HOT_KEY_PERMITS: Final = 16
"""A key is hot if this many permits need it. It is less than a third of `LIMIT_MIN`, a lane's share."""
BUSY_PERMITS: Final = 64
"""A leader is busy if this many permits of one kind are admitted, and its lane has over three quarters."""
NO_DEADLINE: Final = math.inf


class _Lane:
    """The number of one lane's operations in flight, and its waiting permits."""

    def __init__(self, key: object) -> None:
        self.key = key
        self.in_flight = 0
        self.queue: deque[Permit] = deque()


class Permit:
    """The admission of one operation or batch.

    `deadline` is monotonic and includes the wait. If it is infinite, the default timeout starts at admission.
    All `calls` have the same kind. A batch that spans several groups has a lane for that set of groups.
    """

    __slots__ = (
        "calls",
        "concurrency",
        "deadline",
        "future",
        "is_admitted",
        "is_backing_off",
        "is_done",
        "is_leader_busy",
        "kind",
        "lane",
        "lock_keys",
        "size",
    )

    def __init__(self, calls: Sequence[Call], deadline: float) -> None:
        self.calls = calls
        self.kind: int = calls[0].kind
        self.lane: object = calls[0].group
        if len(calls) > 1 and len(groups := frozenset([call.group for call in calls])) > 1:
            self.lane = groups
        self.lock_keys: tuple[bytes, ...] = calls[0].lock_keys
        self.size = 0
        """The number of its operations that count against the limit."""
        self.deadline = deadline
        for call in calls:
            call.deadline = deadline
            if call.method is not GET_RESERVED:
                self.size += 1
        self.is_admitted = False
        self.concurrency = LIMIT_MAX
        """The number of admitted permits of this kind just after the admission of this one."""
        self.is_leader_busy = False
        """True if many operations of this kind were in flight at the admission, and most had its leader."""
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
    """The limit and the queues of one kind. `timeout` is the default in seconds. Not thread-safe."""

    def __init__(self, timeout: float) -> None:
        self.limit = LIMIT_INITIAL
        """The number of operations that may currently be in flight."""
        self.in_flight = 0
        self.backing_off = 0
        self._timeout = timeout
        self._slow_s = max(STALLED_S_MIN, timeout * SLOW_SHARE)
        self._permits: dict[Permit, None] = {}
        """The admitted permits, including those that are backing off."""
        self._lanes: dict[object, _Lane] = {}
        """The lanes that have operations in flight or waiting."""
        self._turns: deque[_Lane] = deque()
        """The lanes that have waiting permits, in the order of their turns."""
        self._by_key: dict[bytes, set[Permit]] = {}
        """The admitted and the waiting permits that need the lock of each key."""
        self._lowered_at = -math.inf

    @property
    def has_waiters(self) -> bool:
        """True if any permit is queued, even if its caller has left."""
        return len(self._turns) > 0

    def try_admit(self, permit: Permit, now: float) -> bool:
        """Admit a permit if it fits and no other one waits. Return False if it has to `enter`."""
        self._reclaim(now)
        if self._turns or not self._has_room(permit):
            return False
        if permit.lock_keys:
            self._add_keys(permit)
        self._admit(permit, self._lane_of(permit), now)
        return True

    def enter(self, permit: Permit, now: float) -> bool:
        """Queue a permit. Return False if the queue is too long for `admit` to reach it now."""
        self._reclaim(now)
        if permit.lock_keys:
            self._add_keys(permit)
        lane = self._lane_of(permit)
        if not lane.queue:
            self._turns.append(lane)
        if permit.calls[0].continues_txn:
            lane.queue.appendleft(permit)
            return True
        lane.queue.append(permit)
        return len(lane.queue) <= LIMIT_MAX

    def admit(self, now: float) -> list[Permit]:
        """Admit and return the permits that fit now. Call this after each change."""
        admitted = []
        skipped = 0
        while skipped < len(self._turns):
            lane = self._turns[0]
            if lane.queue:
                permit = lane.queue[0]
                if permit.is_done or self._has_room(permit) or self._is_within_share(permit, lane):
                    lane.queue.popleft()
                    skipped = 0
                    if not permit.is_done:
                        self._admit(permit, lane, now)
                        admitted.append(permit)
                elif len(self._lanes) > self.limit:  # No lane has a share.
                    break
                else:
                    skipped += 1
            if lane.queue:
                self._turns.rotate(-1)
            else:
                self._turns.popleft()
                self._maybe_forget(lane)
        return admitted

    def leave(self, permit: Permit) -> None:
        """Release or withdraw a permit. This is idempotent."""
        permit.is_done = True
        if permit.lock_keys:
            self._remove_keys(permit)
        if permit in self._permits:
            del self._permits[permit]
            if permit.is_backing_off:
                self.backing_off -= permit.size
            else:
                self.in_flight -= permit.size
                self._leave_lane(permit)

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
            self._leave_lane(permit)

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

    def _add_keys(self, permit: Permit) -> None:
        """Register a permit's keys, and move it to the lane for shared or for hot keys if it has one."""
        earlier = 0
        for key in permit.lock_keys:
            permits = self._by_key.setdefault(key, set())
            earlier = max(earlier, len(permits))
            permits.add(permit)
        if earlier:
            permit.lane = (permit.lane, earlier >= HOT_KEY_PERMITS)

    def _remove_keys(self, permit: Permit) -> None:
        for key in permit.lock_keys:
            permits = self._by_key.get(key)
            if permits is not None:
                permits.discard(permit)
                if not permits:
                    del self._by_key[key]

    def _lane_of(self, permit: Permit) -> _Lane:
        lane = self._lanes.get(permit.lane)
        if lane is None:
            lane = _Lane(permit.lane)
            self._lanes[permit.lane] = lane
        return lane

    def _maybe_forget(self, lane: _Lane) -> None:
        if not lane.in_flight and not lane.queue:
            self._lanes.pop(lane.key, None)

    def _leave_lane(self, permit: Permit) -> None:
        lane = self._lane_of(permit)
        lane.in_flight -= permit.size
        self._maybe_forget(lane)

    def _admit(self, permit: Permit, lane: _Lane, now: float) -> None:
        if permit.deadline == NO_DEADLINE:
            permit.set_deadline(now + self._timeout)
        self._permits[permit] = None
        permit.concurrency = len(self._permits)
        permit.is_admitted = True
        self.in_flight += permit.size
        lane.in_flight += permit.size
        permit.is_leader_busy = permit.concurrency >= BUSY_PERMITS and 4 * lane.in_flight > 3 * self.in_flight

    def _reclaim(self, now: float) -> None:
        """Release the permits that have leaked, because a signal handler raised before their release."""
        while self._permits:
            first = next(iter(self._permits))
            if first.deadline + RECLAIM_S >= now:
                return
            self.leave(first)

    def _has_room(self, permit: Permit) -> bool:
        return not self.in_flight or not permit.size or self.in_flight + permit.size <= self.limit

    def _is_within_share(self, permit: Permit, lane: _Lane) -> bool:
        share = self.limit // max(1, len(self._lanes))
        if not share or self.in_flight + permit.size > IN_FLIGHT_MAX:
            return False
        return not lane.in_flight or lane.in_flight + permit.size <= share
