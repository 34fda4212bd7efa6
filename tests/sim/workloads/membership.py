"""People who change the cluster while it breaks: nodes join, are emptied, leave, and take a lost one's place.

Owns: when who asks for what, and that all of it comes to its end. Never: decides what is allowed; what the cluster refuses is
no fault of it. A machine joins once: what it was before is never under the same name.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from kvapi.v1 import cluster_pb2, members_pb2
from kvnode.errors import KvnodeError
from kvnode.invariant import InvariantViolated
from kvnode.protocol.placement.changes import DRAIN
from kvnode.protocol.placement.cluster_map import ClusterMap, replicas_of
from kvnode.protocol.two_phase_commit.messages import NotSent
from tests.sim.named_crash_points import PowerCut
from tests.sim.network import LinkQuality

if TYPE_CHECKING:
    from kvnode.shard.replica import Replica
    from kvnode.types import NodeName
    from tests.sim.machine import SimNode
    from tests.sim.world import World

ASK_S = 2.0
LEFT_MIN = 3
"""Members that always stay."""


class Operators:
    """Of one run."""

    def __init__(self, world: World, is_running: Callable[[], bool]) -> None:
        """`is_running`: whether things still go wrong."""
        self.world = world
        self._is_running = is_running
        self._rng = world.loop.random("operators")

    def actions(self) -> dict[str, Callable[[SimNode], Awaitable[None]]]:
        """What they do, by the names of `faults`."""
        return {
            "node joins": self._join,
            "node leaves": self._leave,
            "node is drained": self._drain,
            "node is replaced": self._replace,
            "copies change": self._change_copies,
        }

    async def ask(self, request: cluster_pb2.ChangeMembersRequest) -> bool:
        """Whether the cluster has decided it; no answer, or a refusal, is an answer, too."""
        world = self.world
        asked = [
            sim
            for sim in world.live()
            if sim.node is not None and sim.group is not None and not sim.group.paused
        ]
        if not asked:
            return False
        sim = self._rng.choice(asked)
        assert sim.node is not None
        assert sim.group is not None
        wish = members_pb2.ChangeRequest(wish=request)
        clock = sim.node.core.clock.hlc
        task = sim.group.create_task(
            sim.node.membership.controller.request_change(wish, world.loop.now + 1e9), name="an operator asks"
        )
        waited = 0.0
        while not task.done() and waited < ASK_S:
            await world.sleep(0.05)
            waited += 0.05
        task.cancel()
        if not task.done() or task.cancelled():
            return False
        error = task.exception()
        if isinstance(error, InvariantViolated) and clock.bound == clock.last + 1:
            return False  # The node has sealed its clock: its server would have cancelled a real call before that.
        if error is not None and not isinstance(error, (KvnodeError, NotSent, PowerCut)):
            world.violate("an operator is answered", repr(error), error)
        world.note("operator", f"{request.WhichOneof('change')}: {error or task.result().answer.decided}")
        if error is None:
            world.counts[f"members: {request.WhichOneof('change')}"] += 1
        return error is None

    def _spare(self) -> SimNode | None:
        return next((sim for sim in self.world.nodes.values() if not sim.belongs and not sim.life), None)

    async def _join(self, _: SimNode) -> None:
        sim = self._spare()
        if sim is None:
            return
        address = self.world.config.cluster.members[sim.name]
        if self._rng.random() < 0.5:
            sim.start()  # (Before it is invited, or afterwards.)
        if await self.ask(
            cluster_pb2.ChangeMembersRequest(add=cluster_pb2.AddNode(name=sim.name, address=address))
        ):
            sim.start()

    def _members(self) -> list[members_pb2.MapMember]:
        maps = [other.node.map for other in self.world.live() if other.node is not None]
        return list(max(maps, key=lambda one: one.epoch).members) if maps else []

    @property
    def misses_somebody(self) -> bool:
        """Whether a member has lost its disk, and nobody has taken its place yet."""
        return any(self.world.nodes[member.name].lost for member in self._members())

    def _may_go(self, sim: SimNode) -> bool:
        holders = sum(not member.plan and bool(member.uid) for member in self._members())
        return sim.belongs and not sim.lost and holders > LEFT_MIN

    async def _leave(self, sim: SimNode) -> None:
        """It lives; or it is down, and comes back when it has been forgotten, with what it knew."""
        if not self._may_go(sim):
            return
        request = cluster_pb2.ChangeMembersRequest(remove=cluster_pb2.RemoveNode(name=sim.name))
        if await self.ask(request) and self._rng.random() < 0.5:
            sim.kill("down while it is removed")
            self.world.loop.create_task(self._start_once_forgotten(sim), name=f"{sim.name} comes back")

    async def _start_once_forgotten(self, sim: SimNode) -> None:
        while self._is_running() and any(member.name == sim.name for member in self._members()):
            await self.world.sleep(0.5)
        if self._is_running():
            sim.start()

    async def _drain(self, sim: SimNode) -> None:
        """Who was drained before takes shards again first, also some that it had."""
        drained = [member.name for member in self._members() if member.plan == DRAIN]
        if drained:
            await self.ask(cluster_pb2.ChangeMembersRequest(add=cluster_pb2.AddNode(name=drained[0])))
        elif self._may_go(sim):
            await self.ask(cluster_pb2.ChangeMembersRequest(drain=cluster_pb2.DrainNode(name=sim.name)))

    async def _change_copies(self, sim: SimNode) -> None:
        """Two more than there were at first, or no more: two replicas learn at once. (Fewer could not bear what breaks.)"""
        await self._join(sim)
        await self._join(sim)
        copies = self.world.config.cluster.replication_factor + self._rng.choice((0, 2, 2))
        await self.ask(cluster_pb2.ChangeMembersRequest(copies=copies))

    async def _replace(self, sim: SimNode) -> None:
        """Its disk is lost, and a spare machine comes for it."""
        spare = self._spare()
        others_lost = any(other.lost or other.damage for other in self.world.nodes.values())
        if spare is None or others_lost or not self._may_go(sim) or self.world.loop.now < 3.0:
            return
        if any(other.node is not None and other.node.map.restoring for other in self.world.live()):
            return  # Until a restore is complete, one disk may have the only copy of a shard.
        sim.lose_disk()
        spare.start()
        for _ in range(20):
            request = cluster_pb2.ReplaceNode(name=sim.name, by=spare.name)
            if await self.ask(cluster_pb2.ChangeMembersRequest(replace=request)) or self.world.violations:
                return
            await self.world.sleep(0.2)

    async def break_off_a_change(self) -> list[NodeName]:
        """All is well, but for a slow network, and members change; in the middle of it somebody is cut off, and the shard's
        leader dies. Answers who stays dead: the others must go on without him, whatever they know of the change."""
        world = self.world
        rng = self._rng
        world.network.set_quality(LinkQuality(latency_s_mean=rng.choice((4e-4, 2e-2))))
        begun: list[tuple[SimNode, Replica, NodeName]] = []
        steps, what = rng.choice((1, 1, 2)), rng.random()
        is_joint = what < 0.5
        is_whole = what > 0.75
        if is_whole:  # Nothing is broken off: those who lead leave, and the next leader goes on while every answer takes long.
            world.network.set_quality(LinkQuality(latency_s_mean=2e-2))

        def on_configured(sim: SimNode, replica: Replica) -> None:
            nonlocal steps
            known = replica.raft.configuration
            steps -= bool(known.outgoing) == is_joint
            if steps or begun or is_whole:
                return
            newcomers = [name for name in known.voters if known.outgoing and name not in known.outgoing]
            away = rng.choice(newcomers if newcomers and rng.random() < 0.5 else known.replicas)
            world.network.partition([away], [name for name in world.nodes if name != away])
            begun.append((sim, replica, away))

        world.on_configured = on_configured
        for tenths in range(120):
            if begun or world.violations:
                break
            if tenths % 20 == 0:
                sims = [sim for sim in world.nodes.values() if sim.belongs and not sim.lost]
                leaders = [
                    sim for sim in sims if any(sim.name == name for name, _ in world.witness.leading.values())
                ]
                sim = rng.choice(leaders if is_whole and leaders else sims)
                await rng.choice((self._join, self._drain, self._leave))(sim)
            await world.sleep(0.1)
        world.on_configured = lambda sim, replica: None
        if not begun or world.violations:
            return []
        leader, replica, away = begun[0]
        await world.sleep(rng.choice((0.02, 0.1, 0.5)))
        world.counts["changes broken off"] += 1
        leader.kill("dies while its shard's replicas change")
        if rng.random() < 0.5:  # The next one goes on while the network is as it is.
            world.network.heal()
            await world.sleep(3.0)
        return [rng.choice((leader.name, leader.name, away, rng.choice(replica.raft.voters)))]


def unsettled(world: World) -> str:
    """What is left of a change of members when it should be over; empty: nothing."""
    maps: dict[str, ClusterMap] = {sim.name: sim.node.map for sim in world.live() if sim.node is not None}
    latest = max(maps.values(), key=lambda one: one.epoch)
    if behind := [name for name, known in maps.items() if known.epoch != latest.epoch]:
        return f"{behind} do not know epoch {latest.epoch}"
    if moved := [one.name for one in latest.members if one.address != world.network.addresses[one.name]]:
        return f"the map has old addresses of {moved}"
    if moving := [number for number, shard in enumerate(latest.shards) if shard.HasField("next")]:
        return f"shards {moving} are still moving: {latest.shards[moving[0]]}"
    for number, shard in enumerate(latest.shards):
        wanted = list(replicas_of(shard))
        holders = [sim.name for sim in world.live() if sim.node is not None and number in sim.node.replicas]
        if sorted(holders) != sorted(name for name in wanted if not world.nodes[name].lost):
            return f"shard {number} is held by {holders}, wanted {wanted}"
        for name in holders:
            node = world.nodes[name].node
            assert node is not None
            known = node.replicas[number].raft.configuration
            if (list(known.voters), list(known.learners), known.outgoing) != (
                list(shard.now.voters),
                list(shard.now.followers),
                (),
            ):
                return f"shard {number}, as {name} knows it: {known}, wanted {shard.now}"
    return ""
