"""Connects the hybrid logical clock to the wall clock, and keeps its upper bound durable in the WAL.

A restarted node resumes above the last durable bound, so it never issues a timestamp twice.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.protocol.clock import HybridLogicalClock
from kvnode.runtime.driver import Driver
from kvnode.runtime.event_log import ClusterEventLog
from kvnode.runtime.lifecycle import Subsystem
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
            wal.write_at_start([clock_record(bound)])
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


class ClockBoundWriter(Subsystem):
    """Writes a new bound to the WAL before the clock reaches the current one."""

    def __init__(self, clock: NodeClock, driver: Driver, event_log: ClusterEventLog) -> None:
        self._clock = clock
        self._driver = driver
        self._event_log = event_log
        self._is_writing = False

    def tick(self) -> None:
        """Start to write a new bound if one is due."""
        if not self._is_writing and (bound := self._clock.wanted_bound()) is not None:
            self._is_writing = True
            written = self._driver.write_node_record(clock_record(bound))
            written.add_done_callback(lambda _: self._on_written(bound))
            self._event_log.record_alive(self._driver.time())  # This record shares the bound's fsync.

    def _on_written(self, bound: Hlc) -> None:
        self._is_writing = False
        self._clock.hlc.set_bound(bound)
