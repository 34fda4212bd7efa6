"""Charges virtual time for the work that a node's `WorkMeter` counts."""

from __future__ import annotations

from kvnode.shard.budget import WorkMeter


class Processor:
    """The processor on which one process runs its event loop. All times are true times.

    The scheduler calls `charge` after each iteration, and runs no callback of the process until `busy_until`.
    """

    def __init__(self, unit_s: float) -> None:
        self.unit_s = unit_s
        """The time that one unit of work takes."""
        self.busy_until = 0.0
        self.busy_s = 0.0
        """The total time that has been charged."""
        self._meter = WorkMeter()
        self._charged = 0

    def attach(self, meter: WorkMeter) -> None:
        """Charge for the work that `meter` counts from now on."""
        self._meter = meter
        self._charged = meter.total

    def time(self, now: float) -> float:
        """Return the time at which the work so far ends. Unlike `now`, it advances within a callback."""
        return max(now, self.busy_until) + (self._meter.total - self._charged) * self.unit_s

    def charge(self, now: float) -> bool:
        """Add the work since the last call to `busy_until`. Return False if there was none."""
        work = self._meter.total - self._charged
        if not work:
            return False
        self.busy_until = self.time(now)
        self.busy_s += work * self.unit_s
        self._charged += work
        return True
