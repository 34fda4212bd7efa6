"""Tests that every load of pages ends, whether or not the kernel reads them in the background."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.runtime.page_loader import PATIENCE, PageLoader
from kvnode.types import Extent
from tests.sim.loop import SimulatedLoop

PAGES = [(4096, 4096)]


class File:
    """A file whose background reads take `delay` seconds. None means that it refuses them."""

    def __init__(self, loop: SimulatedLoop, delay: float | None) -> None:
        self._loop = loop
        self._delay = delay
        self.loads = 0

    def request(self, pages: list[Extent]) -> bool:
        return self._delay is not None

    def has(self, pages: list[Extent]) -> bool:
        return self._delay is not None and self._loop.time() >= self._delay

    def load(self, pages: list[Extent]) -> None:
        self.loads += 1


@pytest.mark.parametrize(("delay", "loads"), [(0.0, 0), (PATIENCE / 2, 0), (3_600.0, 2), (None, 2)])
def test_thread_reads_only_the_pages_that_do_not_arrive(delay: float | None, loads: int) -> None:
    loop = SimulatedLoop("loader")
    file = File(loop, delay)

    async def main() -> None:
        loader = PageLoader(file, loop, loop.worker)
        await asyncio.gather(loader.load(PAGES), loader.load(PAGES))
        assert file.has(PAGES) or file.loads
        assert loop.time() < 1

    try:
        loop.run_until_complete(main())
    finally:
        loop.shut_down()
    assert file.loads == loads
