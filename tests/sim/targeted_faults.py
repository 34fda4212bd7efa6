"""The faults of the focused scenarios. Each creates a situation that random faults rarely produce."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from kvapi.v1 import cluster_pb2, kv_pb2
from kvnode.errors import KvnodeError

from .client import Client
from .machine import SimNode
from .named_crash_points import SENT
from .network import LinkQuality
from .txn_invariants import REPEATABLE_VALUE
from .workloads.membership import Operators
from .workloads.txn import spread
from .world import World

BUSY_LEADER_DIES = "busy leader dies"
LEADER_LOSES_ACKS = "leader loses acknowledgements"
LEADER_DIVERGES = "leader diverges"
LEADER_STALLS = "leader WAL stalls"
MEMBER_MISSES_CHANGES = "member misses changes"
COMMIT_INTERRUPTED = "commit is interrupted"
VOTES_DELAYED = "votes are delayed"
WRITES_STRANDED = "eventual writes are stranded"
TARGETED = (
    BUSY_LEADER_DIES,
    LEADER_LOSES_ACKS,
    LEADER_DIVERGES,
    LEADER_STALLS,
    MEMBER_MISSES_CHANGES,
    COMMIT_INTERRUPTED,
    VOTES_DELAYED,
    WRITES_STRANDED,
)
RESOLUTION_LEAVES = f"Resolve {SENT}"


class TargetedFaults:
    """Faults that choose their node or their timing from the cluster's state. They never overlap."""

    def __init__(self, world: World, operators: Operators, is_running: Callable[[], bool]) -> None:
        self._world = world
        self._operators = operators
        self._is_running = is_running
        self._rng = world.loop.random("aimed faults")

    def actions(self) -> dict[str, Callable[[SimNode], Awaitable[None]]]:
        """Return the faults by name."""
        return {
            BUSY_LEADER_DIES: self._kill_busy_leader,
            LEADER_LOSES_ACKS: self._cut_links_to_leader,
            LEADER_DIVERGES: self._let_leader_diverge,
            LEADER_STALLS: self._stall_leader,
            MEMBER_MISSES_CHANGES: self._change_members_without,
            COMMIT_INTERRUPTED: self._interrupt_commit,
            VOTES_DELAYED: self._delay_votes,
            WRITES_STRANDED: self._strand_writes,
        }

    async def _busy_leader(self) -> SimNode | None:
        """Slow the network and wait for a leader with proposals in flight.

        Return None if the faults end first.
        """
        self._world.network.set_quality(LinkQuality(latency_s_mean=self._rng.choice((0.002, 0.01))))
        while self._is_running():
            await self._world.sleep(self._rng.uniform(0.0, 0.02))
            for sim in self._world.live():
                if sim.node is not None and any(
                    replica.is_leader and replica.proposals for replica in sim.node.replicas.values()
                ):
                    return sim
        return None

    async def _kill_busy_leader(self, _: SimNode) -> None:
        """Kill a leader whose writes in flight may still be committed by its successor."""
        if sim := await self._busy_leader():
            sim.kill()
            await self._world.sleep(self._rng.uniform(0.01, 0.5))
            sim.start()

    async def _cut_links_to_leader(self, _: SimNode) -> None:
        """Cut the links to a busy leader.

        Its entries reach the followers, but their acknowledgements are lost.
        """
        if sim := await self._busy_leader():
            for name in self._world.nodes:
                if name != sim.name:
                    self._world.network.cut(name, sim.name)
            await self._world.sleep(self._rng.uniform(2.0, 6.0))
            self._world.network.heal()

    async def _stall_leader(self, _: SimNode) -> None:
        """Stall a leader's WAL, so that deadlines pass while entries are being committed."""
        if (sim := await self._busy_leader()) and (worker := sim.log_worker) and (group := sim.group):
            worker.hang()
            await self._world.sleep(self._rng.uniform(0.05, 0.6))
            if not group.killed:
                group.run(worker.recover)

    async def _let_leader_diverge(self, _: SimNode) -> None:
        """Isolate a leader under a write burst, so that its uncommitted log outgrows its successor's
        snapshot.
        """
        world = self._world
        if not world.checker.leading:
            return
        shard, (name, _term) = self._rng.choice(sorted(world.checker.leading.items()))
        world.network.partition([name], [other for other in world.nodes if other != name])
        client = Client(world, "burst", self._rng)
        client.home = name
        key = spread(b"burst", shard + 1, world.config.cluster.shards)[shard]

        async def put() -> None:
            with suppress(KvnodeError):
                await client.ask(kv_pb2.PutRequest(key=key, value=REPEATABLE_VALUE), 0.5)

        for _number in range(self._rng.choice((30, 100, 200))):
            world.loop.create_task(put(), name="burst")
        await world.sleep(self._rng.uniform(2.0, 5.0))
        world.network.heal()

    async def _change_members_without(self, absent: SimNode) -> None:
        """Isolate a member while shards get more voters and new leaders, which it will not know on its
        return.
        """
        world = self._world
        world.network.partition([absent.name], [name for name in world.nodes if name != absent.name])
        await self._operators.actions()["node joins"](absent)
        request = cluster_pb2.ChangeMembersRequest(copies=world.config.cluster.replication_factor + 2)
        while self._is_running() and not await self._operators.ask(request):
            await world.sleep(0.1)
        while self._is_running():
            await self._operators.actions()["node joins"](absent)
            await world.sleep(self._rng.uniform(0.5, 1.5))
            if leaders := sorted(
                name for name, _term in world.checker.leading.values() if name != absent.name
            ):
                sim = world.nodes[self._rng.choice(leaders)]
                sim.kill()
                world.outside(self._rng.uniform(0.01, 0.5), self._restart, sim)

    async def _interrupt_commit(self, _: SimNode) -> None:
        """Lose a transaction's decision, its resolutions or both, so that a push must finish it."""
        world = self._world
        lost = self._rng.choice(("decision", "resolutions", "both"))

        def on_reached(sim: SimNode | None, point: str) -> None:
            if sim is None or point != RESOLUTION_LEAVES:
                return
            world.crash_points.on_reached = None
            world.counts[f"commits interrupted: {lost}"] += 1
            if lost == "decision":  # Its entry waits for up to 1 ms before it is replicated.
                world.outside(self._rng.uniform(0.0, 0.001), sim.die, "before its decision", True)
            elif lost == "both":
                world.crash_points.plan([point], power=True)
            elif leaders := sorted({name for name, _term in world.checker.leading.values()} - {sim.name}):
                world.network.cut(sim.name, self._rng.choice(leaders))

        world.crash_points.on_reached = on_reached
        while self._is_running() and world.crash_points.on_reached is not None:
            await world.sleep(0.02)
        world.crash_points.on_reached = None
        await world.sleep(0.5 + world.config.transactions.push_after_ms / 1000)
        world.network.heal()

    async def _delay_votes(self, _: SimNode) -> None:
        """Restart a busy leader on a network so slow that candidates with different logs compete."""
        world = self._world
        if sim := await self._busy_leader():
            timeout_s = world.config.election.timeout_ms_min / 1000
            latency_s = timeout_s * self._rng.choice((0.2, 0.4, 0.8))
            world.network.set_quality(LinkQuality(latency_s_mean=latency_s, loss_probability=0.1))
            sim.kill()
            await world.sleep(self._rng.uniform(0.0, timeout_s))
            sim.start()
            await world.sleep(self._rng.uniform(4.0, 12.0) * timeout_s)
            world.network.set_quality(LinkQuality())

    async def _strand_writes(self, isolated: SimNode) -> None:
        """Let an isolated node accept eventual writes, while the others delete those keys.

        The node returns when the tombstones may have been collected, and its shards may have moved away.
        """
        world = self._world
        others = [name for name in world.nodes if name != isolated.name]
        world.network.partition([isolated.name], others)
        shards = world.config.cluster.shards
        client = Client(world, "stranded", self._rng)
        for key in spread(b"stranded", shards, shards):
            put = kv_pb2.PutRequest(key=key, value=REPEATABLE_VALUE, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
            client.home = isolated.name
            with suppress(KvnodeError):
                await client.ask(put, 0.1)
        for key in spread(b"stranded", shards, shards):
            client.home = self._rng.choice(others)
            with suppress(KvnodeError):
                await client.write(kv_pb2.DeleteRequest(key=key), 1.0, 3)
        await self._operators.actions()[self._rng.choice(("node is drained", "node leaves"))](isolated)
        await world.sleep(self._rng.uniform(2.0, 5.0))
        # The node may learn of the moves from a peer that has no replica to take its writes.
        first = self._rng.choice(others)
        world.network.heal(first, isolated.name)
        world.network.heal(isolated.name, first)
        await world.sleep(self._rng.uniform(0.0, 2.0))
        world.network.heal()

    def _restart(self, sim: SimNode) -> None:
        if self._is_running():
            sim.start()
