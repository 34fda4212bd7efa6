"""Detects gray failures: a peer that sends heartbeats although its disk or event loop is stalled.

Such a peer is avoided but never declared dead (Huang et al., "Gray failure: the Achilles' heel of cloud-scale
systems", HotOS 2017).

A peer is unhealthy while its oldest disk write has waited longer than `DISK_WAIT_MS_MAX` and no write has
completed since its last report. It is also unhealthy while its event loop's watchdog has not advanced for
`EVENT_LOOP_WAIT_MS_MAX`. A slow disk that completes writes is healthy.
"""

from __future__ import annotations

from typing import Final

from kvapi.v1.failure_detection_pb2 import Progress
from kvnode.types import Seconds, Shard

DISK_WAIT_MS_MAX: Final = 1_000
"""Far above a busy disk's fdatasync, which rarely takes hundreds of ms, and below the maximum election
timeout.
"""
EVENT_LOOP_WAIT_MS_MAX: Final = 1_000
EVENT_LOOP_REPORTS_MIN: Final = 5
"""The number of consecutive reports that must repeat the same count. One delayed report proves nothing."""


class Health:
    """The health of one peer, derived from its progress reports."""

    def __init__(self) -> None:
        self._event_loop = -1
        self._event_loop_moved_at: Seconds = 0.0
        self._event_loop_repeats = 0
        self._disk = -1
        self.reason = ""
        """The reason why the peer is unhealthy, or empty if it is healthy."""
        self.stored_shards: list[Shard] | None = None
        """The shards of which the peer has a replica, or None until it has reported them."""

    def on_progress(self, progress: Progress, now: Seconds) -> None:
        """Evaluate a progress report. A report that arrives out of order counts as no progress."""
        self.stored_shards = list(progress.stored_shards)
        disk_moved = progress.disk > self._disk
        self._disk = max(self._disk, progress.disk)
        event_loop_wait_ms = self._event_loop_wait_ms(progress.event_loop, now)
        if not disk_moved and progress.disk_wait_ms > DISK_WAIT_MS_MAX:
            self.reason = f"its disk is stalled: the oldest write has waited for {progress.disk_wait_ms} ms"
        elif event_loop_wait_ms > EVENT_LOOP_WAIT_MS_MAX:
            self.reason = f"its event loop has been stalled for {event_loop_wait_ms:.0f} ms"
        else:
            self.reason = ""

    def _event_loop_wait_ms(self, event_loop: int, now: Seconds) -> float:
        """Return the milliseconds since the event loop last advanced, or 0 until enough reports confirm a
        stall.
        """
        if event_loop > self._event_loop or event_loop == 0:
            self._event_loop = max(self._event_loop, event_loop)
            self._event_loop_moved_at = now
            self._event_loop_repeats = 0
            return 0.0
        self._event_loop_repeats += 1
        if self._event_loop_repeats < EVENT_LOOP_REPORTS_MIN:
            return 0.0
        return (now - self._event_loop_moved_at) * 1000.0
