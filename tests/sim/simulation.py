"""One run: a seed and a scenario in, a verdict out. Two phases, as in TigerBeetle's VOPR: safety under faults, then a majority
is healed and must make progress; at the end everything is healed and must agree.

Owns: the order of the phases, the demands of the second, the checks at the end. Never: takes anything but seed and scenario
into account, so that both replay a run exactly.
"""

from __future__ import annotations

import asyncio
import gc
import random
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol, TextIO

from kvclient import Change, KvError
from kvnode.protocol.raft import leader
from tests.support.loggers import forget_configured_loggers

from .bounds import small_bounds
from .convergence import demand_progress, disagreement
from .faults import Faults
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
from .network import KEEPALIVE_S
from .outcomes import check_fates, check_outcomes
from .sdk_client import SdkClient, simulated_sdk
from .session_guarantees import check_read_your_writes, check_writes_follow_reads
from .successors import Legacy, Successor
from .trace import Trace
from .transactions import TransactionWorkload
from .wire import FAST_PATH
from .workload import WeakRead, Workload, kind_of
from .workloads.backups import CHAIN, Backups
from .workloads.bootstrap import Founding
from .workloads.counters import SumWorkload
from .workloads.disk_filler import Hoarder
from .workloads.full_store import Filling
from .workloads.hot_key import check_hot_key
from .workloads.locks import Holders
from .workloads.membership import unsettled
from .workloads.queues import Queues
from .workloads.revocation import Revocations, authenticate_sdk_clients
from .workloads.sdk import SdkWorkload
from .workloads.tenants import Tenants
from .workloads.upgrade import Releases
from .workloads.watches import Watchers
from .world import World, log_to

STEPS_MAX = 6_000_000


class Mix(NamedTuple):
    """The workloads that a scenario has besides the ordinary clients."""

    transactions: bool = False
    """Whether every run has transactions, and not only half of them."""
    sums: bool = False
    watchers: int = 0
    holders: int = 0
    backup_pause_s_mean: float = 0.0
    """The pause between two backups; 0 if none are taken."""
    access: bool = False
    queues: bool = False
    small_disks: bool = False
    is_light: bool = False
    """Whether the ordinary clients are few and slow. Half of them then use the SDK in every run."""
    think_time_factor: float = 1.0


_MIGRATION = Mix(
    watchers=2, holders=2, backup_pause_s_mean=0.5, queues=True, is_light=True, think_time_factor=5.0
)
MIXES = {
    "transactions": Mix(transactions=True),
    "counters": Mix(sums=True),
    "watches": Mix(transactions=True, watchers=5),
    "expiry": Mix(holders=4),
    "backup": Mix(transactions=True, backup_pause_s_mean=0.08),
    "access": Mix(access=True, is_light=True),
    "dates": Mix(is_light=True),
    "restore": _MIGRATION,
    "import": _MIGRATION,
    "everything": _MIGRATION._replace(transactions=True, sums=True, access=True, small_disks=True),
}
MIGRATIONS = ("restore", "import")
"""The ways in which a second cluster takes over the data of a lost one. The second cluster goes through all phases."""


def migration_of(scenario: str, seed: int | str) -> str:
    """Return the migration of a run, or "" if its first cluster survives."""
    if scenario == "everything":
        return random.Random(f"{scenario}/{seed}/migration").choice(("import", "", "restore"))
    return scenario if scenario in MIGRATIONS else ""


class Background(Protocol):
    """A workload that makes its checks while it runs."""

    def start(self) -> None:
        """Start its clients."""

    async def stop(self) -> None:
        """Wait for their last answers."""


@dataclass
class Result:
    """How a run ended."""

    seed: str
    scenario: str
    without: tuple[str, ...] = ()
    """Kinds of faults, and parts of the work, that were left out."""
    trace_hash: str = ""
    simulated_s: float = 0.0
    real_s: float = 0.0
    steps: int = 0
    operations: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    places: Counter[str] = field(default_factory=Counter)
    """How often each named place was reached…"""
    deaths: Counter[str] = field(default_factory=Counter)
    """… and how often somebody died there."""
    violations: list[Violation] = field(default_factory=list)
    tail: str = ""

    @property
    def ok(self) -> bool:
        """Whether every check passed."""
        return not self.violations


