"""Runs one simulation, which is fully determined by its seed and scenario.

The phases follow TigerBeetle's VOPR. First, safety is checked under random faults. Then a majority is healed
and must make progress. Finally all nodes are healed, the replicas must converge, and the recorded histories
are checked.
"""

from __future__ import annotations

import asyncio
import gc
import random
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol, TextIO

from kvclient import Change, KvError
from kvnode.protocol.raft import leader
from tests.support.loggers import reset_loggers

from .bounds import SMALL_FOR_KEYSPACES, SMALL_RESULTS, choose_bounds, small_bounds
from .convergence import disagreement, require_progress
from .faults import KEYSPACES, Faults
from .history import (
    EventualState,
    EventualWrite,
    Kind,
    Operation,
    Outcome,
    Violation,
    check_acknowledged_applied,
    check_eventual_contract,
    check_revision_order,
)
from .linearizability import check_linearizability
from .loop import SimulatedLoop, SimulationError, run
from .named_crash_points import unlisted
from .outcomes import check_outcomes, check_statuses
from .relay_streams import KEEPALIVE_S
from .sdk_client import SdkClient, simulated_sdk
from .session_guarantees import check_read_your_writes, check_writes_follow_reads
from .successors import Legacy, Successor
from .trace import Trace
from .transactions import TransactionWorkload
from .wire import INLINE_CALLS
from .workload import WeakRead, Workload, kind_of
from .workloads.backups import CHAIN, BackupWorkload
from .workloads.bootstrap import BootstrapScenario
from .workloads.continuous_backup import ContinuousBackup
from .workloads.counters import SumWorkload
from .workloads.deletes import Deletes
from .workloads.disk_filler import DiskFiller
from .workloads.full_keyspace import FullKeyspaceScenario
from .workloads.full_store import FullStoreScenario
from .workloads.hostile_tenant import HostileTenant
from .workloads.hot_key import check_hot_key
from .workloads.keyspace_tenants import KeyspaceTenants
from .workloads.keyspaces import KeyspaceWorkload
from .workloads.locks import LockWorkload
from .workloads.membership import unfinished_change
from .workloads.owners import Owners, check_eventual_promise
from .workloads.queues import Queues
from .workloads.revocation import Revocations, authenticate_sdk_clients
from .workloads.sdk import SdkWorkload
from .workloads.sequences import Sequences
from .workloads.splits import Splits
from .workloads.tenants import Tenants
from .workloads.upgrade import UpgradeWorkload
from .workloads.watches import Watchers
from .workloads.write_order import WriteOrder
from .world import World, log_to

STEPS_MAX = 6_000_000
BUSY = "busy-"
"""The prefix of the seeds in which work takes time."""
SPLIT = "split-"
"""The part of the seeds in which an operator splits the shards."""
FOLLOW = "follow-"
"""The part of the seeds that take a continuous backup."""
WORK_UNITS_S = (2e-6, 20e-6)
SEED_PREFIXES = {"bootstrap": "founding", "corruption": "damage", "upgrade": "levels"}
"""A scenario's name is part of its random seed. Renamed scenarios keep their former names for that purpose,
so that the seeds in `tests/seeds/` still produce the same runs.
"""


class Mix(NamedTuple):
    """The workloads that a scenario runs in addition to the ordinary clients."""

    transactions: bool = False
    """True if every run has transactions. Otherwise half of the runs have them."""
    sums: bool = False
    watchers: int = 0
    holders: int = 0
    backup_pause_s_mean: float = 0.0
    """The mean pause between backups, or 0 for no backups."""
    access: bool = False
    queues: bool = False
    deletes: bool = False
    small_disks: bool = False
    keyspace: bool = False
    hostile_tenant: bool = False
    write_order: bool = False
    owners: bool = False
    sequences: bool = False
    is_light: bool = False
    """True if the ordinary clients are few and slow. Half of them then use the SDK in every run."""
    think_time_factor: float = 1.0
    is_contended: bool = False
    """True if all transactions use the same few keys, which also get many eventual writes."""
    holder_pause_probability: float = 0.0
    """The probability that a process is paused beyond the TTL of a lock that it has just acquired."""
    resume_probability: float = 0.0
    """The probability that a watch is resumed after a row of its snapshot or after a tentative event."""
    extra_nodes_min: int = 0
    """The minimum number of initial members beyond the replication factor."""
    fault_time_s_max: float = 20.0


