"""Reports a node's replay progress and status to systemd, and pings the systemd watchdog.

A ping is sent only if, since the previous ping, the event loop has run, the node has ticked, and the WAL
thread has completed a job. A hung disk, a blocked event loop or a dead ticker therefore stops the pings, and
systemd restarts the node.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from kvnode.process.sd_notify import SystemdNotifier
from kvnode.runtime.worker import Worker
from kvnode.types import Seconds

STATUS_INTERVAL: Seconds = 1.0
PINGS_PER_TIMEOUT = 4
"""The pings per watchdog timeout. With 4, the WAL thread may be busy for 3/4 of the timeout."""
PING_INTERVAL_MIN: Seconds = 0.1
"""The minimum interval between pings, which must leave the node time to tick."""
REPLAY_REPORT_INTERVAL: Seconds = 1.0
REPLAY_STEP_MAX: Seconds = 30.0
"""Each progress report extends the start timeout by this much. A longer stall counts as a hang."""
_RECORDS_PER_CLOCK_CHECK = 64
"""A record can be a megabyte, and even a slow disk must read this many within `REPLAY_STEP_MAX`."""


def report_replay_progress[R](
    records: Iterable[R], notifier: SystemdNotifier, clock: Callable[[], Seconds] = time.monotonic
) -> Iterator[R]:
    """Yield the WAL records, reporting progress and extending systemd's start timeout along the way."""
    began = clock()
    reported_at = began
    notifier.extend_timeout(REPLAY_STEP_MAX)
    notifier.status("RECOVERING: replaying the WAL")
    for number, record in enumerate(records):
        if (
            number % _RECORDS_PER_CLOCK_CHECK == 0
            and (now := clock()) - reported_at >= REPLAY_REPORT_INTERVAL
        ):
            reported_at = now
            notifier.extend_timeout(REPLAY_STEP_MAX)
            notifier.status(f"RECOVERING: {number:,} WAL records replayed in {now - began:.0f} s")
        yield record


@dataclass(eq=False)
class Watchdog:
    """Sends status updates and watchdog pings to systemd while the node is serving.

    `status` returns the status line, and `ticks` returns the number of times that the node has ticked.
    """

    notifier: SystemdNotifier
    loop: asyncio.AbstractEventLoop
    status: Callable[[], str]
    ticks: Callable[[], int]
    log_worker: Worker

    def __post_init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Report readiness, and start the periodic status updates and pings."""
        self.notifier.status(self.status())
        self.notifier.ready()
        if self.notifier.is_enabled:
            self._tasks.append(self.loop.create_task(self._report_status(), name="service status"))
        if self.notifier.watchdog_timeout:
            self._tasks.append(self.loop.create_task(self._send_pings(), name="watchdog"))

    def stop(self) -> None:
        """Stop the updates and pings, and report that the node is stopping."""
        for task in self._tasks:
            task.cancel()
        self.notifier.stopping()
        self.notifier.status("stopping")

    async def _report_status(self) -> None:
        while True:
            await asyncio.sleep(STATUS_INTERVAL)
            self.notifier.status(self.status())

    async def _send_pings(self) -> None:
        interval = max(self.notifier.watchdog_timeout / PINGS_PER_TIMEOUT, PING_INTERVAL_MIN)
        while True:
            ticks = self.ticks()
            await asyncio.sleep(interval)
            await self.log_worker.submit(_no_op)
            if self.ticks() != ticks:
                self.notifier.ping_watchdog()


def _no_op() -> None:
    """Do nothing. Running this job proves that the WAL thread is responsive."""
