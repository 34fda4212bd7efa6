"""How a cluster comes to be, and what it takes to lose it: all nodes begin with empty data directories, come when they like,
and found their cluster themselves; directories are wiped, and old copies of them come back (`directories`).

Owns: the phases of such a run, and what may be demanded of it: whoever has the majority of the original directories goes on;
who has less decides nothing; an old copy ends. Never: has clients that ask for more than strong operations, whose answers tell
whether anything acknowledged was forgotten.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kvnode.errors import KvnodeError
from kvnode.peer.transport import PeerUnreachable
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.types import NodeName, Shard
from tests.sim.convergence import demand_progress, disagreement, write_to
from tests.sim.faults import Faults
from tests.sim.history import Violation, check_acknowledged_applied, check_revision_order
from tests.sim.linearizability import check_linearizability
from tests.sim.loop import SimulatedLoop
from tests.sim.network import KEEPALIVE_S
from tests.sim.trace import Trace
from tests.sim.workload import Workload
from tests.sim.world import World, log_to

LATE_S = 8.0
"""So late a node may be started for the first time."""
TRIED_S = 1.0
"""How long a minority is asked to decide something."""


class Founding:
    """The phases of one run."""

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
            is_founded=False,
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
        """All phases."""
        world = self.world
        log_to(world)
        for sim in world.nodes.values():
            late = self.rng.random() < 0.2
            world.outside(self.rng.uniform(0.0, LATE_S if late else 0.3), sim.start)
        self.workload.start()
        faults = self.loop.create_task(self.faults.run(), name="faults")
        await world.sleep_unless_broken(self.rng.uniform(4.0, 12.0))
        self.faults.running = False
        await faults
        names = list(world.nodes)
        for dead in (self.rng.sample(names, self.rng.randint(0, (len(names) - 1) // 2)), []):
            if not world.violations:
                self._heal(dead)
                await self._demand(dead)
        if not world.violations:
            await self.faults.directories.copy(world.nodes[self.rng.choice(names)])
            self._heal([])
            await self.faults.directories.bring_copy_back()
            await self._demand([])
        await self.workload.stop()
        if not world.violations:
            await self._settle()
        if not world.violations:
            self._check_end()

    def _heal(self, dead: Sequence[NodeName]) -> None:
        """Everybody else runs, with whatever directory there is."""
        self.world.note("", f"healed; dead: {dead}")
        self.faults.heal(dead)
        for name, sim in self.world.nodes.items():
            if name not in dead:
                sim.start()

    # ---- who may decide ---------------------------------------------------------------------------------------------

    def _map(self) -> ClusterMap | None:
        """What the nodes that run know of the cluster; None: there is none, as far as they know."""
        maps = [sim.node.map for sim in self.world.live() if sim.node is not None]
        return max(maps, key=lambda one: one.epoch, default=None)

    def _originals(self, known: ClusterMap, dead: Sequence[NodeName]) -> list[NodeName]:
        """Members that live, and have the data directory that they were members with."""
        nodes = self.world.nodes
        uids = {
            name: f"{name}-disk{sim.disks}"
            for name, sim in nodes.items()
            if name not in dead and not sim.lost
        }
        return [member.name for member in known.members if uids.get(member.name) == member.uid]

    async def _demand(self, dead: Sequence[NodeName]) -> None:
        """A majority of the original directories goes on within the bound; less than that decides nothing."""
        world = self.world
        until = self.loop.now + self.bound
        while (known := self._map()) is None and self.loop.now < until:
            await world.sleep(0.1)
        if known is None:
            if not dead:
                world.violate(
                    "a cluster is founded when all of its nodes are there", f"{self.bound} s after they came"
                )
            return
        world.counts["clusters founded"] += 1
        originals = self._originals(known, dead)
        shards = [_is_majority(originals, shard.now.voters) for shard in known.shards]
        if all(shards):
            world.counts["majorities"] += 1
            await demand_progress(world, f"by {originals}", originals, self.bound)
            return
        world.counts["minorities"] += 1
        for shard, has_majority in enumerate(shards):
            if not has_majority:
                await self._demand_silence(shard, originals, known.shards[shard].now.voters)

    async def _demand_silence(
        self, shard: Shard, originals: Sequence[NodeName], voters: Sequence[NodeName]
    ) -> None:
        endpoint = self.world.network.endpoint("minority")
        request = write_to(shard, self.world.config.cluster.shards)
        for name in self.world.nodes:
            try:
                answer = await endpoint.forward(name, request, TRIED_S, 0)
            except (KvnodeError, PeerUnreachable):
                continue
            # (Whoever was to stay dead may have been about to start.)
            living = [name for name, sim in self.world.nodes.items() if sim.up and not sim.lost]
            if not _is_majority(living, voters):
                self.world.violate(
                    "a minority decides nothing", f"{originals} took a write of shard {shard}: {answer}"
                )

    # ---- the end ----------------------------------------------------------------------------------------------------

    async def _settle(self) -> None:
        """Who can agree does, and no old copy goes on."""
        world = self.world
        until = self.loop.now + self.bound
        known = self._map()
        originals = self._originals(known, ()) if known is not None else []
        for name, sim in world.nodes.items():
            sim.lost = sim.lost or name not in originals
        while self.loop.now < until and not world.violations:
            going_on = [name for name, sim in world.nodes.items() if sim.is_copy and sim.up]
            stuck = known is None or not all(
                _is_majority(originals, shard.now.voters) for shard in known.shards
            )
            different = "" if stuck else disagreement(world)
            if not going_on and not different:
                return
            await world.sleep(0.1)
        if going_on and originals:
            world.violate("an old copy of a data directory ends its node", f"{going_on} run still")
        if different:
            world.violate("agreement once all are healed", different)

    def _check_end(self) -> None:
        world = self.world
        operations = self.workload.history.operations
        found: list[Violation] = check_revision_order(operations)
        for shard in range(world.config.cluster.shards):
            applied = [
                writes
                for _, entry in sorted(world.witness.applied.get(shard, {}).items())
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


def _is_majority(names: Collection[NodeName], of: Collection[NodeName]) -> bool:
    return 2 * sum(name in names for name in of) > len(of)