_MIGRATION = Mix(
    watchers=2, holders=2, backup_pause_s_mean=0.5, queues=True, is_light=True, think_time_factor=5.0
)
_KEYSPACE = Mix(keyspace=True, is_light=True, think_time_factor=10.0, fault_time_s_max=10.0)
MIXES = {
    "transactions": Mix(transactions=True),
    "counters": Mix(sums=True),
    "deletes": Mix(deletes=True, watchers=1, is_light=True),
    "watches": Mix(transactions=True, watchers=5),
    "expiry": Mix(holders=4),
    "backup": Mix(transactions=True, backup_pause_s_mean=0.08),
    "access": Mix(access=True, is_light=True),
    "dates": Mix(is_light=True),
    "restore": _MIGRATION,
    "import": _MIGRATION,
    "everything": _MIGRATION._replace(transactions=True, sums=True, access=True, small_disks=True),
    "keyspaces": _KEYSPACE,
    "keyspace-access": _KEYSPACE,
    "keyspace-drops": _KEYSPACE,
    "keyspace-cold-cache": _KEYSPACE,
    "cold-cache": _MIGRATION._replace(transactions=True, sums=True, fault_time_s_max=10.0),
    "keyspace-restore": _KEYSPACE._replace(backup_pause_s_mean=0.5),
    "hostile-tenant": Mix(hostile_tenant=True, is_light=True, think_time_factor=5.0, fault_time_s_max=8.0),
    "write-order": Mix(write_order=True, is_light=True, think_time_factor=5.0, fault_time_s_max=8.0),
    "owners": Mix(owners=True, is_light=True, think_time_factor=5.0, fault_time_s_max=15.0),
    "program-order": Mix(sequences=True, is_light=True, think_time_factor=5.0, fault_time_s_max=15.0),
    "failover": Mix(fault_time_s_max=8.0),
    "lost-acks": Mix(is_light=True, fault_time_s_max=8.0),
    "divergence": Mix(is_light=True, think_time_factor=5.0, fault_time_s_max=8.0),
    "contention": Mix(transactions=True, is_contended=True, is_light=True, fault_time_s_max=8.0),
    "absence": Mix(is_light=True, think_time_factor=5.0, fault_time_s_max=15.0),
    "paused-holders": Mix(
        holders=3, holder_pause_probability=0.3, is_light=True, think_time_factor=5.0, fault_time_s_max=12.0
    ),
    "recovery": Mix(
        transactions=True, is_contended=True, write_order=True, is_light=True, fault_time_s_max=12.0
    ),
    "split-votes": Mix(is_light=True, think_time_factor=5.0),
    "stranded-writes": Mix(extra_nodes_min=2, is_light=True, think_time_factor=5.0, fault_time_s_max=10.0),
    "resumes": Mix(
        transactions=True,
        is_contended=True,
        watchers=5,
        resume_probability=0.2,
        is_light=True,
        think_time_factor=3.0,
        fault_time_s_max=6.0,
    ),
}
CROSS_SHARD = (
    "transactions",
    "backup",
    "contention",
    "hostile-tenant",
    "write-order",
    "recovery",
    "resumes",
    "owners",
)
"""The scenarios that need several shards."""
BOUNDS = {**dict.fromkeys(KEYSPACES, SMALL_FOR_KEYSPACES), "hostile-tenant": SMALL_RESULTS}
"""The limits that a scenario shrinks in every run."""
MIGRATIONS = ("restore", "import")
"""The ways in which a second cluster takes over a lost one's data. It then goes through all phases."""


def migration_of(scenario: str, seed: int | str) -> str:
    """Return the migration of a run, or "" if its first cluster survives."""
    if scenario == "everything":
        return random.Random(f"{scenario}/{seed}/migration").choice(("import", "", "restore"))
    if scenario == "keyspace-restore":
        return "restore"
    return scenario if scenario in MIGRATIONS else ""


