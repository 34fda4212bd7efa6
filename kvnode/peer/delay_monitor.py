"""Measures this node's delays for `protocol.failure_detection.degradation`, and logs its verdict."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import structlog

from kvnode.peer.heartbeats import Heartbeats
from kvnode.protocol.failure_detection.degradation import Degradation
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import TICK, Subsystem
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)

THROTTLE_DELAY_MAX: Seconds = 0.015
"""The throttle's delay counts up to this time for each write.

That stands out among peers whose disks keep up. Among equal disks at their limit, the node that happens to
be furthest behind has a far longer delay than the others, although it is no slower.
"""


@dataclass(eq=False, kw_only=True)
class DelayMonitor(Subsystem):
    """Samples the disk and the event loop. The heartbeats sample the links."""

    driver: Driver
    degradation: Degradation
    heartbeats: Heartbeats
    cpu_time: Callable[[], Seconds]

    def __post_init__(self) -> None:
        self._previous: tuple[Seconds, Seconds] | None = None
        """The time and the CPU time of the last tick."""
        self._batches = 0
        self._time_writing: Seconds = 0.0
        self._time_throttled: Seconds = 0.0

    def tick(self) -> None:
        """Record how late this tick is, and update the verdict if that is due."""
        now = self.driver.time()
        cpu_time = self.cpu_time()
        if self._previous is not None:
            elapsed = max(TICK, now - self._previous[0])
            self.degradation.on_timer(elapsed - TICK, (cpu_time - self._previous[1]) / elapsed)
        self._previous = (now, cpu_time)
        if self.degradation.is_due(now):
            self._evaluate(now)
        if self.degradation.wants_round_trips:
            self.heartbeats.probe(dict.fromkeys(name for voters in self._voters() for name in voters))

    def _voters(self) -> list[tuple[NodeName, ...]]:
        rafts = (replica.raft for replica in self.driver.replicas.values())
        return [raft.voters for raft in rafts if raft.me in raft.voters]

    def _evaluate(self, now: Seconds) -> None:
        driver = self.driver
        degradation = self.degradation
        batches = driver.batches_written - self._batches
        throttled = min(driver.time_throttled - self._time_throttled, batches * THROTTLE_DELAY_MAX)
        degradation.on_disk_writes(batches, driver.time_writing - self._time_writing + throttled)
        self._batches = driver.batches_written
        self._time_writing = driver.time_writing
        self._time_throttled = driver.time_throttled
        before = degradation.report
        degradation.evaluate(now, self._voters(), 0.0 if driver.out_of_space else driver.disk_wait)
        report = degradation.report
        if report.degraded and not before.degraded:
            logger.warning("this node is degraded, so it gives up its leaderships", why=report.degraded)
        elif before.degraded and not report.degraded:
            logger.info("this node is no longer degraded, and may lead again if it stays well")
