"""The nemesis: injects seeded random faults into a `World`, and heals them.

Apart from those in `targeted_faults`, the faults ignore the cluster's state, so they can strike at any
moment. Each run enables a random subset of its scenario's fault kinds (swarm testing), because a fault that
happens all the time hides others.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence

from .directories import Directories
from .loop import SimulatedWorker
from .machine import SimNode
from .named_crash_points import (
    ACCESS_POINTS,
    BACKUP_POINTS,
    COMMON,
    KEYSPACE_POINTS,
    PREFIX_POINTS,
    RETENTION_POINTS,
)
from .network import LinkQuality
from .targeted_faults import (
    BUSY_LEADER_DIES,
    COMMIT_INTERRUPTED,
    LEADER_DIVERGES,
    LEADER_LOSES_ACKS,
    LEADER_STALLS,
    MEMBER_MISSES_CHANGES,
    TARGETED,
    VOTES_DELAYED,
    WRITES_STRANDED,
    TargetedFaults,
)
from .workloads.membership import Operators
from .world import World

PROCESS = (
    "kill",
    "power loss",
    "crash during a sync",
    "crash at a crash point",
    "pause",
    "SIGTERM",
    "cluster power loss",
)
NETWORK = ("partition", "isolate", "one-way partition", "flap", "bad network", "slow link", "bridge")
DISK = (
    "WAL hangs",
    "store hangs",
    "disk slow",
    "write fails",
    "sync fails",
    "commit fails",
    "disk full",
    "crash during a sync",
)
CLOCK = ("clock jumps", "clock drifts", "clock strobes")
WRONG_DATE = "clock shows a wrong date"
WRONG_DATE_MS = (300_000, 3_600_000, 86_400_000, 30 * 86_400_000, 300 * 86_400_000)
LOST = ("disk lost",)
CORRUPTION = ("bits flip",)
COLD_CACHE = ("cold-cache", "keyspace-cold-cache")
"""The scenarios in which rows are evicted from the page cache all the time."""
ALWAYS = (
    *LOST,
    *CORRUPTION,
    "node joins",
    "disk wiped",
    "stale data directory",
    "addresses change",
    WRONG_DATE,
    *TARGETED,
)
"""The kinds that are always enabled if the scenario permits them. `LOST` and `CORRUPTION` strike once."""

MEMBERS = ("node joins", "node leaves", "node is drained", "node is replaced", "replication factor changes")

KEYSPACES = (
    "keyspaces",
    "keyspace-access",
    "keyspace-drops",
    "keyspace-restore",
    "keyspace-space",
    "keyspace-cold-cache",
)
"""The scenarios that use etcd's API."""

