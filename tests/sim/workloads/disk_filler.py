"""Workload that fills and empties small disks, so that other workloads see full stores (invariant 31)."""

from __future__ import annotations

import contextlib
import itertools

from kvapi.v1 import kv_pb2
from kvnode.errors import KvnodeError, NoSpace
from tests.sim.client import Client
from tests.sim.world import KIB, World

KEYS_MAX = 80


class DiskFiller:
    """A client that writes until a store is full and then deletes its keys.

    The disks stay small until the faults are healed.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._client = Client(world, "hoarder", world.loop.random("hoarder"))
        self._numbers = itertools.count()
        self._is_running = True

    def start(self) -> None:
        """Shrink the disks and start writing."""
        storage = self._world.config.storage
        fixed_bytes = 2 * storage.segment_size_bytes + storage.ballast_size_bytes
        for sim in self._world.nodes.values():
            sim.limit_disk(fixed_bytes + self._client.rng.choice((400, 400, 500, 700)) * KIB)
        self._task = self._world.loop.create_task(self._run(), name="hoarder")

    async def stop(self) -> None:
        """Stop the client and wait for the current round to finish."""
        self._is_running = False
        await self._task

    async def _run(self) -> None:
        while self._is_running:
            await self._world.sleep(self._client.rng.uniform(0.5, 4.0))
            keys = await self._fill()
            await self._world.sleep(self._client.rng.uniform(0.0, 2.0))
            for key in keys:
                with contextlib.suppress(KvnodeError):
                    await self._client.write(kv_pb2.DeleteRequest(key=key), 0.5, 2)

    async def _fill(self) -> list[bytes]:
        """Write until a store is full, and return the keys."""
        client = self._client
        keys: list[bytes] = []
        while (
            self._is_running
            and len(keys) < KEYS_MAX
            and self._world.nodes[client.home].disk.capacity_bytes < 2**40
        ):
            keys.append(b"hoard/%d" % len(keys))
            value = (b"%d" % next(self._numbers)).ljust(client.rng.randint(4, 12) * KIB)
            try:
                await client.write(kv_pb2.PutRequest(key=keys[-1], value=value), 0.5, 2)
            except NoSpace:
                self._world.counts["writes rejected by a full store"] += 1
                break
            except KvnodeError:
                client.move()
            await self._world.sleep(0.01)
        return keys
