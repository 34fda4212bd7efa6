"""Keeps the durable upper bound of the hybrid logical clock ahead of the clock."""

from __future__ import annotations

from kvnode.runtime.clock import NodeClock
from kvnode.runtime.driver import Driver
from kvnode.runtime.event_log import ClusterEventLog
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.wal_replay import clock_record
from kvnode.types import Hlc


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
