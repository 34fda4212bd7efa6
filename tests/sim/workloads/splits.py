"""An operator who splits the shards once or twice, and faults that aim at the handover (invariant 42)."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from kvapi.v1 import cluster_pb2
from tests.sim.named_crash_points import SPLIT_POINTS

if TYPE_CHECKING:
    from tests.sim.faults import Faults
    from tests.sim.world import World

CANCEL = cluster_pb2.ChangeMembersRequest(cancel_split=True)
REPEATS_MAX = 15
"""How often the operator repeats its request in the healed cluster. Each time, a new map ends the drain."""
AIMED_FAULTS_MAX = 3


class Splits:
    """A workload that raises the number of shards to each of `targets` in turn."""

    def __init__(self, world: World, faults: Faults, targets: list[int]) -> None:
        self._world = world
        self._faults = faults
        self._targets = targets
        self._rng = world.loop.random("splits")
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Ask for the splits, and sometimes cancel one, for as long as the faults run."""
        if self._targets:
            self._task = self._world.loop.create_task(self._operate(), name="splits")

    async def _operate(self) -> None:
        await self._world.sleep(self._rng.uniform(0.0, 6.0))
        while self._faults.running and self._world.shards < self._targets[-1]:
            await self._ask()
            await self._world.sleep(self._rng.expovariate(1 / 0.7))
            if self._rng.random() < 0.1:
                await self._faults.operators.ask(CANCEL)

    async def _ask(self) -> None:
        if target := next((count for count in self._targets if count > self._world.shards), 0):
            await self._faults.operators.ask(cluster_pb2.ChangeMembersRequest(shards=target))

    async def finish(self, within: float) -> None:
        """Complete the splits in the healed cluster, whose clients still run, and disturb their handovers."""
        world = self._world
        if self._task is None:
            return
        await self._task
        faults_left = self._rng.randint(0, AIMED_FAULTS_MAX)
        repeats_left = REPEATS_MAX
        until = world.loop.now + (2 + faults_left) * within
        while world.shards < self._targets[-1] and not world.violations:
            if self._is_impossible():
                await self._faults.operators.ask(CANCEL)
                if not self._is_running():
                    return
            elif world.loop.now > until:
                world.violate(
                    "a split finishes", f"the cluster has {world.shards} shards: {self._obstacles()}"
                )
            elif faults_left:
                faults_left -= 1
                await self._disturb()
            elif repeats_left or not self._is_running():
                repeats_left = max(0, repeats_left - 1)
                await self._ask()
            await world.sleep(0.3)

    def _is_running(self) -> bool:
        return any(sim.node is not None and sim.node.map.HasField("split") for sim in self._world.live())

    def _is_impossible(self) -> bool:
        """Return True if a member is lost or absent, or if a node has a reason to refuse every split."""
        nodes = [sim.node for sim in self._world.live() if sim.node is not None]
        latest = max((node.map for node in nodes), key=lambda each: each.epoch)
        return (
            any(self._world.nodes[member.name].lost or not member.uid for member in latest.members)
            or any(node.membership.split_participant._progress(self._targets[-1]).error for node in nodes)
            or latest.restoring
        )

    def _obstacles(self) -> list[str]:
        nodes = [sim.node for sim in self._world.live() if sim.node is not None]
        participants = [node.membership.split_participant for node in nodes]
        return [
            f"{each.me}: {each._progress(self._targets[-1]).waits_for or each._unsettled()}"
            for each in participants
        ]

    async def _disturb(self) -> None:
        """Crash a node at a step of the split, or hit some nodes while the map is frozen. Then heal."""
        world = self._world
        rng = self._rng
        if rng.random() < 0.5:
            world.crash_points.running = True
            world.crash_points.plan(rng.sample(SPLIT_POINTS, 2), power=rng.random() < 0.5)
            await self._ask()
            await world.sleep(1.5)
        else:
            asking = world.loop.create_task(self._ask(), name="splits")
            until = world.loop.now + 3.0
            while world.loop.now < until and not self._is_frozen():
                await world.sleep(0.002)
            await world.sleep(rng.choice((0.0, 0.005, 0.02, 0.1)) * rng.random())
            self._hit()
            await asking
            await world.sleep(rng.choice((0.05, 0.5, 3.0)))
        self._faults.heal()

    def _is_frozen(self) -> bool:
        return any(sim.node is not None and sim.node.map.split.is_frozen for sim in self._world.live())

    def _hit(self) -> None:
        world = self._world
        live = world.live()
        victims = self._rng.sample(live, min(len(live), self._rng.choice((1, 1, 2, len(live)))))
        if self._rng.random() < 0.5:
            world.faults["partition in a handover"] += 1
            names = [sim.name for sim in victims]
            world.network.partition(names, [name for name in world.nodes if name not in names])
        else:
            world.faults["power loss in a handover"] += 1
            for sim in victims:
                sim.lose_power()