def work_unit_s_of(scenario: str, seed: str) -> float:
    """Return the time that a unit of metered work takes in a run. It is 0 unless the seed is a busy one."""
    return random.Random(f"{scenario}/{seed}/work").choice(WORK_UNITS_S) if seed.startswith(BUSY) else 0.0


def _split_targets(rng: random.Random, shards: int) -> list[int]:
    """Return the numbers of shards after each split of a run."""
    first = shards * rng.choice((2, 3) if shards < 3 else (2,))
    return [first, 2 * first] if first <= 4 and rng.random() < 0.4 else [first]


class Background(Protocol):
    """A workload that checks its own results while it runs."""

    def start(self) -> None:
        """Start the workload's clients."""

    async def stop(self) -> None:
        """Stop the clients and wait for their outstanding requests."""


@dataclass
class Result:
    """The verdict and the statistics of one run."""

    seed: str
    scenario: str
    without: tuple[str, ...] = ()
    """The fault kinds and workloads that were disabled."""
    trace_hash: str = ""
    simulated_s: float = 0.0
    real_s: float = 0.0
    cpu_s: float = 0.0
    steps: int = 0
    operations: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    visits: Counter[str] = field(default_factory=Counter)
    """The number of visits to each crash point."""
    crashes: Counter[str] = field(default_factory=Counter)
    """The number of crashes at each crash point."""
    violations: list[Violation] = field(default_factory=list)
    tail: str = ""
    limits: dict[str, float] = field(default_factory=dict)
    """The limits that the run has shrunk."""

    @property
    def ok(self) -> bool:
        """True if every check passed."""
        return not self.violations


