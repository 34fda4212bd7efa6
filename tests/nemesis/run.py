"""Runs real nodes under random faults: `python -m tests.nemesis.run --minutes 2 --seed 7`.

A run starts a cluster, the clients of all workloads and the nemesis. After all faults are healed, every shard
must accept a strong write and every workload must make progress within a time limit. Then the history is
checked. The exit code is 0 if the run passes, 1 if it fails, and 2 for invalid arguments.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import kvclient
from kvclient import Credentials
from kvcommon.auth_channel import authenticated
from kvcommon.hashing import shard_of
from kvcommon.transport import async_channel
from kvctl.playground.cluster import Playground
from tests.support import harness, secured
from tests.support.cluster import create_cluster

from .admin_ops import RotateCertificates
from .check import format_report
from .checker import WORKLOADS, check_history
from .faults import INJECTED_FAULTS, FaultTarget, Partition
from .keyspace import Keyspace
from .kinds import FAULTS, faults_for
from .nemesis import execute, heal_all, kill_repeatedly, schedule
from .owners import SITE
from .record import History, Recorder
from .split import Split
from .summary import progress
from .workload import Client, Failure, Workload, pinned

PROGRESS_S_MAX = 30.0
"""The time after healing within which every shard and every workload must make progress.

Elections, recovery and pushing a transaction each take a few seconds.
"""
PROGRESS_OPS = 10
"""The number of operations of each workload that must succeed after healing."""
AGREEMENT_S_MAX = 45.0
CLOSING_S_MAX = 30.0
"""The time for the clients to finish their last operations, whose timeouts are much shorter."""
NODES_MAX = 5
PARTITION_MINUTES_MAX = 59
"""Nodes reject an injected fault that lasts more than an hour."""
INJECTED_KINDS = [*(fault.kind for fault in INJECTED_FAULTS), Split.kind]
"""The faults that need the nodes' fault injection service."""


@dataclass(frozen=True)
class Plan:
    """The parameters of a run."""

    seconds: float
    seed: str
    directory: Path
    nodes: int = 3
    shards: int = 4
    faults: Sequence[str] = tuple(faults_for(WORKLOADS))
    workloads: Sequence[str] = tuple(WORKLOADS)
    report_every_s: float = 10.0
    settings: dict[str, Any] = field(default_factory=dict)
    kills: int = 0
    """If this is positive, a series of that many kills replaces the schedule, and `seconds` should be 0."""
    partition_s: float = 0.0
    """The time for which one node is cut off before the series of kills."""

    @property
    def history_path(self) -> Path:
        """The path of the history file."""
        return self.directory / "history.jsonl"


async def run(plan: Plan) -> tuple[History, list[Failure]]:
    """Run the plan and return its history and failures. The nodes are stopped, but their files stay."""
    plan.directory.mkdir(parents=True, exist_ok=True)
    settings: dict[str, Any] = {**harness.SMALL_STORAGE, "storage.flush_interval_s": 3.0, **plan.settings}
    if plan.partition_s or any(kind in plan.faults for kind in INJECTED_KINDS):
        settings["faults.enabled"] = True
    if has_tls := RotateCertificates.kind in plan.faults:
        settings |= secured.SETTINGS
    cluster = create_cluster(
        plan.directory / "cluster", plan.nodes, plan.shards, settings, etcd=Keyspace.name in plan.workloads
    )
    header = {
        "seed": plan.seed, "seconds": plan.seconds, "nodes": plan.nodes, "shards": plan.shards,
        "workloads": list(plan.workloads), "faults": list(plan.faults), "transport": harness.TRANSPORT,
        "partition_s": plan.partition_s,
    }  # fmt: skip
    try:
        with (
            secured.as_admin(secured.certify(cluster)) if has_tls else nullcontext(),
            plan.history_path.open("w") as file,
        ):
            await asyncio.to_thread(cluster.up)
            recorder = Recorder(file, header)
            try:
                await _Run(plan, cluster, recorder).run_phases()
            finally:
                recorder.end()
    finally:
        await asyncio.to_thread(cluster.down, timeout_s=10)
    return recorder.history, await asyncio.to_thread(check_history, recorder.history)