class Simulation:
    """The phases of one run."""

    def __init__(
        self,
        loop: SimulatedLoop,
        trace: Trace,
        scenario: str,
        without: Collection[str] = (),
        migration: str = "",
        legacy: Legacy | None = None,
    ) -> None:
        """Both clusters of a migration get `migration`, and the second one also gets `legacy`."""
        rng = loop.random("shape")
        mix = MIXES.get(scenario, Mix())
        self._is_doomed = bool(migration) and legacy is None
        self.legacy: Legacy | None = None
        """The remains of the first cluster of a migration."""
        nodes, factor = rng.choice(((3, 3), (3, 3), (4, 3), (5, 3), (5, 5)))
        shards = rng.choice((2, 3, 4) if scenario in ("transactions", "backup") else (1, 2, 4))
        leases = True if scenario == "leases" else None
        spares = (
            rng.choice((2, 3, 4))
            if scenario == "members"
            else {"watches": 1, "everything": 2}.get(scenario, 0)
        )
        self.world = World(
            loop,
            trace,
            nodes=nodes,
            shards=shards,
            replication_factor=factor,
            leader_lease=leases,
            spares=spares,
            is_founded=legacy is None,
            clocks_keep_bound=bool(mix.holders),
            is_successor=legacy is not None,
        )
        self._is_light = mix.is_light
        self.world.think_time_factor = mix.think_time_factor
        if legacy is None and (mix.access or migration):
            authenticate_sdk_clients(self.world)
        self.rng = rng
        self.loop = loop
        self.scenario = scenario
        interval_s_mean = rng.choice((0.2, 0.5, 1.0) if mix.is_light else (0.1, 0.3, 1.0, 3.0))
        self.faults = Faults(self.world, scenario, without=without, interval_s_mean=interval_s_mean)
        clients = rng.choice((2, 4) if mix.is_light else (2, 4, 8, 12))
        steps_per_s = rng.choice((15.0, 30.0) if mix.is_light else (20.0, 60.0, 200.0))
        self.workload = Workload(self.world, clients=clients, pause_s_mean=clients / steps_per_s)
        self.transactions = TransactionWorkload(self.world, self.workload, always=mix.transactions)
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
        self.watchers = Watchers(self.world, clients=mix.watchers)
        self.holders = Holders(self.world, clients=mix.holders)
        self.backups = Backups(self.world, self.transactions, mix.backup_pause_s_mean)
        self.queues = Queues(self.world)
        optional: tuple[tuple[object, Background], ...] = (
            (mix.backup_pause_s_mean, self.backups),
            (mix.access, Revocations(self.world, lambda: self.faults.running)),
            (mix.access, Tenants(self.world)),
            (mix.queues, self.queues),
            (mix.small_disks, Hoarder(self.world)),
        )
        self._background = [workload for is_wanted, workload in optional if is_wanted]
        self._successor = legacy and Successor(
            self.world, legacy, migration == "import", self.holders, self.queues
        )
        self.releases = Releases(self.world, self.faults.operators)
        self.fault_time = rng.uniform(5.0, 20.0) + 10.0 * (scenario == "expiry")
        if scenario in MIGRATIONS:
            self.fault_time /= 2
        election_s = self.world.config.election.timeout_ms_max / 1000
        detection_s = self.world.config.failure_detection.timeout_ms_max / 1000
        # A snapshot on a connection that died is given up only by the keepalive.
        self.progress_bound = 10.0 + KEEPALIVE_S + 4 * election_s + detection_s
        self.progress_bound += self.world.config.transactions.push_after_ms / 1000

    async def run(self) -> None:
        """All phases."""
        with self.releases.installed() if self.scenario == "levels" else nullcontext():
            await self._run()

    async def _run(self) -> None:
        world = self.world
        log_to(world)
        for name in world.founders:
            world.outside(self.rng.uniform(0.0, 0.2), world.nodes[name].start)
        await world.sleep(self.rng.uniform(0.0, 3.0))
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
        if self.scenario == "levels":
            self.releases.start()
        faults = self.loop.create_task(self.faults.run(), name="faults")
        await world.sleep_unless_broken(self.fault_time)
        self.faults.running = False
        await faults
        if world.violations:
            return
        if self._is_doomed:
            await self._lose_cluster()
            return
        if self._successor is not None:
            self.faults.heal()  # A new cluster needs all its nodes once.
            await self._demand_progress("in the new cluster", [])
            await self._successor.finish(self.progress_bound)
        await self.releases.stop()
        dead = await self._break_off() or self._dead()
        world.note("", f"a majority is healed; dead: {dead}")
        self.faults.heal(dead)
        await self._demand_progress("with a majority healed", dead)
        if self.scenario == "members":
            await world.sleep(
                self.rng.choice((0.0, 8.0))
            )  # (Who comes back may not know anybody who leads by then.)
        world.note("", "all are healed")
        self.faults.heal()
        if self.scenario == "levels":
            await self.releases.finish(self.progress_bound)
        await self._demand_progress("with all healed", [])
        if self.scenario == "addresses":
            await self._demand_progress_without_calls_to_a_leader()
        await self._stop_clients()
        if self.scenario == "hot" and not world.violations:
            await check_hot_key(world)
        await self._converge()
        await self.watchers.stop(self.progress_bound)
        if not world.violations:
            await self._drain()
            await check_outcomes(world, self.workload)
            await self.sums.check()
        if not world.violations:
            last = await self.transactions.last_states()
            self._check_end()
            self._report(self.transactions.check(last))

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
        if self._is_light:  # One after the other, the many workloads would keep each other running for long.
            await asyncio.gather(*(stop() for stop in stops))
        else:
            for stop in stops:
                await stop()

    async def _lose_cluster(self) -> None:
        """Keep one of the last backups, and the tokens of clients that have seen later writes."""
        world = self.world
        self.faults.heal()
        client = SdkClient(world, "last watcher", self.loop.random("last watcher"))
        client.enter()
        until = self.loop.now + self.progress_bound
        while self.legacy is None and not world.violations:
            if self.loop.now > until:
                world.violate("progress", "the healed cluster gives no backup, or no watch")
            await world.sleep(0.2)
            if self.backups.files and self.backups.session_token:
                with suppress(KvError):
                    async with client.kv.watch(prefix=CHAIN, snapshot=True) as watch:
                        watched = {}
                        while (told := await watch.next(0.05)) is not None:
                            if isinstance(told, Change):
                                watched[told.key] = told.value
                        self.legacy = Legacy(
                            backup=self.rng.choice(self.backups.files[-3:]),
                            access_token=world.sdk_token,
                            session_token=self.backups.session_token,
                            watch_token=watch.resume_token,
                            watched=watched,
                            revisions=world.witness.revisions,
                            fencing_token=self.holders.fencing_token,
                            newest_in_queues=self.queues.newest,
                        )

    async def _break_off(self) -> list[str]:
        """Where members change: one of the changes is broken off before the majority is healed, and that is all that is ill."""
        if self.scenario != "members" or self.rng.random() < 0.3:
            return []
        self.faults.heal()
        await self.world.sleep(3.0)
        return (
            [] if self.faults.operators.misses_somebody else await self.faults.operators.break_off_a_change()
        )

    def _dead(self) -> list[str]:
        """A minority of every shard's replicas, lost disks counted."""
        count = (self.world.config.cluster.replication_factor - 1) // 2
        lost = [node.name for node in self.world.nodes.values() if node.lost or node.damage]
        others = [name for name, node in self.world.nodes.items() if name not in lost and node.belongs]
        return self.rng.sample(others, max(0, self.rng.randint(0, count) - len(lost)))

    # ---- progress and agreement -------------------------------------------------------------------------------------

    async def _demand_progress(self, when: str, dead: list[str]) -> None:
        nodes = self.world.nodes.items()
        through = [name for name, node in nodes if name not in dead and not node.lost and node.belongs]
        await demand_progress(self.world, when, through, self.progress_bound)

    async def _demand_progress_without_calls_to_a_leader(self) -> None:
        """Block all calls to the leader of shard 0: clients of the other nodes must be served again (invariant 4)."""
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
        while (different := disagreement(world) or unsettled(world)) and not world.violations:
            if self.loop.now - start > 2 * self.progress_bound:
                world.violate("agreement once all are healed", different)
                return
            await world.sleep(0.1)
        world.note("", f"agreed after {self.loop.now - start:.3f} s")
        # A log is cut when its shard is flushed, and what a snapshot needs is kept until it arrived, or its connection died.
        start = self.loop.now
        while (unbounded := self._unbounded_log()) and not world.violations:
            if self.loop.now - start > 2 * self.progress_bound:
                world.violate("the log is bounded", unbounded)
                return
            await self._demand_progress("once all agree", [])
            await world.sleep(world.config.storage.flush_interval_s + 3.0)

    async def _drain(self) -> None:
        """Nobody asks anything any more (but for copies that were long on their way): soon nothing waits."""
        start = self.loop.now
        while left := self.world.witness.bounds.undrained():
            if self.loop.now - start > self.progress_bound:
                self.world.violate("queues drain when nobody asks", left)
                return
            await self.world.sleep(0.1)

    def _unbounded_log(self) -> str:
        """A log that is longer than it need be; empty: none."""
        config = self.world.config
        for sim in self.world.live():
            assert sim.node is not None
            for shard, replica in sim.node.replicas.items():
                log = replica.raft.log
                # (What follows a snapshot that is on its way is kept until it has arrived.)
                floor = leader.snapshot_floor(replica.raft)
                kept_from = log.last_index if floor is None else min(floor, log.last_index)
                if kept_from - log.offset > config.replication.entries_retained + 50:
                    return f"{sim.name}, shard {shard}: {log.last_index - log.offset} entries"
            bound = 4 * (config.storage.memtable_size_bytes + config.storage.segment_size_bytes) + 256 * 1024
            if sim.node.core.wal.size_bytes > bound:
                return f"{sim.name}: {sim.node.core.wal.size_bytes} bytes of at most {bound}"
        return ""

    # ---- the checks -------------------------------------------------------------------------------------------------

    def _check_end(self) -> None:
        world = self.world
        workload = self.workload
        found: list[Violation] = []
        lost = [node.name for node in world.nodes.values() if node.lost]
        outcomes: dict[int, list[EventualWrite]] = {}
        for write in workload.eventual:
            outcome = workload.outcome_of(write)
            operation = write.operation
            # The node that lost its disk begins to count anew: its writes' ids name others', and one alone had them.
            doubtful = any(name in lost for name in write.operation_id.split(".")[1:2])
            if not doubtful:
                outcomes.setdefault(operation.shard, []).append(outcome)
            if operation.outcome == "pending":
                revision = (
                    outcome.revision if outcome.state is EventualState.APPLIED and not doubtful else None
                )
                if revision is None and operation.value is not None:
                    revision = world.witness.placed_values.get(operation.value)
                if (
                    revision is None
                    and write.operation_id
                    and outcome.state is EventualState.SUPERSEDED
                    and not doubtful
                ):
                    workload.history.fail(operation, "superseded")
                elif revision is None and operation.value is not None:
                    workload.history.fail(operation, "without a place at the end")
                else:
                    workload.history.unknown(operation, "eventual", revision=revision)
            elif operation.value is not None and operation.value in world.witness.placed_values:
                found.append(
                    Violation(
                        "definite means definite", f"{kind_of(operation)} took effect: {operation.note}"
                    )
                )
        for shard in range(world.config.cluster.shards):
            applied = [
                w for _, writes in sorted(world.witness.applied.get(shard, {}).items()) for w in writes
            ]
            found += check_eventual_contract(
                outcomes.get(shard, []), applied, horizons=world.witness.horizons.get(shard, ())
            )
            found += check_acknowledged_applied(
                (o for o in workload.history.operations if o.shard == shard and o.outcome == "ok"), applied
            )
        found += check_read_your_writes(world, workload)
        found += check_writes_follow_reads(world, workload)
        found += check_fates(world, workload)
        found += check_weak_reads(
            workload.weak_reads, workload.history.operations, world.witness.placed_values
        )
        found += world.witness.transaction_promises.check()
        found += check_revision_order(workload.history.operations)
        if not found:
            # (Keys of transactions are checked with all that happens to them.)
            mine = [o for o in workload.history.operations if not self.transactions.has(o.key)]
            report = check_linearizability(mine)
            world.counts["operations in linearizations"] += sum(key.operations for key in report.keys)
            found += [Violation("linearizability", str(failure)) for failure in report.failures]
        self._report(found)

    def _report(self, found: list[Violation]) -> None:
        for violation in found:
            self.world.violate(violation.rule, violation.message)


