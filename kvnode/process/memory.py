"""Keeps a node's memory close to what it uses, by collecting garbage and returning free pages to the kernel.

A node's allocations rarely trigger a full collection. Failed requests and removed replicas form reference
cycles, and have often reached an old generation. They hold far more memory than their object count suggests,
such as a shard's log entries.
"""

from __future__ import annotations

import asyncio
import gc
import os
import time
from collections.abc import Callable

from kvcommon import portable
from kvnode.types import Seconds

INTERVAL_MIN: Seconds = 60.0
TIME_SHARE_MAX = 1 / 2_000
"""A full collection stops the event loop, so collections get at most this share of the time."""


def collection_threshold(memory_bytes: int) -> int:
    """Return the growth in objects at which Python's garbage collector runs, for a memory budget.

    A collection scans all objects that are newer than the previous one, which under load includes the log and
    the memtables, and takes about 0.1 s. The threshold therefore exceeds what those and the queued requests
    grow by between two flushes. The garbage that it allows is a small part of the budget.
    """
    return min(memory_bytes // 2_048, 500_000)


def use_one_heap() -> None:
    """Make all later threads allocate from glibc's main arena, unless MALLOC_ARENA_MAX is set.

    By default each thread gets its own arena. `malloc_trim` does not shrink those arenas, and other threads
    cannot reuse their free space, so each one stays as large as its highest peak.
    """
    if "MALLOC_ARENA_MAX" not in os.environ:
        portable.limit_to_one_heap()


async def collect_periodically(offset: Seconds, cpu_time: Callable[[], Seconds] = time.thread_time) -> None:
    """Run full collections until cancelled. The longer one takes, the later the next one follows.

    `offset` delays the first one. It must differ between nodes, or a majority that has started together also
    pauses together.
    """
    await asyncio.sleep(offset)
    duration = 0.0
    while True:
        await asyncio.sleep(max(INTERVAL_MIN, duration / TIME_SHARE_MAX))
        began = cpu_time()
        gc.collect()
        portable.trim_heap()
        duration = cpu_time() - began