class Simulation:
    """Drives one cluster through the phases of a run."""

    def __init__(
        self,
        loop: SimulatedLoop,
        trace: Trace,
        scenario: str,
        without: Collection[str] = (),
        migration: str = "",
        legacy: Legacy | None = None,
        has_splits: bool = False,
        is_followed: bool = False,
    ) -> None:
        """Build the cluster and workloads.

        Both clusters of a migration get `migration`, the second also `legacy`.
        """
        rng = loop.random("shape")
        mix = MIXES.get(scenario, Mix())
        self._will_be_lost = bool(migration) and legacy is None
        self.legacy: Legacy | None = None
        """The data and tokens that survive the first cluster of a migration."""
        nodes, factor = rng.choice(((3, 3), (3, 3), (4, 3), (5, 3), (5, 5)))
        nodes = max(nodes, factor + mix.extra_nodes_min)
        shards = rng.choice((2, 3, 4) if scenario in CROSS_SHARD else (1, 2, 4))
        leases = True if scenario == "leases" else None
        spares = (
            rng.choice((2, 3, 4))
            if scenario == "members"
            else {"watches": 1, "everything": 2, "absence": 2}.get(
                scenario, int(mix.keyspace and not migration)
            )
        )
        self.world = World(
            loop,
            trace,
            nodes=nodes,
            shards=shards,
            replication_factor=factor,
            leader_lease=leases,
            spares=spares,
            is_bootstrapped=legacy is None,
            clocks_keep_bound=bool(mix.holders),
            is_successor=legacy is not None,
        )
        targets = _split_targets(loop.random("split targets"), shards) if has_splits else []
        self.world.final_shards = max(targets, default=shards)
        self._is_light = mix.is_light
        self._has_small_disks = mix.small_disks
        self.world.think_time_factor = mix.think_time_factor
        if legacy is None and (mix.access or migration):
            authenticate_sdk_clients(self.world)
        self.rng = rng
        self.loop = loop
        self.scenario = scenario
        interval_s_mean = rng.choice((0.2, 0.5, 1.0) if mix.is_light else (0.1, 0.3, 1.0, 3.0))
        interval_s_mean *= (
            3 if mix.keyspace else 1
        )  # Its checks need a shard that is available most of the time.
        self.faults = Faults(self.world, scenario, without=without, interval_s_mean=interval_s_mean)
        clients = rng.choice((2, 4) if mix.is_light else (2, 4, 8, 12))
        steps_per_s = rng.choice((15.0, 30.0) if mix.is_light else (20.0, 60.0, 200.0))
        self.workload = Workload(self.world, clients=clients, pause_s_mean=clients / steps_per_s)
        self.transactions = TransactionWorkload(
            self.world, self.workload, always=mix.transactions, is_contended=mix.is_contended
        )
        if "transactions" in without:
            self.transactions.leave_out()
        self.sdk = SdkWorkload(
            self.world,
            self.workload,
            self.transactions,
            self.faults,
            always=mix.is_light,
            leave_out="sdk" in without,
        )
        self.sums = SumWorkload(
            self.world, clients=self.world.loop.random("sums").choice((2, 4, 8)) * mix.sums
        )
        self.watchers = Watchers(self.world, clients=mix.watchers, resume_probability=mix.resume_probability)
        self.holders = LockWorkload(
            self.world, clients=mix.holders, pause_probability=mix.holder_pause_probability
        )
        self.backups = BackupWorkload(self.world, self.transactions, mix.backup_pause_s_mean)
        self.queues = Queues(self.world)
        self.sequences = Sequences(self.world)
        optional: tuple[tuple[object, Background], ...] = (
            (mix.backup_pause_s_mean, self.backups),
            (mix.access, Revocations(self.world, lambda: self.faults.running)),
            (mix.access, Tenants(self.world)),
            (mix.queues, self.queues),
            (mix.deletes, Deletes(self.world)),
            (mix.small_disks, DiskFiller(self.world)),
            (mix.write_order, WriteOrder(self.world)),
            (mix.owners, Owners(self.world, self.workload.log)),
            (mix.sequences, self.sequences),
            (is_followed, ContinuousBackup(self.world)),
        )
        self._background = [workload for is_wanted, workload in optional if is_wanted]
        if mix.hostile_tenant:
            self._background.append(HostileTenant(self.world))
        self._successor = legacy and Successor(
            self.world, legacy, migration == "import", self.holders, self.queues
        )
        self.splits = Splits(self.world, self.faults, targets)
        self.upgrades = UpgradeWorkload(self.world, self.faults.operators)
        self.fault_time = rng.uniform(5.0, mix.fault_time_s_max) + 10.0 * (scenario == "expiry")
        if scenario in (*MIGRATIONS, "keyspace-restore"):
            self.fault_time /= 2
        election_s = self.world.config.election.timeout_ms_max / 1000
        detection_s = self.world.config.failure_detection.timeout_ms_max / 1000
        # Only the keepalive aborts a snapshot on a dead connection.
        self.progress_bound = 10.0 + KEEPALIVE_S + 4 * election_s + detection_s
        self.progress_bound += self.world.config.transactions.push_after_ms / 1000
        self._keyspace = self._add_keyspace(legacy) if mix.keyspace else None

    def _add_keyspace(self, legacy: Legacy | None) -> KeyspaceWorkload:
        keyspace = KeyspaceWorkload(self.world, self.progress_bound, lambda: self.faults.running)
        self._background.append(keyspace)
        keyspace.clients.may_be_dropped = self.scenario == "keyspace-drops"
        if self.scenario == "keyspace-access":
            self._background.append(KeyspaceTenants(self.world, keyspace.clients))
        if legacy is not None and legacy.keyspace is not None:
            keyspace.inherit(legacy.keyspace, legacy.backup)
        return keyspace

    async def run(self) -> None:
        """Run all phases."""
        with self.upgrades.installed() if self.scenario == "upgrade" else nullcontext():
            await self._run()

    async def _run(self) -> None:
        world = self.world
        log_to(world)
        for name in world.initial_members:
            world.outside(self.rng.uniform(0.0, 0.2), world.nodes[name].start)
        await world.sleep(self.rng.uniform(0.0, 3.0))
        if self._keyspace is not None and self._successor is None:
            await self._keyspace.create()
        self._start_clients()
        if self.scenario == "upgrade":
            self.upgrades.start()
        faults = self.loop.create_task(self.faults.run(), name="faults")
        self.splits.start()
        await world.sleep_until_violation(self.fault_time)
        self.faults.running = False
        await faults
        if world.violations:
            return
        if self._will_be_lost:
            await self._lose_cluster()
            return
        if self._successor is not None:
            self.faults.heal()  # Bootstrapping a new cluster needs all its nodes.
            await self._demand_progress("in the new cluster", [])
            await self._successor.finish(self.progress_bound)
        await self.upgrades.stop()
        dead = await self._interrupt_membership_change() or self._choose_dead()
        world.note("", f"a majority is healed; dead: {dead}")
        self.faults.heal(dead)
        await self._demand_progress("with a majority healed", dead)
        if self.scenario == "members":
            await world.sleep(
                self.rng.choice((0.0, 8.0))
            )  # After a long absence, a returning node may not know any of the current leaders.
        world.note("", "all are healed")
        self.faults.heal()
        if self.scenario == "upgrade":
            await self.upgrades.finish(self.progress_bound)
        await self._demand_progress("with all healed", [])
        await self._finish_splits()
        if self.scenario == "addresses":
            await self._demand_progress_without_calls_to_a_leader()
        await self._stop_clients()
        if self.scenario == "hot-key" and not world.violations:
            await check_hot_key(world)
        await self._converge()
        await self.watchers.stop(self.progress_bound)
        if self._keyspace is not None and not world.violations:
            self._keyspace.check()
        if not world.violations:
            await self._drain()
            await check_outcomes(world, self.workload)
            await self.sums.check()
        if not world.violations:
            last = await self.transactions.last_states()
            self._check_end()
            self._report(self.transactions.check(last))
        if not world.violations:
            fills_disks = self._has_small_disks or world.faults["disk full"] > 0
            self._report(
                await check_eventual_promise(
                    world, self.workload, self.transactions.has, fills_disks=fills_disks
                )
            )
            self._report(await self.sequences.check(self.progress_bound))

    async def _finish_splits(self) -> None:
        if self.world.final_shards > self.world.config.cluster.shards:
            await self.splits.finish(self.progress_bound)
            await self._demand_progress("after the splits", [])

    def _start_clients(self) -> None:
        self.workload.start()
        self.transactions.start()
        self.sdk.start()
        self.sums.start()
        self.watchers.start()
        self.holders.start()
        for workload in self._background:
            workload.start()
        if self._successor is not None:
            self._successor.start()

    async def _stop_clients(self) -> None:
        stops = [
            *(workload.stop for workload in self._background),
            self.workload.stop,
            partial(self.sdk.stop, self.progress_bound),
            self.transactions.stop,
            self.sums.stop,
            self.watchers.stop_writing,
            partial(self.holders.stop, self.progress_bound),
        ]
        # Stopped one by one, the many workloads would keep each other busy for a long time.
        if self._is_light:
            await asyncio.gather(*(stop() for stop in stops))
        else:
            for stop in stops:
                await stop()

    async def _lose_cluster(self) -> None:
        """Record what survives the cluster: a recent backup, and tokens that cover later writes."""
        world = self.world
        self.faults.heal()
        client = SdkClient(world, "last watcher", self.loop.random("last watcher"))
        client.enter()
        # The client's random endpoints may all belong to nodes that have been removed.
        members = world.config.cluster.members
        await client.reconnect([members[sim.name] for sim in world.nodes.values() if sim.belongs])
        until = self.loop.now + self.progress_bound
        while self.legacy is None and not world.violations:
            if self.loop.now > until:
                world.violate("progress", "the healed cluster completed no backup or no watch")
            await world.sleep(0.2)
            if self.backups.files and self.backups.session_token:
                with suppress(KvError):
                    async with client.kv.watch(prefix=CHAIN, snapshot=True) as watch:
                        watched = {}
                        while (event := await watch.next(0.05)) is not None:
                            if isinstance(event, Change):
                                watched[event.key] = event.value
                        self.legacy = Legacy(
                            backup=self.rng.choice(self.backups.files[-3:]),
                            access_token=world.sdk_token,
                            session_token=self.backups.session_token,
                            watch_token=watch.resume_token,
                            watched=watched,
                            revisions=world.checker.revisions,
                            fencing_token=self.holders.fencing_token,
                            newest_in_queues=self.queues.newest,
                            keyspace=self._keyspace and self._keyspace.as_lost(),
                        )
        if self._keyspace is not None and not world.violations:
            self._keyspace.check()

    async def _interrupt_membership_change(self) -> list[str]:
        """In the `members` scenario, interrupt a membership change as the only fault.

        Return the nodes to keep down.
        """
        if self.scenario != "members" or self.rng.random() < 0.3:
            return []
        self.faults.heal()
        await self.world.sleep(3.0)
        return [] if self.faults.operators.has_lost_member else await self.faults.operators.interrupt_change()

    def _choose_dead(self) -> list[str]:
        """Choose the nodes to keep down. Together with lost disks, they are a minority of every shard."""
        count = (self.world.config.cluster.replication_factor - 1) // 2
        lost = [node.name for node in self.world.nodes.values() if node.lost or node.damage]
        others = [name for name, node in self.world.nodes.items() if name not in lost and node.belongs]
        return self.rng.sample(others, max(0, self.rng.randint(0, count) - len(lost)))

    # ---- Liveness and convergence ----

    async def _demand_progress(self, when: str, dead: list[str]) -> None:
        nodes = self.world.nodes.items()
        through = [name for name, node in nodes if name not in dead and not node.lost and node.belongs]
        await require_progress(self.world, when, through, self.progress_bound)

    async def _demand_progress_without_calls_to_a_leader(self) -> None:
        """Block all calls to the leader of shard 0, and require progress through the other nodes (invariant
        4).
        """
        world = self.world
        leaders = [
            sim.name
            for sim in world.live()
            if sim.node and (one := sim.node.replicas.get(0)) and one.is_leader
        ]
        if leaders and not world.violations:
            world.network.set_callable(leaders[0], False)
            await self._demand_progress(f"while {leaders[0]} cannot be called", leaders[:1])
            world.network.set_callable(leaders[0], True)

    async def _converge(self) -> None:
        world = self.world
        start = self.loop.now
        while (different := disagreement(world) or unfinished_change(world)) and not world.violations:
            if self.loop.now - start > 2 * self.progress_bound:
                world.violate("replicas converge after healing", different)
                return
            await world.sleep(0.1)
        world.note("", f"agreed after {self.loop.now - start:.3f} s")
        # Compaction waits for a flush, and for each snapshot in flight to arrive or lose its connection.
        start = self.loop.now
        while (unbounded := self._unbounded_log()) and not world.violations:
            if self.loop.now - start > 2 * self.progress_bound:
                world.violate("the log is bounded", unbounded)
                return
            await self._demand_progress("once all agree", [])
            await world.sleep(world.config.storage.flush_interval_s + 3.0)

    async def _drain(self) -> None:
        """Check that all queues drain once the clients have stopped."""
        start = self.loop.now
        while left := self.world.checker.bounds.undrained():
            if self.loop.now - start > self.progress_bound:
                self.world.violate("queues drain when idle", left)
                return
            await self.world.sleep(0.1)

    def _unbounded_log(self) -> str:
        """Describe a Raft log or WAL that is longer than necessary. Return "" if there is none."""
        config = self.world.config
        for sim in self.world.live():
            assert sim.node is not None
            for shard, replica in sim.node.replicas.items():
                log = replica.raft.log
                # The entries after a snapshot in flight are retained until it arrives.
                floor = leader.snapshot_floor(replica.raft)
                kept_from = log.last_index if floor is None else min(floor, log.last_index)
                if kept_from - log.offset > config.replication.entries_retained + 50:
                    return f"{sim.name}, shard {shard}: {log.last_index - log.offset} entries"
            bound = 2 * (config.storage.log_size_bytes + config.storage.segment_size_bytes)
            if sim.node.core.wal.size_bytes > bound:
                return f"{sim.name}: {sim.node.core.wal.size_bytes} bytes of at most {bound}"
            # The entries that a lost member lacks are retained until it is replaced.
            is_complete = not any(other.lost or other.damage for other in self.world.nodes.values())
            if is_complete and sim.node.core.wal.has_retained:
                return f"{sim.name} retains WAL segments that no replica needs"
        return ""

    # ---- Final checks ----

    def _check_end(self) -> None:
        world = self.world
        workload = self.workload
        found: list[Violation] = []
        lost = [node.name for node in world.nodes.values() if node.lost]
        outcomes: dict[int, list[EventualWrite]] = {}
        for write in workload.eventual:
            outcome = workload.outcome_of(write)
            operation = write.operation
            # A node that lost its disk restarts its sequence numbers, so its operation ids are ambiguous. It
            # may also have held the only copy of a write.
            is_ambiguous = any(name in lost for name in write.operation_id.split(".")[1:2])
            if not is_ambiguous:
                outcomes.setdefault(operation.shard, []).append(outcome)
            if operation.outcome == "pending":
                revision = (
                    outcome.revision if outcome.state is EventualState.APPLIED and not is_ambiguous else None
                )
                if revision is None and operation.value is not None:
                    revision = world.checker.eventual_revisions.get(operation.value)
                if (
                    revision is None
                    and write.operation_id
                    and outcome.state is EventualState.SUPERSEDED
                    and not is_ambiguous
                ):
                    workload.history.fail(operation, "superseded")
                elif revision is None and operation.value is not None:
                    workload.history.fail(operation, "never sequenced")
                else:
                    workload.history.unknown(operation, "eventual", revision=revision)
            elif operation.value is not None and operation.value in world.checker.eventual_revisions:
                found.append(
                    Violation(
                        "a definite failure has no effect",
                        f"{kind_of(operation)} took effect: {operation.note}",
                    )
                )
        for shard in range(world.final_shards):
            applied = [
                w for _, writes in sorted(world.checker.applied.get(shard, {}).items()) for w in writes
            ]
            found += check_eventual_contract(outcomes.get(shard, []), applied)
            found += check_acknowledged_applied(
                (o for o in workload.history.operations if o.shard == shard and o.outcome == "ok"), applied
            )
        found += check_read_your_writes(world, workload)
        found += check_writes_follow_reads(world, workload)
        found += check_statuses(world, workload)
        found += check_weak_reads(
            workload.weak_reads, workload.history.operations, world.checker.eventual_revisions
        )
        found += world.checker.txn_invariants.check()
        found += check_revision_order(workload.history.operations)
        if not found:
            # The transaction workload checks all operations on its own keys.
            operations = [o for o in workload.history.operations if not self.transactions.has(o.key)]
            report = check_linearizability(operations)
            world.counts["operations in linearizations"] += sum(key.operations for key in report.keys)
            found += [Violation("linearizability", str(failure)) for failure in report.failures]
        self._report(found)

    def _report(self, found: list[Violation]) -> None:
        for violation in found:
            self.world.violate(violation.rule, violation.message)


