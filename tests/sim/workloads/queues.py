"""Workload that appends to queues with sequential puts, also after a restore or an import (invariant 29)."""

from __future__ import annotations

import contextlib
import itertools

from kvclient import KvError
from tests.sim.invariant_checker import Written
from tests.sim.sdk_client import SdkClient
from tests.sim.world import World

QUEUES = (b"queue{a}/", b"queue{b}/")


class Queues:
    """A producer that checks the order of sequential keys. Newer keys sort before older ones."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.newest: dict[bytes, bytes] = {}
        """The newest key that each queue has ever had."""
        self.is_waiting = False
        """True while the producer is paused for an import, which would overwrite its keys."""
        self._tag = world.namespace + b"item "
        self._is_running = True

    def start(self) -> None:
        """Start the producer."""
        self._world.checker.on_written.append(self._on_written)
        self._task = self._world.loop.create_task(self._produce(), name="producer")

    async def stop(self) -> None:
        """Stop the producer and wait for its final puts."""
        self._is_running = False
        await self._task

    async def _produce(self) -> None:
        client = SdkClient(self._world, "producer", self._world.loop.random("producer"))
        client.enter()
        for number in itertools.takewhile(lambda _: self._is_running, itertools.count()):
            await self._world.sleep(client.rng.expovariate(1 / 0.2))
            if not self.is_waiting:
                with contextlib.suppress(KvError):
                    await client.kv.put(
                        client.rng.choice(QUEUES), self._tag + b"%d" % number, sequential=True, timeout=1
                    )
        for queue in QUEUES:  # Write to each queue once more, in case an import has just finished.
            with contextlib.suppress(KvError):
                await client.kv.put(queue, self._tag + b"last", sequential=True, timeout=1)
        await client.kv.close()

    def _on_written(self, written: Written, cause: int) -> None:
        if not written.key.startswith(QUEUES):
            return
        queue = written.key.partition(b"/")[0]
        newest = self.newest.get(queue, b"\xff")
        if written.value.startswith(self._tag):
            self._world.counts["sequential puts"] += 1
            if written.key >= newest:
                self._world.violate("a sequential put gets the newest name", f"{written} after {newest!r}")
        self.newest[queue] = min(newest, written.key)
