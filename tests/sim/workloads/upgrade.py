"""The `upgrade` scenario: rolling upgrades to a simulated next release, and rollbacks, under faults.

The workload tracks the release of each machine. It checks that no node runs in a cluster whose cluster
version it does not support (ADR 12).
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


class UpgradeWorkload:
    """A workload that upgrades and downgrades nodes and tries to finish the upgrade."""

    def __init__(self, world: World, operators: Operators) -> None:
        self._world = world
        self._operators = operators
        self._rng = world.loop.random("releases")
        self._newest = dict.fromkeys(world.nodes, cluster_version.MAX_SUPPORTED)
        self._tasks: list[asyncio.Task[None]] = []
        self._is_running = False

    def installed(self) -> AbstractContextManager[object]:
        """Return a context in which each node supports the cluster version of its machine's release."""
        return patch.object(
            cluster_version,
            "newest",
            lambda: self._newest.get(group.name, NEXT) if (group := current_group()) else NEXT,
        )

    def start(self) -> None:
        """Start restarting nodes and, independently of that, requesting to finish the upgrade."""
        self._is_running = True
        self._tasks = [
            self._world.loop.create_task(run(), name="releases")
            for run in (self._roll, self._request_finish, self._check_versions)
        ]

    async def stop(self) -> None:
        """Stop the workload and leave each node on its current release."""
        self._is_running = False
        for task in self._tasks:
            await task

    async def finish(self, within: float) -> None:
        """Upgrade all nodes and check that the upgrade can be finished. Call this after healing."""
        world = self._world
        world.counts["upgrades finished among faults"] += self._cluster_version == NEXT
        for sim in self._old():
            await self._restart(sim, NEXT)
        until = world.loop.now + within
        while self._cluster_version < NEXT and not world.violations:
            if world.loop.now > until:
                world.violate(
                    "an upgrade can be finished",
                    f"all nodes run the next release, but the cluster version is {self._cluster_version}",
                )
            await self._operators.ask(FINISH)
            await world.sleep(0.1)

    @property
    def _cluster_version(self) -> int:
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
        """Restart a node with another release, unless that release would reject the data directory."""
        if self._rng.random() < 0.5:
            await sim.stop()
        sim.kill("gets another release")
        sim.disk.restart()
        if data_format.version_of(sim.disk, sim.name).version <= newest:
            self._newest[sim.name] = newest
        else:
            self._world.counts["the release before refuses a directory"] += 1
        self._world.note(sim.name, f"supports cluster version {self._newest[sim.name]}")
        sim.start()

    async def _request_finish(self) -> None:
        while self._is_running:
            await self._operators.ask(FINISH)
            await self._world.sleep(self._rng.expovariate(1 / 0.3))

    async def _check_versions(self) -> None:
        while self._is_running and not self._world.violations:
            if self._cluster_version == NEXT and (old := self._old()):
                self._world.violate(
                    "all members support the cluster version", f"{old[0].name} runs the previous release"
                )
            await self._world.sleep(0.02)
