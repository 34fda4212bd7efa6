"""Connects the hybrid logical clock to the wall clock, and makes its first upper bound durable in the WAL.

A restarted node resumes above the last durable bound, so it never issues a timestamp twice. `clock_bound`
writes the later bounds.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from kvnode.protocol.clock import HybridLogicalClock
from kvnode.runtime.wal_replay import clock_record
from kvnode.storage.wal import Wal
from kvnode.types import Hlc


class NodeClock:
    """The hybrid logical clock of a node, driven by its wall clock."""

    def __init__(self, skew_ms_max: int, wall_ms: Callable[[], int], recovered_bound: Hlc, wal: Wal) -> None:
        """Resume above `recovered_bound`, and make the next bound durable before issuing a timestamp."""
        self._wall_ms = wall_ms
        self.hlc = HybridLogicalClock(skew_ms_max)
        self.hlc.restore(recovered_bound)
        if (bound := self.wanted_bound()) is not None:
            wal.write([clock_record(bound)])
            self.hlc.set_bound(bound)

    def now(self) -> Hlc:
        """Return a new timestamp."""
        return self.hlc.now(self._wall_ms())

    def observe(self, timestamp: Hlc) -> bool:
        """Advance the clock to a peer's timestamp. Return False if that is too far ahead."""
        return self.hlc.observe(timestamp, self._wall_ms())

    def wanted_bound(self) -> Hlc | None:
        """Return the next bound to make durable, or None if the current one is still far enough ahead."""
        return self.hlc.wanted_bound(self._wall_ms())


def system_wall_ms() -> int:
    """Return the operating system's wall clock in Unix milliseconds."""
    return time.time_ns() // 1_000_000