def check_weak_reads(
    reads: Sequence[WeakRead], operations: Sequence[Operation], placed: Mapping[bytes, int]
) -> list[Violation]:
    """Whatever level a read has, it shows what somebody wrote to the key, where the log has it. `placed`: the places of
    eventual writes, by value."""
    writers = {operation.value: operation for operation in operations if operation.kind is Kind.PUT}
    found = []
    for read in reads:
        writer = writers.get(read.value)
        if writer is None or writer.key != read.key:
            found.append(Violation("a value was written by somebody", str(read)))
            continue
        if writer.outcome is Outcome.FAILED and not writer.note.startswith(("superseded", "without a place")):
            found.append(Violation("definite means definite", f"{read}: {writer.answer()}"))
        place = placed.get(read.value, writer.revision if writer.outcome is Outcome.OK else None)
        if not read.tentative and place is not None and place != read.revision:
            found.append(
                Violation("a read tells the revision of what it shows", f"{read}, written at {place}")
            )
    return found


def simulate(
    seed: int | str,
    scenario: str = "mixed",
    *,
    sink: TextIO | None = None,
    tail: int = 200,
    without: Sequence[str] = (),
) -> Result:
    """Runs one seed. Never raises for what the cluster did; everything is in the result.

    `without`: kinds of faults, and parts of the clients' work ("transactions"), that are left out; it is another run then.
    """
    result = Result(str(seed), scenario, tuple(without))
    started = time.perf_counter()
    migration = migration_of(scenario, seed)
    simulation = partial(Simulation, migration=migration)
    phases = Founding if scenario == "founding" else Filling if scenario == "space" else simulation
    name = f"{scenario}/{seed}"
    first = _run_cluster(result, name, lambda loop, trace: phases(loop, trace, scenario, without), sink, tail)
    if migration and result.ok:
        second = partial(simulation, scenario=scenario, without=without, legacy=first.legacy)
        _run_cluster(result, f"{name}/successor", second, sink, tail)
    result.real_s = time.perf_counter() - started
    return result


