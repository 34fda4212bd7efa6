"""Detects a hung disk, so that its node steps down as a leader (invariant 6)."""

from __future__ import annotations

from collections.abc import Callable

from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import TICK, Subsystem
from kvnode.types import Seconds

TICK_GAP_MAX: Seconds = 4 * TICK
"""Any further time between two ticks is a pause of the process, such as a garbage collection."""


class DiskStallCheck(Subsystem):
    """Reports a stall when a write or a read has been running for `stall_after` seconds.

    A pause of the process does not count, because the event loop cannot learn during it that the disk has
    answered. `read_wait` returns the age of the store's oldest read in flight.
    """

    def __init__(self, driver: Driver, read_wait: Callable[[], Seconds], stall_after: Seconds) -> None:
        self._driver = driver
        self._read_wait = read_wait
        self._stall_after = stall_after
        self._ticked_at = driver.time()
        self._observed: Seconds = 0.0
        """The part of the current wait during which the event loop was running."""

    def tick(self) -> None:
        """Tell the replicas if a stall has begun or ended."""
        now = self._driver.time()
        read_wait = self._read_wait()
        waited = max(self._driver.disk_wait, read_wait)
        self._observed = min(waited, self._observed + min(now - self._ticked_at, TICK_GAP_MAX))
        self._ticked_at = now
        self._driver.check_disk_stall(self._stall_after + waited - self._observed, read_wait)
