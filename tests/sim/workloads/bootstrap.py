"""Scenario that bootstraps a cluster from empty data directories and then loses some of them.

Nodes start at random times and bootstrap the cluster themselves. The nemesis wipes data directories and
restores stale copies (see `directories`). The scenario checks that a majority of the original data
directories makes progress, that a minority commits nothing, and that a node with a stale data directory
exits. Clients use only strong operations, whose history shows whether an acknowledged write was lost.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kvnode.errors import KvnodeError
from kvnode.peer.transport import PeerUnreachable
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.types import NodeName, Shard
from tests.sim.convergence import disagreement, require_progress, write_to
from tests.sim.faults import Faults
from tests.sim.history import Violation, check_acknowledged_applied, check_revision_order
from tests.sim.linearizability import check_linearizability
from tests.sim.loop import SimulatedLoop
from tests.sim.relay_streams import KEEPALIVE_S
from tests.sim.trace import Trace
from tests.sim.workload import Workload
from tests.sim.world import World, log_to

FIRST_START_S_MAX = 8.0
"""The latest time at which a node starts for the first time."""
MINORITY_WRITE_TIMEOUT_S = 1.0
"""Timeout of a write to a shard that has no quorum."""


class BootstrapScenario:
    """One run of the bootstrap scenario."""

    def __init__(
        self, loop: SimulatedLoop, trace: Trace, scenario: str, without: Collection[str] = ()
    ) -> None:
        rng = loop.random("shape")
        nodes, factor = rng.choice(((2, 3), (3, 3), (3, 3), (3, 3), (4, 3), (5, 3), (5, 5)))
        self.world = World(
            loop,
            trace,
            nodes=nodes,
            shards=rng.choice((1, 2)),
            replication_factor=factor,
            leader_lease=False,
            is_bootstrapped=False,
        )
        self.rng = rng
        self.loop = loop
        self.faults = Faults(
            self.world, scenario, without=without, interval_s_mean=rng.choice((0.3, 1.0, 2.0))
        )
        self.workload = Workload(self.world, clients=rng.choice((2, 4)), pause_s_mean=0.1)
        self.workload.eventual_share = 0.0
        config = self.world.config
        detection_s = config.failure_detection.timeout_ms_max / 1000
        self.bound = 10.0 + KEEPALIVE_S + 4 * config.election.timeout_ms_max / 1000 + detection_s

    async def run(self) -> None:
        """Run with faults, then heal in stages and check liveness and safety."""
        world = self.world
        log_to(world)
        for sim in world.nodes.values():
            late = self.rng.random() < 0.2
            world.outside(self.rng.uniform(0.0, FIRST_START_S_MAX if late else 0.3), sim.start)
        self.workload.start()
        faults = self.loop.create_task(self.faults.run(), name="faults")
        await world.sleep_until_violation(self.rng.uniform(4.0, 12.0))
        self.faults.running = False
        await faults
        names = list(world.nodes)
        for dead in (self.rng.sample(names, self.rng.randint(0, (len(names) - 1) // 2)), []):
            if not world.violations:
                self._heal(dead)
                await self._check_quorum(dead)
        if not world.violations:
            await self.faults.directories.copy(world.nodes[self.rng.choice(names)])
            self._heal([])
            await self.faults.directories.bring_copy_back()
            await self._check_quorum([])
        await self.workload.stop()
        if not world.violations:
            await self._settle()
        if not world.violations:
            self._check_end()

    def _heal(self, dead: Sequence[NodeName]) -> None:
        """Heal all faults and start every node that is not in `dead`, with its current data directory."""
        self.world.note("", f"healed; dead: {dead}")
        self.faults.heal(dead)
        for name, sim in self.world.nodes.items():
            if name not in dead:
                sim.start()

    # ---- quorum checks -----------------------------------------------------------------------------------

    def _map(self) -> ClusterMap | None:
        """Return the newest cluster map among the running nodes, or None if no node has one."""
        maps = [sim.node.map for sim in self.world.live() if sim.node is not None]
        return max(maps, key=lambda cluster_map: cluster_map.epoch, default=None)

    def _originals(self, known: ClusterMap, dead: Sequence[NodeName]) -> list[NodeName]:
        """Return the live members that still have the data directory with which they joined."""
        nodes = self.world.nodes
        uids = {
            name: f"{name}-disk{sim.disks}"
            for name, sim in nodes.items()
            if name not in dead and not sim.lost
        }
        return [member.name for member in known.members if uids.get(member.name) == member.uid]

    async def _check_quorum(self, dead: Sequence[NodeName]) -> None:
        """Require progress if the original data directories form a majority, and no commits otherwise."""
        world = self.world
        until = self.loop.now + self.bound
        while (known := self._map()) is None and self.loop.now < until:
            await world.sleep(0.1)
        if known is None:
            if not dead:
                world.violate(
                    "a cluster bootstraps once all its nodes are up",
                    f"no cluster {self.bound} s after all nodes started",
                )
            return
        world.counts["clusters bootstrapped"] += 1
        originals = self._originals(known, dead)
        shards = [_is_majority(originals, shard.now.voters) for shard in known.shards]
        if all(shards):
            world.counts["majorities"] += 1
            await require_progress(world, f"by {originals}", originals, self.bound)
            return
        world.counts["minorities"] += 1
        for shard, has_majority in enumerate(shards):
            if not has_majority:
                await self._check_no_commit(shard, originals, known.shards[shard].now.voters)

    async def _check_no_commit(
        self, shard: Shard, originals: Sequence[NodeName], voters: Sequence[NodeName]
    ) -> None:
        endpoint = self.world.network.endpoint("minority")
        request = write_to(shard, self.world.config.cluster.shards)
        for name in self.world.nodes:
            try:
                answer = await endpoint.ask(name, request, MINORITY_WRITE_TIMEOUT_S)
            except KvnodeError, PeerUnreachable:
                continue
            # A node that should have stayed down may already have been scheduled to start.
            living = [name for name, sim in self.world.nodes.items() if sim.up and not sim.lost]
            if not _is_majority(living, voters):
                self.world.violate(
                    "a minority decides nothing", f"{originals} accepted a write to shard {shard}: {answer}"
                )

    # ---- final checks ------------------------------------------------------------------------------------

    async def _settle(self) -> None:
        """Wait until the replicas converge, given a quorum, and all nodes with stale data have exited."""
        world = self.world
        until = self.loop.now + self.bound
        known = self._map()
        originals = self._originals(known, ()) if known is not None else []
        for name, sim in world.nodes.items():
            sim.lost = sim.lost or name not in originals
        while self.loop.now < until and not world.violations:
            stale_running = [name for name, sim in world.nodes.items() if sim.is_copy and sim.up]
            stuck = known is None or not all(
                _is_majority(originals, shard.now.voters) for shard in known.shards
            )
            different = "" if stuck else disagreement(world)
            if not stale_running and not different:
                return
            await world.sleep(0.1)
        if stale_running and originals:
            world.violate("a node with a stale data directory exits", f"{stale_running} are still running")
        if different:
            world.violate("replicas converge after healing", different)

    def _check_end(self) -> None:
        world = self.world
        operations = self.workload.history.operations
        found: list[Violation] = check_revision_order(operations)
        for shard in range(world.config.cluster.shards):
            applied = [
                writes
                for _, entry in sorted(world.checker.applied.get(shard, {}).items())
                for writes in entry
            ]
            found += check_acknowledged_applied(
                (o for o in operations if o.shard == shard and o.outcome == "ok"), applied
            )
        if not found:
            report = check_linearizability(operations)
            world.counts["operations in linearizations"] += sum(key.operations for key in report.keys)
            found += [Violation("linearizability", str(failure)) for failure in report.failures]
        for violation in found:
            world.violate(violation.rule, violation.message)


def _is_majority(names: Collection[NodeName], voters: Collection[NodeName]) -> bool:
    return 2 * sum(name in names for name in voters) > len(voters)