class _Run:
    """The phases of a run: faults, healing, progress and final reads."""

    def __init__(self, plan: Plan, cluster: Playground, recorder: Recorder) -> None:
        self.plan = plan
        self.cluster = cluster
        self.recorder = recorder
        self.workloads: list[Workload] = [WORKLOADS[name](recorder) for name in plan.workloads]
        self.target = FaultTarget(cluster, recorder)

    async def run_phases(self) -> None:
        """Run all phases in order."""
        stop = asyncio.Event()
        healed = asyncio.Event()
        async with AsyncExitStack() as stack:
            stack.callback(self.target.close)
            clients = {
                workload.name: [await self._client(stack, workload, n) for n in range(workload.clients)]
                for workload in self.workloads
            }
            connect = partial(self._channel, stack)
            nodes = [pinned(name, connect(address)) for name, address in self.target.addresses.items()]
            for workload in self.workloads:
                workload.nodes = nodes
                await workload.prepare(self.cluster, connect)
            tasks = [
                asyncio.create_task(workload.run(c, stop))
                for workload in self.workloads
                for c in clients[workload.name]
            ]
            # The pinned reads end with the faults. They do not wait for responses, so on a slow machine they
            # would take most of this process's time from the clients that must then make progress.
            tasks += [
                asyncio.create_task(
                    workload.run_pinned(
                        node, random.Random(f"{self.plan.seed}/{workload.name} at {node.name}"), healed
                    )
                )
                for workload in self.workloads
                for node in nodes
                if workload.reads_at_nodes
            ]
            helpers = [asyncio.create_task(self._report(stop)), asyncio.create_task(self.target.watch(stop))]
            try:
                await self._faults(tasks + helpers, clients)
                await heal_all(self.target)
                healed.set()
                await self._demand_progress(clients)
                stop.set()
                await asyncio.wait_for(asyncio.gather(*tasks, *helpers), CLOSING_S_MAX)
            finally:
                stop.set()
                for task in (*tasks, *helpers):
                    task.cancel()
                await asyncio.gather(*tasks, *helpers, return_exceptions=True)
            for workload in self.workloads:
                await workload.resolve_writes(clients[workload.name][0])
            # Wait for the replicas to agree. One node may report a write as applied before another has
            # applied it, and writes with an unknown outcome were not polled at all.
            await self._await_agreement()
            for workload in self.workloads:
                await workload.finish(clients[workload.name][0])

    async def _client(self, stack: AsyncExitStack, workload: Workload, number: int) -> Client:
        name = f"{workload.name}-{number}"
        kv = await stack.enter_async_context(harness.connect(self.cluster))
        return Client(name, kv, random.Random(f"{self.plan.seed}/{name}"))

    def _channel(self, stack: AsyncExitStack, address: str) -> Any:
        options = [("grpc.max_reconnect_backoff_ms", 500)]
        channel = authenticated(
            partial(async_channel, harness.TRANSPORT, address, options), address, Credentials.of_environment()
        )
        stack.push_async_callback(channel.close)
        return channel

    async def _faults(self, tasks: Sequence[asyncio.Task[None]], clients: dict[str, list[Client]]) -> None:
        """Run the nemesis as planned. A task that exits early is a harness bug and ends the run."""
        stop = asyncio.Event()
        plan = self.plan
        if plan.kills:
            nemesis = asyncio.create_task(self._partition_and_kill(clients))
            waiting = nemesis
        else:
            planned = schedule(plan.seed, plan.seconds, list(self.target.addresses), list(plan.faults))
            nemesis = asyncio.create_task(execute(self.target, planned, stop))
            waiting = asyncio.create_task(asyncio.sleep(plan.seconds))
        try:
            await asyncio.wait((waiting, *tasks), return_when=asyncio.FIRST_COMPLETED)
            waiting.cancel()
            stop.set()
            await asyncio.wait([nemesis])
        finally:
            stop.set()
            if not nemesis.done():
                nemesis.cancel()
                await asyncio.gather(nemesis, return_exceptions=True)
        for task in tasks:
            if task.done():
                task.result()
                raise RuntimeError(f"{task} ended before the run did")
        nemesis.result()

    async def _partition_and_kill(self, clients: dict[str, list[Client]]) -> None:
        """Run the long partition, if any, before the kills, because a restart clears injected faults."""
        await_progress = partial(self._demand_progress, clients)
        if self.plan.partition_s:
            await await_progress()
            await Partition([SITE], self.plan.partition_s).run(self.target, -1)
        await kill_repeatedly(self.target, self.plan.seed, self.plan.kills, await_progress)

    async def _report(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            try:
                await asyncio.wait_for(stop.wait(), self.plan.report_every_s)
            except TimeoutError:
                print(progress(self.recorder.history, self.recorder.now()), flush=True)

    async def _demand_progress(self, clients: dict[str, list[Client]]) -> None:
        """Require that every shard accepts a strong write and that every workload makes progress."""
        kv = next(iter(clients.values()))[0].kv
        ops = self.recorder.history.ops
        began = time.monotonic()
        before = len(ops)
        shards = self.target.shards

        async def write_to_shard(shard: int) -> None:
            key = next(key for n in range(10_000) if shard_of(key := b"progress/%d" % n, shards) == shard)
            last: kvclient.KvError | None = None
            while time.monotonic() - began < PROGRESS_S_MAX:
                try:
                    await kv.put(key, "x", timeout=5)
                    return
                except kvclient.KvError as error:
                    last = error
                    await asyncio.sleep(0.05)
            self.recorder.finding(
                f"shard {shard} accepted no strong write for {PROGRESS_S_MAX:.0f} s after healing: {last}"
            )

        async def await_workload_progress(workload: Workload) -> None:
            while (count := sum(map(workload.is_progress, ops[before:]))) < PROGRESS_OPS:
                if time.monotonic() - began >= PROGRESS_S_MAX:
                    self.recorder.finding(
                        f"workload {workload.name} completed only {count} of {PROGRESS_OPS} operations in "
                        f"{PROGRESS_S_MAX:.0f} s after healing"
                    )
                    return
                await asyncio.sleep(0.05)

        await asyncio.gather(*map(write_to_shard, range(shards)))
        seconds = time.monotonic() - began
        self.recorder.fault(
            "heal", -1, "note", [], f"every shard accepts strong writes {seconds:.1f} s after healing"
        )
        await asyncio.gather(*map(await_workload_progress, self.workloads))

    async def _await_agreement(self) -> None:
        """Wait until all replicas have the same state and no eventual write is pending."""
        began = time.monotonic()
        try:
            await asyncio.to_thread(harness.await_agreement, self.cluster, AGREEMENT_S_MAX)
        except AssertionError as error:
            self.recorder.finding(f"replicas do not agree: {error}")
        else:
            self.recorder.fault(
                "heal", -1, "note", [], f"all replicas agree after {time.monotonic() - began:.1f} s"
            )


def _names(known: Sequence[str], what: str) -> Any:
    def parse(text: str) -> list[str]:
        names = [name.strip() for name in text.split(",") if name.strip()]
        if wrong := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(
                f"unknown {what}: {', '.join(wrong)}; choose from {', '.join(known)}"
            )
        return names

    return parse


def _arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.nemesis.run", description=__doc__)
    parser.add_argument(
        "--minutes", type=float, default=2.0, help="the duration of the faults, excluding the final checks"
    )
    parser.add_argument(
        "--kills", type=int, default=0, help="kill this many processes, instead of --minutes of --faults"
    )
    parser.add_argument(
        "--partition-minutes",
        type=float,
        default=0.0,
        help=f"cut off {SITE} for this long before the --kills",
    )
    parser.add_argument(
        "--seed",
        default="",
        help="the seed for the nemesis and the clients; default: random",
    )
    parser.add_argument("--nodes", type=int, default=3, choices=range(3, NODES_MAX + 1))
    parser.add_argument("--shards", type=int, help="default: 1 for a quarter of the seeds, and otherwise 4")
    kinds = _names(list(FAULTS), "fault")
    parser.add_argument(
        "--faults",
        type=kinds,
        help=f"any of {','.join(FAULTS)}, or empty for none; default: all that the workloads tolerate, "
        "but split only for half of the seeds",
    )
    workloads = _names(list(WORKLOADS), "workload")
    parser.add_argument(
        "--workloads", type=workloads, default=list(WORKLOADS), help=f"any of {','.join(WORKLOADS)}"
    )
    parser.add_argument(
        "--out", type=Path, help="directory for history and nodes; default: build/nemesis/SEED"
    )
    parser.add_argument(
        "--keep", action="store_true", help="keep the nodes' data and logs even if the run passes"
    )
    parser.add_argument("--plan", action="store_true", help="only print the schedule of faults")
    given = parser.parse_args(arguments)
    if given.partition_minutes and not (given.kills and 0 < given.partition_minutes <= PARTITION_MINUTES_MAX):
        parser.error(f"--partition-minutes needs --kills, and must be from 0 to {PARTITION_MINUTES_MAX}")
    return given


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line, and return its exit code."""
    given = _arguments(arguments)
    seed = given.seed or f"{random.randrange(1 << 32)}"
    if given.kills:
        given.minutes = 0
        given.faults = []
    elif given.faults is None:
        given.faults = faults_for(given.workloads)
        if random.Random(f"{seed}/split").random() < 0.5:  # Otherwise no long run would keep few shards.
            given.faults.remove(Split.kind)
    directory = given.out or Path("build/nemesis") / seed
    if given.plan:
        for planned in schedule(
            seed, given.minutes * 60, [f"n{n + 1}" for n in range(given.nodes)], given.faults
        ):
            fault = planned.fault
            nodes = ",".join(fault.nodes)
            facts = fault.facts or ""
            print(f"{planned.at_s:7.1f} s  {fault.kind:<14} {nodes:<9} {fault.duration_s:4.1f} s  {facts}")
        return 0
    if (directory / "cluster").exists():
        print(
            f"{directory} holds an earlier run: remove it, or name another directory with --out",
            file=sys.stderr,
        )
        return 2
    plan = Plan(
        given.minutes * 60,
        seed,
        directory,
        given.nodes,
        given.shards or random.Random(f"{seed}/shards").choice((1, 4, 4, 4)),
        given.faults,
        given.workloads,
        kills=given.kills,
        partition_s=given.partition_minutes * 60,
    )
    length = f"{given.kills} kills" if given.kills else f"{given.minutes:g} minutes"
    print(f"seed {seed}: {given.nodes} nodes, {plan.shards} shards, {length}; files: {directory}")
    print("operations per workload: completed / failed / unknown", flush=True)
    history, failures = asyncio.run(_until_signal(plan))
    locations = f"history: {plan.history_path}"
    if failures or given.keep:
        locations += f"; the nodes' logs: {directory}/cluster/*/log.jsonl"
    else:
        shutil.rmtree(directory / "cluster")
    print(format_report(history, failures, locations))
    return 1 if failures else 0


async def _until_signal(plan: Plan) -> tuple[History, list[Failure]]:
    """Run the plan, and treat SIGTERM like Ctrl-C so that the nodes are stopped."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return await run(plan)


if __name__ == "__main__":
    sys.exit(main())