def check_weak_reads(
    reads: Sequence[WeakRead], operations: Sequence[Operation], placed: Mapping[bytes, int]
) -> list[Violation]:
    """Check that each weak read shows a value that was written to its key, at the right revision.

    `placed` maps the value of each applied eventual write to its revision.
    """
    writers = {operation.value: operation for operation in operations if operation.kind is Kind.PUT}
    found = []
    for read in reads:
        writer = writers.get(read.value)
        if writer is None or writer.key != read.key:
            found.append(Violation("every value read was written", str(read)))
            continue
        if writer.outcome is Outcome.FAILED and not writer.note.startswith(("superseded", "never sequenced")):
            found.append(Violation("a definite failure has no effect", f"{read}: {writer.answer()}"))
        revision = placed.get(read.value, writer.revision if writer.outcome is Outcome.OK else None)
        if not read.tentative and revision is not None and revision != read.revision:
            found.append(Violation("a read reports its value's revision", f"{read}, written at {revision}"))
    return found


def simulate(
    seed: int | str,
    scenario: str = "mixed",
    *,
    sink: TextIO | None = None,
    tail: int = 200,
    without: Sequence[str] = (),
) -> Result:
    """Run one seed. Violations are returned in the result and never raised.

    `without` names fault kinds and workloads ("transactions", "sdk") to disable, which changes the schedule.
    """
    result = Result(str(seed), scenario, tuple(without))
    started = time.perf_counter()
    started_cpu_s = time.process_time()
    migration = migration_of(scenario, seed)
    simulation = partial(
        Simulation, migration=migration, has_splits=SPLIT in str(seed), is_followed=FOLLOW in str(seed)
    )
    special: dict[str, Callable[..., Any]] = {
        "bootstrap": BootstrapScenario,
        "space": FullStoreScenario,
        "keyspace-space": FullKeyspaceScenario,
    }
    phases = special.get(scenario, simulation)
    name = f"{SEED_PREFIXES.get(scenario, scenario)}/{seed}"
    first = _run_cluster(result, name, lambda loop, trace: phases(loop, trace, scenario, without), sink, tail)
    if migration and result.ok:
        second = partial(simulation, scenario=scenario, without=without, legacy=first.legacy)
        _run_cluster(result, f"{name}/successor", second, sink, tail)
    result.real_s = time.perf_counter() - started
    result.cpu_s = time.process_time() - started_cpu_s
    return result


