"""Workload that changes the cluster's membership under faults: it adds, drains, removes and replaces nodes.

The cluster may reject any change, which is not a violation. Every accepted change must eventually complete.
Each machine joins at most once, so a node name is never reused.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from kvapi.v1 import cluster_pb2, members_pb2
from kvnode.errors import KvnodeError
from kvnode.invariant import InvariantViolated
from kvnode.protocol.placement.changes import DRAIN, awaits_handoff
from kvnode.protocol.placement.cluster_map import ClusterMap, replicas_of
from kvnode.protocol.two_phase_commit.messages import NotSent
from tests.sim.named_crash_points import PowerCut
from tests.sim.network import LinkQuality

if TYPE_CHECKING:
    from kvnode.shard.replica import Replica
    from kvnode.types import NodeName
    from tests.sim.machine import SimNode
    from tests.sim.world import World

REQUEST_TIMEOUT_S = 2.0
MEMBERS_MIN = 3
"""The workload never shrinks the cluster below this many members."""


class Operators:
    """Simulated operators who request membership changes."""

    def __init__(self, world: World, is_running: Callable[[], bool]) -> None:
        """Create the operators. `is_running` returns True while faults are being injected."""
        self.world = world
        self._is_running = is_running
        self._rng = world.loop.random("operators")

    def actions(self) -> dict[str, Callable[[SimNode], Awaitable[None]]]:
        """Return the operator actions, keyed by their fault names in `faults`."""
        return {
            "node joins": self._join,
            "node leaves": self._leave,
            "node is drained": self._drain,
            "node is replaced": self._replace,
            "replication factor changes": self._change_replication_factor,
        }

    async def ask(self, request: cluster_pb2.ChangeMembersRequest) -> bool:
        """Request a change through a random node. Return False if it is rejected, fails or times out."""
        world = self.world
        candidates = [
            sim
            for sim in world.live()
            if sim.node is not None and sim.group is not None and not sim.group.paused
        ]
        if not candidates:
            return False
        sim = self._rng.choice(candidates)
        assert sim.node is not None
        assert sim.group is not None
        wish = members_pb2.ChangeRequest(wish=request)
        clock = sim.node.core.clock.hlc
        task = sim.group.create_task(
            sim.node.membership.controller.request_change(wish, world.loop.now + 1e9), name="an operator asks"
        )
        waited = 0.0
        while not task.done() and waited < REQUEST_TIMEOUT_S:
            await world.sleep(0.05)
            waited += 0.05
        task.cancel()
        if not task.done() or task.cancelled():
            return False
        error = task.exception()
        if isinstance(error, InvariantViolated) and clock.bound == clock.last + 1:
            # The node has sealed its clock. Its server would have cancelled a real RPC before that.
            return False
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
            sim.start()  # The node may start before or after it is added.
        if await self.ask(
            cluster_pb2.ChangeMembersRequest(add=cluster_pb2.AddNode(name=sim.name, address=address))
        ):
            sim.start()

    def _members(self) -> list[members_pb2.MapMember]:
        maps = [other.node.map for other in self.world.live() if other.node is not None]
        return list(max(maps, key=lambda item: item.epoch).members) if maps else []

    @property
    def has_lost_member(self) -> bool:
        """True if a member has lost its disk and has not been replaced yet."""
        return any(self.world.nodes[member.name].lost for member in self._members())

    def _may_remove(self, sim: SimNode) -> bool:
        hosts = sum(not member.plan and bool(member.uid) for member in self._members())
        return sim.belongs and not sim.lost and hosts > MEMBERS_MIN

    async def _leave(self, sim: SimNode) -> None:
        """Remove a node. In half of the cases, keep it down until the removal is done, then restart it."""
        if not self._may_remove(sim):
            return
        request = cluster_pb2.ChangeMembersRequest(remove=cluster_pb2.RemoveNode(name=sim.name))
        if not sim.has_joined:
            # A node that is removed before it joins never learns of that. Joining sets the flag again.
            sim.belongs = False
        if await self.ask(request) and self._rng.random() < 0.5:
            sim.kill("down while it is removed")
            self.world.loop.create_task(self._start_after_removal(sim), name=f"{sim.name} comes back")

    async def _start_after_removal(self, sim: SimNode) -> None:
        request = cluster_pb2.ChangeMembersRequest(remove=cluster_pb2.RemoveNode(name=sim.name, lost=True))
        while self._is_running() and any(member.name == sim.name for member in self._members()):
            if any(member.name == sim.name and awaits_handoff(member) for member in self._members()):
                await self.ask(request)
            await self.world.sleep(0.5)
        if self._is_running():
            sim.start()

    async def _drain(self, sim: SimNode) -> None:
        """Undrain a drained node if there is one, and otherwise drain `sim`."""
        drained = [member.name for member in self._members() if member.plan == DRAIN]
        if drained:
            await self.ask(cluster_pb2.ChangeMembersRequest(add=cluster_pb2.AddNode(name=drained[0])))
        elif self._may_remove(sim):
            await self.ask(cluster_pb2.ChangeMembersRequest(drain=cluster_pb2.DrainNode(name=sim.name)))

    async def _change_replication_factor(self, sim: SimNode) -> None:
        """Set the replication factor to its initial value or to two more, which adds two learners at once.

        A lower replication factor would not tolerate the injected faults.
        """
        await self._join(sim)
        await self._join(sim)
        copies = self.world.config.cluster.replication_factor + self._rng.choice((0, 2, 2))
        await self.ask(cluster_pb2.ChangeMembersRequest(copies=copies))

    async def _replace(self, sim: SimNode) -> None:
        """Destroy a node's disk and replace the node with a spare machine."""
        spare = self._spare()
        others_lost = any(other.lost or other.damage for other in self.world.nodes.values())
        if spare is None or others_lost or not self._may_remove(sim) or self.world.loop.now < 3.0:
            return
        if any(other.node is not None and other.node.map.restoring for other in self.world.live()):
            return  # Until a restore is complete, one disk may have the only replica of a shard.
        sim.lose_disk()
        spare.start()
        for _ in range(20):
            request = cluster_pb2.ReplaceNode(name=sim.name, by=spare.name)
            if await self.ask(cluster_pb2.ChangeMembersRequest(replace=request)) or self.world.violations:
                return
            await self.world.sleep(0.2)

    async def interrupt_change(self) -> list[NodeName]:
        """Interrupt a membership change by partitioning one replica and killing the shard's leader.

        The only other fault is a slow network. Return the nodes that stay down. The remaining nodes must make
        progress, however much of the change they have seen.
        """
        world = self.world
        rng = self._rng
        world.network.set_quality(LinkQuality(latency_s_mean=rng.choice((4e-4, 2e-2))))
        begun: list[tuple[SimNode, Replica, NodeName]] = []
        steps, what = rng.choice((1, 1, 2)), rng.random()
        is_joint = what < 0.5
        is_uninterrupted = what > 0.75
        if is_uninterrupted:
            # Do not interrupt the change. Leaders leave, and the next leader continues on a slow network.
            world.network.set_quality(LinkQuality(latency_s_mean=2e-2))

        def on_configured(sim: SimNode, replica: Replica) -> None:
            nonlocal steps
            known = replica.raft.configuration
            steps -= bool(known.outgoing) == is_joint
            if steps or begun or is_uninterrupted:
                return
            new_voters = [name for name in known.voters if known.outgoing and name not in known.outgoing]
            isolated = rng.choice(new_voters if new_voters and rng.random() < 0.5 else known.replicas)
            world.network.partition([isolated], [name for name in world.nodes if name != isolated])
            begun.append((sim, replica, isolated))

        world.on_configured = on_configured
        for tenths in range(120):
            if begun or world.violations:
                break
            if tenths % 20 == 0:
                sims = [sim for sim in world.nodes.values() if sim.belongs and not sim.lost]
                leaders = [
                    sim for sim in sims if any(sim.name == name for name, _ in world.checker.leading.values())
                ]
                sim = rng.choice(leaders if is_uninterrupted and leaders else sims)
                await rng.choice((self._join, self._drain, self._leave))(sim)
            await world.sleep(0.1)
        world.on_configured = lambda sim, replica: None
        if not begun or world.violations:
            return []
        leader, replica, isolated = begun[0]
        await world.sleep(rng.choice((0.02, 0.1, 0.5)))
        world.counts["changes broken off"] += 1
        leader.kill("dies while its shard's replicas change")
        if rng.random() < 0.5:  # Let the next leader continue the change on the slow network.
            world.network.heal()
            await world.sleep(3.0)
        return [rng.choice((leader.name, leader.name, isolated, rng.choice(replica.raft.voters)))]