SCENARIOS: dict[str, Sequence[str]] = {
    "calm": (),
    "crashes": PROCESS,
    "partitions": NETWORK,
    "disks": DISK,
    "clocks": (*CLOCK, "kill", "partition"),
    "mixed": (*PROCESS, *NETWORK, *DISK, *CLOCK),
    "transactions": (*PROCESS, *NETWORK),
    "counters": (*PROCESS, *NETWORK),
    "deletes": (*PROCESS, *NETWORK),
    "hot-key": (*PROCESS, *NETWORK),
    "leases": ("pause", "SIGTERM", "isolate", "one-way partition", "bad network", "slow link", "WAL hangs"),
    "crash-points": ("crash at a crash point",),
    "lost-disk": (*PROCESS, *NETWORK, *LOST),
    "corruption": (*PROCESS, *CORRUPTION),
    "members": (*MEMBERS, *PROCESS, *NETWORK),
    "watches": (*MEMBERS[:3], *PROCESS, *NETWORK),
    "expiry": (*PROCESS, *NETWORK, *CLOCK),
    "backup": (*PROCESS, *NETWORK, "clock jumps", "disk slow", "store hangs"),
    "access": (*PROCESS, *NETWORK),
    "upgrade": (*PROCESS, *NETWORK),
    "addresses": ("inbound calls blocked", "addresses change", *PROCESS, *NETWORK),
    "space": (*PROCESS, *NETWORK),
    "bootstrap": ("disk wiped", "stale data directory", *PROCESS, *NETWORK),
    "dates": (WRONG_DATE, *CLOCK, *PROCESS, "partition"),
    "restore": (WRONG_DATE, *PROCESS, *NETWORK),
    "import": (*PROCESS, *NETWORK),
    "everything": (WRONG_DATE, "inbound calls blocked", *MEMBERS, *PROCESS, *NETWORK, *DISK, *CLOCK),
    "keyspaces": (*MEMBERS[:3], *PROCESS, *NETWORK, "disk full", "disk slow", "clock jumps"),
    "keyspace-access": (*MEMBERS[:3], *PROCESS, *NETWORK),
    "keyspace-drops": (*MEMBERS[:3], *PROCESS, *NETWORK),
    "keyspace-restore": (*PROCESS, *NETWORK),
    "keyspace-space": (*PROCESS, *NETWORK),
    "hostile-tenant": (*PROCESS, *NETWORK),
    "write-order": (*PROCESS, *NETWORK, "disk slow"),
    "cold-cache": (*MEMBERS[:3], *PROCESS, *NETWORK),
    "keyspace-cold-cache": (*PROCESS, *NETWORK),
    "failover": (BUSY_LEADER_DIES,),
    "lost-acks": (LEADER_LOSES_ACKS,),
    "divergence": (LEADER_DIVERGES,),
    "contention": (LEADER_STALLS,),
    "absence": (MEMBER_MISSES_CHANGES,),
    "paused-holders": (),
    "recovery": (COMMIT_INTERRUPTED,),
    "split-votes": (VOTES_DELAYED,),
    "stranded-writes": (WRITES_STRANDED,),
    "resumes": (LEADER_STALLS,),
    "owners": (WRONG_DATE, *PROCESS, *NETWORK, *CLOCK),
    "program-order": (WRONG_DATE, *PROCESS, *NETWORK, *CLOCK),
}
EXTRA_CRASH_POINTS = {
    "backup": BACKUP_POINTS,
    "access": ACCESS_POINTS,
    "deletes": PREFIX_POINTS,
    "restore": BACKUP_POINTS,
    **dict.fromkeys(KEYSPACES, KEYSPACE_POINTS),
    "everything": BACKUP_POINTS + ACCESS_POINTS,
}
"""The extra crash points that only some scenarios reach."""


