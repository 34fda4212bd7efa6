"""The `space` scenario: clients fill small disks under faults, and deletes must still work (invariant 31)."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from kvapi.v1 import kv_pb2
from kvnode.errors import KvnodeError, NoSpace
from kvnode.peer.transport import PeerUnreachable
from tests.sim.client import Client
from tests.sim.convergence import disagreement, require_progress
from tests.sim.faults import Faults
from tests.sim.loop import SimulatedLoop
from tests.sim.relay_streams import KEEPALIVE_S
from tests.sim.trace import Trace
from tests.sim.workload import Workload
from tests.sim.world import KIB, World, log_to

WRITERS = 3
REJECTIONS = 20
"""A writer stops after this many rejections in a row."""


class FullStoreScenario:
    """One run of the `space` scenario."""

    value_size_kib = (1, 6)
    """The smallest and the largest size of a value."""

    def __init__(
        self, loop: SimulatedLoop, trace: Trace, scenario: str, without: Collection[str] = ()
    ) -> None:
        self.loop = loop
        self.rng = rng = loop.random("shape")
        nodes = rng.choice((3, 3, 4, 5))
        self.world = World(loop, trace, nodes=nodes, shards=rng.choice((1, 2, 4)), replication_factor=3)
        self.faults = Faults(self.world, scenario, without=without, interval_s_mean=rng.choice((0.5, 2.0)))
        self.workload = Workload(self.world, clients=0, pause_s_mean=1.0)
        # The smallest disk below has just the size that this log requires.
        storage = self.world.config.storage.model_copy(update={"log_size_bytes": 48 * KIB})
        config = self.world.config = self.world.config.model_copy(update={"storage": storage})
        fixed_bytes = 2 * config.storage.segment_size_bytes + config.storage.ballast_size_bytes
        self._capacities = {
            name: fixed_bytes + rng.choice((400, 600, 600, 1200)) * KIB for name in self.world.nodes
        }
        detection_s = config.failure_detection.timeout_ms_max / 1000
        self._bound = 20.0 + KEEPALIVE_S + 4 * config.election.timeout_ms_max / 1000 + detection_s
        self._endpoint = self.world.network.endpoint("filler")
        self._keys: list[bytes] = []
        self._eventual_writers = rng.choice((0, 1, 2))
        """The number of writers that send eventual puts, which even a partitioned node accepts."""
        self._pops = loop.random("pops").random() < 0.4
        """True if the keys are deleted by pops of short-lived clients, whose results hold the values."""

    async def run(self) -> None:
        """Fill the disks, heal the faults, delete all keys, and check liveness and convergence."""
        world = self.world
        log_to(world)
        self._limit_disks()
        for sim in world.nodes.values():
            world.outside(0.0, sim.start)
        await self._prepare()
        faults = self.loop.create_task(self.faults.run(), name="faults")
        writers = asyncio.gather(*(self._fill(writer) for writer in range(WRITERS)))
        await world.sleep_until_violation(self.rng.uniform(3.0, 10.0))
        self.faults.running = False
        await faults
        self.faults.heal(keep_small_disks=True)
        await writers
        await self._delete_in_bulk()
        await asyncio.gather(*(self._empty(self._keys[writer::WRITERS]) for writer in range(WRITERS)))
        await require_progress(world, "after the store was emptied", list(world.nodes), self._bound)
        await self._finish()
        until = self.loop.now + self._bound
        while not world.violations and (different := disagreement(world)):
            if self.loop.now > until:
                world.violate("agreement after the store was emptied", different)
            await world.sleep(0.1)

    async def _prepare(self) -> None:
        """Let a subclass set up its workload before the faults begin."""

    async def _delete_in_bulk(self) -> None:
        """Delete keys with requests that may store their values again. `_empty` deletes those that remain."""
        if self._pops:
            await asyncio.gather(*(self._pop(writer) for writer in range(WRITERS)))

    async def _pop(self, writer: int) -> None:
        name = f"popper {writer}"
        client = Client(self.world, name, self.loop.random(name))
        for key in self._keys[writer::WRITERS]:
            client.restart()
            with suppress(KvnodeError):
                await client.write(kv_pb2.DeleteRequest(key=key, previous=True), 2.0, 3)
                self.world.counts["pops from a full store"] += 1

    async def _finish(self) -> None:
        """Let a subclass stop its workload before the replicas are compared."""

    def _limit_disks(self) -> None:
        for name, capacity_bytes in self._capacities.items():
            self.world.nodes[name].limit_disk(capacity_bytes)

    async def _send(self, request: Any) -> Exception | None:
        try:
            await self._endpoint.ask(self.rng.choice(list(self.world.nodes)), request, 2.0)
        except (KvnodeError, PeerUnreachable) as error:
            await self.world.sleep(0.05)
            return error
        return None

    async def _fill(self, writer: int) -> None:
        rejections = 0
        while rejections < REJECTIONS and not self.world.violations:
            key = b"fill/%d/%d" % (writer, len(self._keys))
            self._keys.append(key)
            request = kv_pb2.PutRequest(
                key=key, value=key.ljust(self.rng.randint(*self.value_size_kib) * KIB)
            )
            if writer < self._eventual_writers:
                request.consistency = kv_pb2.CONSISTENCY_EVENTUAL
            error = await self._send(request)
            if isinstance(error, NoSpace):
                self.world.counts["writes rejected by a full store"] += 1
                rejections += 1
            elif error is None:
                rejections = 0
                await self.world.sleep(0.03)

    async def _empty(self, keys: list[bytes]) -> None:
        for key in keys:
            until = self.loop.now + self._bound
            while not self.world.violations and (error := await self._send(kv_pb2.DeleteRequest(key=key))):
                if self.loop.now > until:
                    self.world.violate("a full store can be emptied", f"delete of {key!r}: {error!r}")