def unfinished_change(world: World) -> str:
    """Describe what remains of an unfinished membership change, or return "" if nothing does."""
    maps: dict[str, ClusterMap] = {sim.name: sim.node.map for sim in world.live() if sim.node is not None}
    latest = max(maps.values(), key=lambda item: item.epoch)
    if behind := [name for name, known in maps.items() if known.epoch != latest.epoch]:
        return f"{behind} do not know epoch {latest.epoch}"
    if latest.HasField("split"):
        return "a split is in progress"
    if moved := [item.name for item in latest.members if item.address != world.network.addresses[item.name]]:
        return f"the map has old addresses of {moved}"
    # A move to a node that has lost its disk waits for an operator (docs/protocols/members.md).
    shards = {
        number: shard
        for number, shard in enumerate(latest.shards)
        if not any(world.nodes[name].lost for name in shard.next.voters if name not in shard.now.voters)
    }
    if moving := [number for number, shard in shards.items() if shard.HasField("next")]:
        return f"shards {moving} are still moving: {latest.shards[moving[0]]}"
    for number, shard in shards.items():
        wanted = list(replicas_of(shard))
        hosts = [sim.name for sim in world.live() if sim.node is not None and number in sim.node.replicas]
        if sorted(hosts) != sorted(name for name in wanted if not world.nodes[name].lost):
            return f"shard {number} has replicas on {hosts}, expected {wanted}"
        for name in hosts:
            node = world.nodes[name].node
            assert node is not None
            known = node.replicas[number].raft.configuration
            if (list(known.voters), list(known.learners), known.outgoing) != (
                list(shard.now.voters),
                list(shard.now.followers),
                (),
            ):
                return f"shard {number} on {name} has the configuration {known}, expected {shard.now}"
    return ""
