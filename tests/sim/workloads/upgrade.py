"""The scenario `levels`: people roll the made-up next release out, back, and end the upgrade, while everything else breaks.

Owns which release each machine has. Checks that no node runs in a cluster whose level it does not understand (ADR 12).
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING
from unittest.mock import patch

from kvapi.v1 import cluster_pb2
from kvnode import cluster_version
from kvnode.storage import data_format
from tests.sim.loop import current_group

if TYPE_CHECKING:
    from tests.sim.machine import SimNode
    from tests.sim.world import World

    from .membership import Operators

NEXT = cluster_version.MAX_SUPPORTED + 1
FINISH = cluster_pb2.ChangeMembersRequest(finish_upgrade=cluster_pb2.FinishUpgrade())


class Releases:
    """Of one run."""

    def __init__(self, world: World, operators: Operators) -> None:
        self._world = world
        self._operators = operators
        self._rng = world.loop.random("releases")
        self._newest = dict.fromkeys(world.nodes, cluster_version.MAX_SUPPORTED)
        self._tasks: list[asyncio.Task[None]] = []
        self._is_running = False

    def installed(self) -> AbstractContextManager[object]:
        """Within, each node understands what its machine's release does."""
        return patch.object(
            cluster_version,
            "newest",
            lambda: self._newest.get(group.name, NEXT) if (group := current_group()) else NEXT,
        )

    def start(self) -> None:
        """One person restarts nodes; another wants to end the upgrade, and does not ask the first."""
        self._is_running = True
        self._tasks = [
            self._world.loop.create_task(run(), name="releases")
            for run in (self._roll, self._hurry, self._watch)
        ]

    async def stop(self) -> None:
        """Both leave it as it is."""
        self._is_running = False
        for task in self._tasks:
            await task

    async def finish(self, within: float) -> None:
        """All is healed: the upgrade can be brought to its end."""
        world = self._world
        world.counts["upgrades finished among faults"] += self._level == NEXT
        for sim in self._old():
            await self._restart(sim, NEXT)
        until = world.loop.now + within
        while self._level < NEXT and not world.violations:
            if world.loop.now > until:
                world.violate(
                    "an upgrade can be finished", f"all have the next release, the level is {self._level}"
                )
            await self._operators.ask(FINISH)
            await world.sleep(0.1)

    @property
    def _level(self) -> int:
        return max((sim.node.map.level for sim in self._world.live() if sim.node is not None), default=0)

    def _old(self) -> list[SimNode]:
        return [sim for name, sim in self._world.nodes.items() if self._newest[name] < NEXT]

    async def _roll(self) -> None:
        while self._is_running:
            if (old := self._old()) and self._rng.random() < 0.85:
                await self._restart(self._rng.choice(old), NEXT)
            else:
                await self._restart(
                    self._rng.choice(list(self._world.nodes.values())), cluster_version.MAX_SUPPORTED
                )
            await self._world.sleep(self._rng.expovariate(1 / 0.7))

    async def _restart(self, sim: SimNode, newest: int) -> None:
        """With another release, unless that refuses the data directory, as a real process asks it to."""
        if self._rng.random() < 0.5:
            await sim.stop()
        sim.kill("gets another release")
        sim.disk.restart()
        if data_format.version_of(sim.disk, sim.name).version <= newest:
            self._newest[sim.name] = newest
        else:
            self._world.counts["the release before refuses a directory"] += 1
        self._world.note(sim.name, f"understands level {self._newest[sim.name]}")
        sim.start()

    async def _hurry(self) -> None:
        while self._is_running:
            await self._operators.ask(FINISH)
            await self._world.sleep(self._rng.expovariate(1 / 0.3))

    async def _watch(self) -> None:
        while self._is_running and not self._world.violations:
            if self._level == NEXT and (old := self._old()):
                self._world.violate(
                    "all members understand the cluster's level", f"{old[0].name} has the release before"
                )
            await self._world.sleep(0.02)
