"""Detects that a node's stored data is at rest, so that its housekeeping can run once a second.

The accounting of space, flushes and garbage collection depend on what the node stores. While that does not
change, each of their ticks repeats the previous one. Failure detection, leases and watches are not affected.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.lifecycle import TICKS_PER_SECOND
from kvnode.space.accounting import Space

IDLE_AFTER_TICKS = 3 * TICKS_PER_SECOND
"""The ticks without a change after which a node is idle. This covers the work that a change causes later."""


@dataclass(eq=False, repr=False)
class Idleness:
    """Compares the replicas and the disk space with those of the previous tick."""

    _driver: Driver
    _space: Space
    _flusher: Flusher
    _is_receiving_snapshot: Callable[[], bool]

    def __post_init__(self) -> None:
        self._state: list[object] = []
        self._unchanged_ticks = 0

    def check(self) -> bool:
        """Return True if the node is idle. Call this at the start of every tick.

        The first tick after a write is a complete one, so space is accounted as promptly as on a busy node
        (invariant 31).
        """
        is_working = self._has_storage_work()
        state: list[object] = [self._space.headroom_bytes]
        for replica in self._driver.replicas.values():
            raft = replica.raft
            state += (replica, raft.term, raft.leader, raft.log.last_index, replica.applied)
            is_working = is_working or replica.pending_writes.size > 0
        self._unchanged_ticks = 0 if is_working or state != self._state else self._unchanged_ticks + 1
        self._state = state
        return self._unchanged_ticks >= IDLE_AFTER_TICKS

    def _has_storage_work(self) -> bool:
        """Return True if any node is short of space, or if the store changes without log entries."""
        space = self._space
        for report in space.peers.reports.values():
            if report.is_full:
                return True
        return (
            self._driver.out_of_space
            or space.is_restricted
            or space.is_short_for_snapshots
            or space.is_compacting
            or space.measured.usage.inactive_bytes > 0
            or self._flusher.lock.locked()
            or self._is_receiving_snapshot()
        )
