"""Divides the disk's time between the WAL and background work, so that the WAL comes first (ADR 32).

Background work uses the disk in short slices, and then rests for a multiple of the time that they took. That
multiple rises whenever a WAL sync is late, and decays otherwise. It is therefore 0 on a disk that keeps up.

The rest follows the average slice and not the last one. A cloud volume serves requests at once until its
allowance is used up, and then blocks all of them. Resting only after the blocked slice would be too late.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from kvnode.types import Seconds

LATE_BY: Seconds = 0.035
"""A WAL sync is late if it takes this much longer than twice the usual one, and its transfer.

A busy CPU often delays a sync by up to 30 ms. Resting for that would halve the flush rate on a fast disk.
"""
TRANSFER_BYTES_PER_S = 50e6
REST_RATIO_MAX = 6.0
"""Background work keeps at least a seventh of the time, because writes depend on the flushes."""
REST_RATIO_STEP = 1.0
DECAY: Seconds = 5.0
"""The time constant with which the ratio decays."""
SLICES_AVERAGED = 32
IDLE_AFTER: Seconds = 0.5
REST_MAX: Seconds = 0.25


class IoBudget:
    """The I/O budget that all background work of a node shares.

    Several threads may use it without a lock. At worst, a slice or a late sync is not counted.
    """

    def __init__(self, clock: Callable[[], Seconds] = lambda: 0.0) -> None:
        self._clock = clock
        self._usual_sync: Seconds = math.inf
        self._synced_at: Seconds = -math.inf
        self._ratio = 0.0
        self._late_at: Seconds = -math.inf
        self._owed: Seconds = 0.0

    def on_wal_sync(self, duration: Seconds, size_bytes: int = 0) -> None:
        """Record a WAL sync that has just ended."""
        self._synced_at = self._clock()
        # The usual duration falls quickly and rises slowly, so that it ignores the syncs that were delayed.
        usual = min(self._usual_sync, 2 * duration)
        self._usual_sync = usual + (duration - usual) / 1024
        if duration > 2 * usual + LATE_BY + size_bytes / TRANSFER_BYTES_PER_S:
            self._ratio = min(self.rest_ratio + REST_RATIO_STEP, REST_RATIO_MAX)
            self._late_at = self._synced_at

    @property
    def rest_ratio(self) -> float:
        """The seconds that background work now rests for each second in which it has used the disk."""
        now = self._clock()
        if now > self._synced_at + IDLE_AFTER:
            return 0.0
        return self._ratio * math.exp((self._late_at - now) / DECAY)

    def rest_after(self, busy: Seconds) -> Seconds:
        """Return the seconds to rest after a slice that has used the disk for `busy` seconds."""
        ratio = self.rest_ratio
        owed = min(self._owed + ratio * busy, REST_MAX * SLICES_AVERAGED) if ratio else 0.0
        rest = owed / SLICES_AVERAGED
        self._owed = owed - rest
        return rest
