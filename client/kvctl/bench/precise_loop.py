"""An event loop that wakes up when it should.

asyncio's own rounds its timers up to whole milliseconds, because epoll_wait(2) takes them so; an open loop would report the
half millisecond or more as the cluster's latency. select(2) takes microseconds, and an epoll descriptor can be waited for like
any other. The rest is the kernel's timer slack, 50 µs unless a thread asks for less (prctl(2)).
"""

from __future__ import annotations

import asyncio
import ctypes
import select
import selectors
import sys

PR_SET_TIMERSLACK = 29
TIMER_SLACK_NS = 1_000


def precise_loop() -> asyncio.AbstractEventLoop:
    """A loop for this thread, whose timers are punctual to about 50 µs on Linux; elsewhere what asyncio has."""
    if sys.platform != "linux":
        return asyncio.new_event_loop()
    ctypes.CDLL(None).prctl(
        PR_SET_TIMERSLACK, TIMER_SLACK_NS, 0, 0, 0
    )  # where it is refused, the slack stays
    return asyncio.SelectorEventLoop(_PunctualSelector())


if sys.platform == "linux":

    class _PunctualSelector(selectors.EpollSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            if timeout is None or timeout > 0:
                select.select([self], [], [], timeout)
            return super().select(0)
