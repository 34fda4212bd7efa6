"""Spaces out WAL batches while the flushes fall behind, so that writes slow down evenly (ADR 32).

The throttle sits in front of the WAL, because every write passes there, on leaders and on followers. Reads
and heartbeats do not. A read waits for a throttled entry only if the followers alone have committed it.

Invariant: batches leave in the order in which they arrived, with the responses that wait for them, and each
leaves within `DELAY_MAX`.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from kvnode.runtime.wal_batch import WalBatch
from kvnode.types import Seconds

SLOT: Final[Seconds] = 0.005
"""Batches that are due within one slot share a sync, which leaves the disk's operations to the flush."""
DELAY_MAX: Final[Seconds] = 0.75
"""The clock's next bound waits here too, and it must be durable within a second."""
RATE_FACTOR_MAX: Final = 2.0
RATE_FACTOR_MIN: Final = 0.1


def allowed_bytes_per_s(flush_bytes_per_s: float, excess: float) -> float:
    """Return the rate for `WriteThrottle`, or 0 for no limit.

    `excess` is 0 at the unflushed size at which throttling begins, and 1 at the one at which applying pauses.
    The size settles halfway, where writes arrive as fast as they are flushed.
    """
    return flush_bytes_per_s * max(RATE_FACTOR_MAX * (1 - excess), RATE_FACTOR_MIN) if excess > 0 else 0.0


class WriteThrottle:
    """A queue of WAL batches, each with the time at which it may be written."""

    def __init__(self) -> None:
        self.bytes_per_s = 0.0
        """The limit for `WalBatch.growth_bytes`, or 0 for none. It may be changed at any time."""
        self._queue: deque[tuple[Seconds, Seconds, WalBatch]] = deque()
        """The due time and the arrival time of each batch."""
        self._free_at: Seconds = 0.0

    @property
    def is_holding(self) -> bool:
        """True if batches are waiting."""
        return bool(self._queue)

    @property
    def due(self) -> Seconds:
        """The time at which the first waiting batch may be written."""
        return self._queue[0][0]

    def exchange(self, batch: WalBatch, now: Seconds, is_urgent: bool) -> WalBatch:
        """Queue `batch`, and return one batch with everything that may be written now.

        `is_urgent` releases all batches, and so does a batch that an election is waiting for.
        """
        queue = self._queue
        if batch.records and self.bytes_per_s:
            start = min(max(self._free_at, now), now + DELAY_MAX - SLOT)
            self._free_at = min(start + batch.growth_bytes() / self.bytes_per_s, now + DELAY_MAX)
            queue.append((math.ceil(start / SLOT) * SLOT, now, batch))
        elif not batch.is_empty:
            queue.append((now, now, batch))
        releases_all = is_urgent or not self.bytes_per_s or batch.has_vote()
        if releases_all:
            self._free_at = now  # A new leader's first entry follows its votes.
        released = WalBatch()
        while queue and (releases_all or queue[0][0] <= now):
            _, arrived_at, first = queue.popleft()
            released.extend(first)
            released.throttled_for = max(released.throttled_for, now - arrived_at)
        return released
