"""Deletes the inactive rows of shards in short steps, between which flushes run (`storage.sides`).

Those are the rows that a snapshot has replaced, that a removed replica has left, or that an abandoned or
interrupted transfer has written.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import FULL_RETRY_INTERVAL, Flusher
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import Worker
from kvnode.space.accounting import Space
from kvnode.storage.disk import Disk, OutOfSpace, retry_if_full
from kvnode.storage.store import Row, Store
from kvnode.types import Shard


@dataclass(eq=False, repr=False)
class Sweeper(Subsystem):
    """Empties the inactive sides of shards. No rows may be staged for a shard until its sweep has ended."""

    _driver: Driver
    _disk: Disk
    _store: Store
    _worker: Worker
    _space: Space
    _flusher: Flusher
    _pacer: Pacer

    def __post_init__(self) -> None:
        self._tasks = BackgroundTasks(self._driver.loop, self._driver.fatal)
        self._swept: dict[Shard, asyncio.Event] = {}
        """The shards that are not swept yet, in the order of their next steps."""
        self._waiters = 0
        self.sweeps = Counter[Shard]()
        """The number of calls of `sweep` for each shard. Rows that were staged before a call are lost."""

    def start(self) -> None:
        """Resume the sweeps that a restart has interrupted, and delete the remains of transfers."""
        for shard in self._store.shards_with_inactive_rows:
            self.sweep(shard)

    async def stop(self) -> None:
        """Cancel the sweeps. The next start resumes them."""
        await self._tasks.stop()

    def sweep(self, shard: Shard) -> None:
        """Start to delete the shard's inactive rows."""
        self.sweeps[shard] += 1
        if not self._swept:
            self._tasks.start(self._run(), "sweep the store")
        self._swept.setdefault(shard, asyncio.Event())

    async def clear(self, shard: Shard) -> None:
        """Delete the shard's inactive rows, and wait until they are gone."""
        self.sweep(shard)
        await self._wait([self._swept[shard]])

    async def finish(self) -> None:
        """Wait for the sweeps that have been started."""
        await self._wait(list(self._swept.values()))

    async def _wait(self, events: list[asyncio.Event]) -> None:
        self._waiters += 1
        try:
            for event in events:
                await event.wait()
        finally:
            self._waiters -= 1

    def _pace(self, rows: Iterable[Row]) -> Iterable[Row]:
        return self._pacer.on_thread(rows, self._is_urgent)

    def _is_urgent(self) -> bool:
        is_space_wanted = self._space.is_full or self._space.wants_inactive_bytes
        return is_space_wanted or self._waiters > 0 or self._flusher.lock.locked()

    async def _run(self) -> None:
        while self._swept:
            shard = next(iter(self._swept))
            is_empty = await self._step(shard)
            swept = self._swept.pop(shard)
            if is_empty:
                swept.set()
            else:
                self._swept[shard] = swept

    async def _step(self, shard: Shard) -> bool:
        step = partial(self._store.sweep, shard, self._flusher.step_bytes(), self._pace)
        try:
            return await self._worker.submit(retry_if_full, self._disk, step)
        except OutOfSpace:
            self._driver.on_space_wanted()
        await asyncio.sleep(FULL_RETRY_INTERVAL)
        return False