class Faults:
    """Injects faults while `running` is set. `heal` repairs everything that can be repaired."""

    def __init__(
        self, world: World, scenario: str, *, interval_s_mean: float, without: Collection[str] = ()
    ) -> None:
        self.world = world
        self.rng = world.loop.random("faults")
        self.running = True
        self.kinds = [
            kind for kind in dict.fromkeys(SCENARIOS[scenario]) if self.rng.random() < 0.5 or kind in ALWAYS
        ]
        self.kinds += 2 * [
            kind for kind in self.kinds if kind in MEMBERS
        ]  # Membership changes get extra weight, so that they happen among the other faults.
        self._interval_s_mean = interval_s_mean
        self._without = without
        self._is_cache_cold = scenario in COLD_CACHE
        self._crash_points = COMMON + 5 * EXTRA_CRASH_POINTS.get(scenario, ())
        if world.config.replication.wal_retention_bytes:
            self._crash_points += RETENTION_POINTS
        self.directories = Directories(world, lambda: self.running)
        self.operators = Operators(world, lambda: self.running)
        self._actions: dict[str, Callable[[SimNode], Awaitable[None]]] = {
            "kill": self._kill,
            "power loss": self._power_loss,
            "cluster power loss": self._cluster_power_loss,
            "crash during a sync": self._crash_during_sync,
            "crash at a crash point": self._crash_at_crash_point,
            "pause": self._pause,
            "SIGTERM": self._sigterm,
            "partition": self._partition,
            "isolate": self._isolate,
            "one-way partition": self._one_way_partition,
            "flap": self._flap,
            "bad network": self._bad_network,
            "slow link": self._slow_link,
            "bridge": self._bridge,
            "inbound calls blocked": self._block_inbound_calls,
            "addresses change": self._change_addresses,
            "WAL hangs": self._wal_hangs,
            "store hangs": self._store_hangs,
            "disk slow": self._disk_slow,
            "write fails": self._write_fails,
            "sync fails": self._sync_fails,
            "commit fails": self._commit_fails,
            "disk full": self._disk_full,
            "clock jumps": self._clock_jumps,
            "clock drifts": self._clock_drifts,
            "clock strobes": self._clock_strobes,
            WRONG_DATE: self._wrong_date,
            "disk lost": self._disk_lost,
            "bits flip": self._bits_flip,
            **self.operators.actions(),
            **self.directories.actions(),
            **TargetedFaults(world, self.operators, lambda: self.running).actions(),
        }

    async def run(self) -> None:
        """Inject faults at random intervals. Their effects overlap."""
        if self._is_cache_cold:
            self._evict_page_caches()
        while self.running and self.kinds:
            await self.world.sleep(self.rng.expovariate(1 / self._interval_s_mean))
            kind = self.rng.choice(self.kinds)
            node = self.rng.choice([node for node in self.world.nodes.values() if node.belongs])
            if self.running and kind not in self._without:
                self.world.note("", f"fault: {kind} ({node.name})")
                self.world.faults[kind] += 1
                await self._actions[kind](node)

    def heal(self, dead: Sequence[str] = (), keep_small_disks: bool = False) -> None:
        """Stop and repair all faults. The nodes in `dead`, and those that lost their disk, stay down."""
        self.running = False
        world = self.world
        world.crash_points.running = False
        world.network.heal()
        world.network.set_quality(LinkQuality())
        for node in world.nodes.values():
            if not world.network.is_callable(node.name):
                world.network.set_callable(node.name, True)
            node.disk.on_sync = None
            node.disk.capacity_bytes = node.disk_size_bytes if keep_small_disks else 2**40
            node.clock.rate = 1.0
            node.clock_offset_ms = self.rng.uniform(-0.2, 0.2) * world.config.clock.skew_ms_max
            self._resume(node)
            for worker in (node.log_worker, node.store_worker):
                if worker is not None:
                    worker.slow_s_mean = 0.0
                if worker is not None and worker._hung:
                    node.group.run(worker.recover) if node.group else None
            if node.name in dead or node.lost:
                node.kill("stays dead")
            elif not node.belongs and not node.life:
                continue  # This spare was never asked to join.
            elif not node.up:
                node.start()
            elif node.stopping:
                # A shutdown in progress would take the node down after the healing.
                node.kill("shutdown interrupted")
                node.start()

    # ---- Processes ----

    def _later(self, low: float, high: float, callback: Callable[..., None], *args: object) -> None:
        self.world.outside(self.rng.uniform(low, high), self._if_running, callback, *args)

    def _if_running(self, callback: Callable[..., None], *args: object) -> None:
        if self.running:
            callback(*args)

    async def _kill(self, node: SimNode) -> None:
        node.kill()
        self._later(0.01, 3.0, node.start)

    async def _power_loss(self, node: SimNode) -> None:
        if node.up:
            node.lose_power()
        self._later(0.01, 3.0, node.start)

    async def _cluster_power_loss(self, _: SimNode) -> None:
        for node in self.world.nodes.values():
            if node.up:
                node.lose_power()
            self._later(0.01, 2.0, node.start)

    async def _crash_during_sync(self, node: SimNode) -> None:
        if node.up and node.disk.on_sync is None:
            node.die_at_sync(self.rng.choice((1, 1, 2, 3, 8, 20)), self.rng.random() < 0.5)

    async def _crash_at_crash_point(self, _: SimNode) -> None:
        """Crash the first node that reaches one of several crash points.

        Most single points are rarely reached.
        """
        names = self.rng.sample(self._crash_points, self.rng.choice((1, 3, 10)))
        if self.rng.random() < 0.5:
            reached = self.world.crash_points.reached
            names = [name for name in names if reached[name] < 1000] or names
        self.world.crash_points.plan(names, power=self.rng.random() < 0.5)

    async def _pause(self, node: SimNode) -> None:
        if node.group is not None:
            node.group.pause()
            self._later(0.02, self.rng.choice((0.3, 2.0, 6.0)), self._resume, node)

    @staticmethod
    def _resume(node: SimNode) -> None:
        if node.group is not None and node.group.paused:
            node.group.resume()

    async def _sigterm(self, node: SimNode) -> None:
        self.world.loop.create_task(self._stop_and_start(node), name=f"sigterm {node.name}")

    async def _stop_and_start(self, node: SimNode) -> None:
        life = node.life
        await node.stop()
        await self.world.sleep(self.rng.uniform(0.01, 1.0))
        if node.life == life and not node.up and self.running:
            node.start()

    # ---- The network ----

    async def _partition(self, _: SimNode) -> None:
        names = [name for name, node in self.world.nodes.items() if node.belongs or node.life]
        self.rng.shuffle(names)
        size = self.rng.randint(1, len(names) - 1)
        self.world.network.partition(names[:size], names[size:])
        self._later(0.1, 6.0, self.world.network.heal)

    async def _isolate(self, node: SimNode) -> None:
        self.world.network.partition([node.name], [name for name in self.world.nodes if name != node.name])
        self._later(0.1, 6.0, self.world.network.heal)

    def _random_pair(self) -> tuple[str, str]:
        first, second = self.rng.sample(list(self.world.nodes), 2)
        return first, second

    async def _one_way_partition(self, _: SimNode) -> None:
        source, target = self._random_pair()
        self.world.network.cut(source, target)
        self._later(0.1, 6.0, self.world.network.heal, source, target)

    async def _bridge(self, node: SimNode) -> None:
        others = [name for name in self.world.nodes if name != node.name]
        half = len(others) // 2
        self.world.network.partition(others[:half], others[half:])
        self._later(0.1, 6.0, self.world.network.heal)

    async def _block_inbound_calls(self, node: SimNode) -> None:
        self.world.network.set_callable(node.name, False)
        self._later(1.0, 12.0, self.world.network.set_callable, node.name, True)

    async def _change_addresses(self, _: SimNode) -> None:
        """Restart some nodes at each other's addresses. One of them may get an unused address."""
        world = self.world
        names = self.rng.sample(list(world.nodes), self.rng.choice((1, 1, 2, len(world.nodes))))
        addresses = [world.network.addresses[name] for name in (*names[1:], names[0])]
        if self.rng.random() < 0.7:
            addresses[0] = f"127.0.0.2:{7400 + world.faults['addresses change']}"
        for name in names:
            world.nodes[name].kill("moves")
            self._later(0.01, 3.0, world.nodes[name].start)
        world.move(dict(zip(names, addresses, strict=True)))

    async def _flap(self, _: SimNode) -> None:
        source, target = self._random_pair()
        self.world.network.flap(source, target, self.rng.uniform(0.05, 1.0), self.rng.uniform(0.05, 1.0))
        self._later(1.0, 6.0, self.world.network.heal, source, target)

    async def _slow_link(self, _: SimNode) -> None:
        source, target = self._random_pair()
        self.world.network.slow(source, target, self.rng.choice((10.0, 100.0, 500.0)))
        self._later(0.5, 6.0, self.world.network.heal, source, target)

    async def _bad_network(self, _: SimNode) -> None:
        self.world.network.set_quality(LinkQuality.randomized(self.rng))
        self._later(0.5, 6.0, self.world.network.set_quality, LinkQuality())

    # ---- Disks ----

    async def _wal_hangs(self, node: SimNode) -> None:
        if node.log_worker is not None and node.group is not None:
            node.log_worker.hang()
            self._later(0.05, self.rng.choice((0.5, 5.0)), self._recover, node, node.life)

    async def _store_hangs(self, node: SimNode) -> None:
        if node.store_worker is not None and node.group is not None:
            node.store_worker.hang()
            self._later(0.05, self.rng.choice((0.5, 5.0)), self._recover, node, node.life)

    @staticmethod
    def _recover(node: SimNode, life: int) -> None:
        for worker in (node.log_worker, node.store_worker):
            # Recovering the first worker may kill the node.
            if worker is not None and node.life == life and node.group is not None:
                node.group.run(worker.recover)

    async def _disk_slow(self, node: SimNode) -> None:
        slow = self.rng.choice((0.01, 0.1, 0.5))
        for worker in (node.log_worker, node.store_worker):
            if worker is not None and self.rng.random() < 0.7:
                worker.slow_s_mean = slow
                self._later(0.2, 6.0, self._restore_speed, worker)

    def _evict_page_caches(self) -> None:
        """Evict the stored rows of a random node, and do so again soon."""
        self.rng.choice(list(self.world.nodes.values())).store.evict()
        self.world.faults["page cache is evicted"] += 1
        self._later(0.0, 0.2, self._evict_page_caches)

    @staticmethod
    def _restore_speed(worker: SimulatedWorker) -> None:
        worker.slow_s_mean = 0.0

    async def _write_fails(self, node: SimNode) -> None:
        if node.up:
            node.disk.fail_next_write()

    async def _sync_fails(self, node: SimNode) -> None:
        if node.up:
            node.disk.fail_next_sync()

    async def _commit_fails(self, node: SimNode) -> None:
        if node.up:
            node.store.fail_next_commit()

    async def _disk_full(self, node: SimNode) -> None:
        used = sum(node.disk.size(name) for name in node.disk.names())
        node.disk.capacity_bytes = min(node.disk_size_bytes, used + self.rng.choice((0, 4096, 65536)))
        self._later(0.2, 6.0, self._disk_has_space, node)

    @staticmethod
    def _disk_has_space(node: SimNode) -> None:
        node.disk.capacity_bytes = node.disk_size_bytes

    def _may_be_lost(self) -> bool:
        return self.world.loop.now > 3.0 and not any(
            other.lost or other.damage for other in self.world.nodes.values()
        )

    async def _disk_lost(self, node: SimNode) -> None:
        if self._may_be_lost():
            node.lose_disk()
            self._later(0.01, 3.0, node.start)

    async def _bits_flip(self, node: SimNode) -> None:
        if self._may_be_lost():
            node.flip_bits(self.rng.choice((1, 1, 1, 8)))
            self._later(0.01, 3.0, node.start)

    # ---- Clocks ----

    async def _clock_jumps(self, node: SimNode) -> None:
        skew = self.world.config.clock.skew_ms_max
        node.clock_offset_ms = self.rng.choice((0.4 * skew, -0.4 * skew, 3.0 * skew, -3.0 * skew, 6e5, -6e5))
        node.clock_offset_ms *= self.rng.random()

    async def _wrong_date(self, node: SimNode) -> None:
        """Set the wall clock off by minutes to months for a while. The node may restart with that date."""
        self._set_clock(
            node, self.rng.choice((1, -1)) * self.rng.choice(WRONG_DATE_MS) * self.rng.uniform(0.5, 1.0)
        )
        self._later(0.001, self.rng.choice((0.02, 0.5, 8.0)), self._set_clock, node, 0.0)
        if self.rng.random() < 0.2:
            node.kill("restarts with a wrong date")
            node.start()

    @staticmethod
    def _set_clock(node: SimNode, offset_ms: float) -> None:
        node.dates_around_jumps.append(node.wall_ms())
        node.clock_offset_ms = offset_ms
        node.dates_around_jumps.append(node.wall_ms())

    async def _clock_strobes(self, node: SimNode) -> None:
        """Make the wall clock jump back and forth many times a second."""
        period = self.rng.choice((0.005, 0.05, 0.3))
        jump = self.rng.choice((50.0, 500.0, 5000.0)) * self.rng.random()
        self._strobe(node, period, jump, self.rng.randint(5, 60))

    def _strobe(self, node: SimNode, period: float, jump: float, times: int) -> None:
        node.clock_offset_ms += jump
        if times:
            self.world.outside(period, self._if_running, self._strobe, node, period, -jump, times - 1)

    async def _clock_drifts(self, node: SimNode) -> None:
        node.clock.rate = self.rng.choice((0.5, 0.99, 1.01, 2.0))
