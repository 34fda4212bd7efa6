"""An asyncio event loop with sub-millisecond timer precision.

asyncio rounds timeouts up to whole milliseconds for epoll_wait(2), and an open-loop benchmark would report
that delay as the cluster's latency. This loop instead waits on the epoll descriptor with select(2), which
takes microseconds. It also lowers the thread's timer slack from the default of 50 µs with prctl(2).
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
    """Return a new loop whose timers are accurate to about 50 µs on Linux, or a standard loop elsewhere."""
    if sys.platform != "linux":
        return asyncio.new_event_loop()
    # If the call fails, the thread keeps its default timer slack.
    ctypes.CDLL(None).prctl(PR_SET_TIMERSLACK, TIMER_SLACK_NS, 0, 0, 0)
    return asyncio.SelectorEventLoop(_PreciseSelector())


if sys.platform == "linux":

    class _PreciseSelector(selectors.EpollSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            if timeout is None or timeout > 0:
                select.select([self], [], [], timeout)
            return super().select(0)