def _run_cluster(
    result: Result, name: str, phases: Callable[[SimulatedLoop, Trace], Any], sink: TextIO | None, tail: int
) -> Any:
    """Run the phases of one cluster on a loop of its own, add what happened to `result`, and return the phases."""
    kept: list[tuple[Simulation | Founding | Filling, Trace]] = []

    async def main(loop: SimulatedLoop) -> None:
        trace = Trace(lambda: loop.now, sink=sink)
        if result.trace_hash:
            trace.event(
                "", f"a new cluster replaces the lost one, whose trace has the hash {result.trace_hash}"
            )
        simulation = phases(loop, trace)
        kept.append((simulation, trace))
        try:
            with simulated_sdk(simulation.world):
                await simulation.run()
        finally:
            result.trace_hash = trace.hash()
            result.simulated_s += loop.now
            result.steps += loop.steps
            gc.collect()  # What a task died of is told when the task is gone; some are held by what they died of.
            unhandled = [line for line in loop.unhandled if "PowerCut" not in line]
            for line in unhandled[:5]:
                simulation.world.violate("no error goes unnoticed", line)
            loop.unhandled.clear()
            simulation.world.over = True

    fuzz = _fuzz(result.seed)
    try:
        # (Where all clients want one key, small bounds would refuse most of them.)
        with nullcontext() if result.scenario == "hot" else small_bounds(random.Random(f"{name}/bounds")):
            run(lambda loop: main(loop), seed=name, until=600.0, steps_max=STEPS_MAX, strict=False, fuzz=fuzz)
    except SimulationError as error:
        result.violations.append(Violation("the run ends", str(error)[:3000]))
    except Exception as error:
        import traceback

        result.violations.append(Violation("the harness works", "".join(traceback.format_exception(error))))
    finally:
        forget_configured_loggers()
    if kept:
        simulation, trace = kept[0]
        world = simulation.world
        result.violations += world.violations
        result.faults += world.faults + world.network.faults
        result.counts.update({**world.counts, FAST_PATH: world.network.messages[FAST_PATH]})
        result.places += world.places.reached
        result.deaths += world.places.deaths
        if nameless := unlisted(result.places):
            result.violations.append(Violation("the harness works", f"add to `places.PLACES`: {nameless}"))
        for operation in simulation.workload.history.operations:
            result.operations[str(operation.outcome)] += 1
        if result.violations:
            result.tail = trace.tail(tail)
    return kept[0][0] if kept else None


def _fuzz(seed: int | str) -> bool:
    return random.Random(f"{seed}/fuzz").random() < 0.3


__all__ = ["Result", "simulate"]