def _run_cluster(
    result: Result, name: str, phases: Callable[[SimulatedLoop, Trace], Any], sink: TextIO | None, tail: int
) -> Any:
    """Run one cluster's phases on a new loop, add the outcome to `result`, and return the phases object."""
    started_runs: list[tuple[Simulation | BootstrapScenario | FullStoreScenario, Trace]] = []
    patches = ExitStack()

    async def main(loop: SimulatedLoop) -> None:
        trace = Trace(lambda: loop.now, sink=sink)
        if result.trace_hash:
            trace.event(
                "", f"a new cluster replaces the lost one, whose trace has the hash {result.trace_hash}"
            )
        simulation = phases(loop, trace)
        simulation.world.work_unit_s = work_unit_s_of(result.scenario, result.seed)
        started_runs.append((simulation, trace))
        try:
            # SDK clients still run while the loop shuts down.
            patches.enter_context(simulated_sdk(simulation.world))
            await simulation.run()
        finally:
            result.trace_hash = trace.hash()
            result.simulated_s += loop.now
            result.steps += loop.steps
            # A task's exception is reported only when the task is freed, which a reference cycle may delay.
            gc.collect()
            unhandled = [line for line in loop.unhandled if "PowerCut" not in line]
            for line in unhandled[:5]:
                simulation.world.violate("no unhandled exceptions", line)
            loop.unhandled.clear()
            simulation.world.over = True

    fuzz = _fuzz(result.seed)
    # When all clients use one key, small limits would reject most of their requests.
    bounds = [] if result.scenario == "hot-key" else choose_bounds(name, BOUNDS.get(result.scenario, ()))
    result.limits.update({bound.name: value for bound, value in bounds})
    try:
        with small_bounds(bounds), patches:
            run(lambda loop: main(loop), seed=name, until=600.0, steps_max=STEPS_MAX, strict=False, fuzz=fuzz)
    except SimulationError as error:
        result.violations.append(Violation("the run terminates", str(error)[:3000]))
    except Exception as error:
        import traceback

        result.violations.append(Violation("the harness works", "".join(traceback.format_exception(error))))
    finally:
        reset_loggers()
    if started_runs:
        simulation, trace = started_runs[0]
        world = simulation.world
        result.violations += world.violations
        result.faults += world.faults + world.network.faults
        result.counts.update({**world.counts, INLINE_CALLS: world.network.messages[INLINE_CALLS]})
        result.visits += world.crash_points.reached
        result.crashes += world.crash_points.crashes
        if unlisted_points := unlisted(result.visits):
            result.violations.append(
                Violation("the harness works", f"unlisted crash points: {unlisted_points}")
            )
        for operation in simulation.workload.history.operations:
            result.operations[str(operation.outcome)] += 1
        if result.violations:
            result.tail = trace.tail(tail)
    return started_runs[0][0] if started_runs else None


def _fuzz(seed: int | str) -> bool:
    return random.Random(f"{seed}/fuzz").random() < 0.3


__all__ = ["Result", "simulate"]
