"""Measure a split of the shards against its targets.

`pause` splits one shard into six while callers put random keys through the SDK as fast as they can. No put
may fail or take 0.5 s, and the throughput during the copy of the largest store must be 70 % of that before.

`grow` gives each node the same small CPU quota, so that the nodes stand for separate machines. It measures
strong puts on three nodes with one shard, grows the cluster to nine nodes with 18 shards, and measures again.
The throughput must double. Three etcd nodes run under the same quota. This part needs root, the cpu
controller of cgroup v1, and enough cores for nine quotas and the load generator.

Example:
    python -m benchmarks split --keys 10000 2000000
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import kvclient
from benchmarks.measure import kvctl, machine, summary, verdict
from benchmarks.storage import fill, key
from benchmarks.systems import PUT_STRONG, Etcd, Kvnode, System, etcd_program
from kvapi.v1 import cluster_pb2, cluster_pb2_grpc
from kvcommon.portable import CGROUPS

DEFAULTS = {"rounds": 3, "callers": 64, "seconds": 15.0}
VALUE = bytes(100)
SHARDS = 6
PAUSE_S_MAX = 0.5
COPY_SHARE_MIN = 0.7
GROWN_NODES = 9
GROWTH_MIN = 2.0
QUOTA_PERIOD_US = 20_000
CONNECTIONS = 18
IN_FLIGHT = 57
"""The calls on each connection, which makes about 1,024 callers."""


def split(kvnode: Kvnode, shards: int) -> None:
    """Split the shards, and return when the first node has switched."""
    with kvnode.channel(kvnode.addresses[0]) as channel:
        cluster = cluster_pb2_grpc.ClusterStub(channel)
        cluster.ChangeMembers(cluster_pb2.ChangeMembersRequest(shards=shards), timeout=30)
        while len(cluster.Topology(cluster_pb2.TopologyRequest(), timeout=30).shards) < shards:
            if error := cluster.SplitStatus(cluster_pb2.SplitStatusRequest(), timeout=30).error:
                raise SystemExit(f"the split was cancelled: {error}")
            time.sleep(0.2)


async def split_under_load(kvnode: Kvnode, keys: int, options: argparse.Namespace) -> dict[str, bool]:
    """Put keys before, during and after a split, and return which bounds hold."""
    waits: dict[str, list[float]] = {phase: [] for phase in ("warm-up", "before", "during", "after")}
    errors: list[kvclient.KvError] = []
    phase = "warm-up"
    is_running = True

    async def write(rng: random.Random) -> None:
        while is_running:
            began = time.monotonic()
            try:
                await client.put(key(rng.randrange(keys)), VALUE)
            except kvclient.KvError as error:
                errors.append(error)
            waits[phase].append(time.monotonic() - began)

    rates = {}
    async with kvclient.connect(kvnode.playground.uri) as client:
        callers = asyncio.gather(*(write(random.Random(number)) for number in range(options.callers)))
        for phase, durations in waits.items():
            began = time.monotonic()
            await (
                asyncio.to_thread(split, kvnode, SHARDS)
                if phase == "during"
                else asyncio.sleep(options.seconds)
            )
            seconds = time.monotonic() - began
            rates[phase] = len(durations) / seconds
            print(
                f"{keys:,} keys, {phase}: {rates[phase]:,.0f} puts/s for {seconds:.1f} s, "
                f"the longest took {max(durations):.3f} s",
                flush=True,
            )
        is_running = False
        await callers
    longest_s = max(waits["during"] + waits["after"])
    share = rates["during"] / rates["before"]
    claims = {
        f"{keys:,} keys: no put fails ({len(errors)} failed)": not errors,
        f"{keys:,} keys: no put waits for {PAUSE_S_MAX} s ({longest_s:.3f} s)": longest_s < PAUSE_S_MAX,
    }
    if keys == max(options.keys):
        claims[f"{keys:,} keys: the copy leaves {COPY_SHARE_MIN:.0%} ({share:.0%})"] = share >= COPY_SHARE_MIN
    return claims


def pause(options: argparse.Namespace) -> dict[str, bool]:
    """Split a new cluster for each number of keys."""
    claims: dict[str, bool] = {}
    for keys in options.keys:
        with Kvnode(options.python) as kvnode:
            fill(kvnode, range(keys), VALUE)
            claims |= asyncio.run(split_under_load(kvnode, keys, options))
    return claims


@contextmanager
def cpu_quotas(pids: Sequence[int], cores: float) -> Iterator[None]:
    """Limit each process to this many cores."""
    parent = CGROUPS / "cpu"
    with ExitStack() as cleanup:
        for pid in pids:
            group = parent / f"kvnode-bench-{os.getpid()}-{pid}"
            group.mkdir()
            cleanup.callback(group.rmdir)
            (group / "cpu.cfs_period_us").write_text(str(QUOTA_PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(round(cores * QUOTA_PERIOD_US)))
            (group / "cgroup.procs").write_text(str(pid))
            cleanup.callback((parent / "cgroup.procs").write_text, str(pid))
        yield


def puts_under_quota(label: str, system: System, options: argparse.Namespace) -> float:
    """Print the strong puts per second, and return their median."""
    with cpu_quotas(system.pids, options.cores):
        reports = [
            system.load(PUT_STRONG, CONNECTIONS, IN_FLIGHT, options.seconds, len(VALUE))
            for _ in range(options.rounds)
        ]
    rates = [report["per_second"] for report in reports]
    print(summary(label, rates, "puts/s"), f"; failed calls: {[each['bad'] for each in reports]}", flush=True)
    return float(statistics.median(rates))


def grow(options: argparse.Namespace) -> dict[str, bool]:
    """Compare three nodes with the nine to which they have grown, and with etcd."""
    with Kvnode(options.python) as kvnode:
        before = puts_under_quota("3 nodes, 1 shard", kvnode, options)
        for _ in range(GROWN_NODES - len(kvnode.pids)):
            kvctl(kvnode.playground, "cluster", "add")
        kvctl(kvnode.playground, "split", 2 * GROWN_NODES, "--yes", "--wait")
        kvnode.wait_for_preferred_leaders()
        after = puts_under_quota(f"{GROWN_NODES} nodes, {2 * GROWN_NODES} shards", kvnode, options)
    if program := etcd_program():
        with Etcd(program) as etcd:
            puts_under_quota(f"etcd {etcd.version}, 3 nodes", etcd, options)
    return {f"growing doubles the puts ({after / before:.2f} times)": after >= GROWTH_MIN * before}


PARTS = {part.__name__: part for part in (pause, grow)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--keys", nargs="+", type=int, default=[10_000, 2_000_000], help="the store sizes")
    parser.add_argument("--cores", type=float, default=0.15, help="the CPU quota of a node (default: 0.15)")


def main(options: argparse.Namespace) -> int:
    """Run the measurements that the command line names, or all of them."""
    print(machine())
    claims: dict[str, bool] = {}
    for name in options.only:
        claims |= PARTS[name](options)
    return verdict(claims)
