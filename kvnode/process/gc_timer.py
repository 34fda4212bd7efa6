"""Runs full garbage collections periodically, because a node's allocations rarely trigger one.

Failed requests and removed replicas form reference cycles, and have often reached an old generation. They
hold far more memory than their object count suggests, such as a shard's log entries.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import time
from collections.abc import Callable

from kvnode.types import Seconds

INTERVAL_MIN: Seconds = 60.0
TIME_SHARE_MAX = 1 / 2_000
"""A full collection stops the event loop, so collections get at most this share of the time."""
_MALLOC_TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None)
"""Returns free heap pages to the kernel. Only glibc has it, and keeps arenas at peak size otherwise."""


async def collect_periodically(cpu_time: Callable[[], Seconds] = time.thread_time) -> None:
    """Run full collections until cancelled. The longer one takes, the later the next one follows."""
    duration = 0.0
    while True:
        await asyncio.sleep(max(INTERVAL_MIN, duration / TIME_SHARE_MAX))
        began = cpu_time()
        gc.collect()
        if _MALLOC_TRIM is not None:
            _MALLOC_TRIM(ctypes.c_size_t(0))
        duration = cpu_time() - began
