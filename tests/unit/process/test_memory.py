"""Tests of a node's periodic garbage collections and heap trimming, in virtual time."""

from __future__ import annotations

import asyncio
import gc
import itertools
import platform
import weakref

import psutil
import pytest

from kvnode.process.memory import INTERVAL_MIN, collect_periodically
from tests.sim.loop import SimulatedLoop, run


class Cycle:
    """An object that only the cyclic garbage collector can free."""

    def __init__(self) -> None:
        self.itself = self


def test_cycle_in_the_oldest_generation_is_freed_without_any_allocations() -> None:
    """A connection or a replica has survived some collections by the time it becomes garbage."""

    async def main(loop: SimulatedLoop) -> None:
        cycle = Cycle()
        alive = weakref.ref(cycle)
        gc.collect()
        del cycle
        loop.create_task(collect_periodically(0))
        await asyncio.sleep(INTERVAL_MIN - 1)
        assert alive() is not None
        await asyncio.sleep(2)
        assert alive() is None

    run(main, seed=1)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has malloc_trim")
def test_memory_that_was_freed_between_live_blocks_returns_to_the_kernel() -> None:
    """glibc by itself shrinks only the top of its heap."""

    async def main(loop: SimulatedLoop) -> int:
        blocks = [b"x" * size for size in [64 * 1024] * 1024]
        del blocks[::2]
        before = psutil.Process().memory_info().rss
        loop.create_task(collect_periodically(0))
        await asyncio.sleep(INTERVAL_MIN + 1)
        return int(before - psutil.Process().memory_info().rss)

    assert run(main, seed=1) > 16 * 1024 * 1024


@pytest.mark.parametrize(("duration", "expected"), [(0.001, [65, 125, 185]), (0.2, [65, 465, 865])])
def test_slow_collections_are_further_apart(duration: float, expected: list[int]) -> None:
    """A node with a large heap pauses longer, so it pauses less often."""

    async def main(loop: SimulatedLoop) -> list[int]:
        began = loop.time()
        readings = itertools.count(step=duration)
        times: list[int] = []

        def cpu_time() -> float:
            times.append(round(loop.time() - began))
            return next(readings)

        loop.create_task(collect_periodically(5, cpu_time))
        await asyncio.sleep(expected[-1] + 1)
        return sorted(set(times))

    assert run(main, seed=1) == expected
