"""Measure how long strong writes are unavailable after the leader of a busy shard is killed.

Closed-loop writers put new keys through the SDK, half of them to one shard, whose leader is repeatedly killed
with SIGKILL. An outage lasts from the kill until a write to that shard that began after the kill is
acknowledged. The node restarts and catches up before the next kill. The median outage must be under 2 s, and
no acknowledged write may be lost.

Example:
    python -m benchmarks failover --kills 20
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import time

import kvclient
from benchmarks.measure import machine, summary, verdict
from benchmarks.systems import Kvnode
from kvctl.demo.checks import Checks
from kvctl.playground.cluster import Playground

MEDIAN_S_MAX = 2.0
BUSY = b"{busy}"


class Load:
    """Closed-loop writers that record the start and end time of every acknowledged write."""

    def __init__(self, client: kvclient.AsyncClient, writers: int) -> None:
        self.client = client
        self.writers = writers
        self.acked: dict[bytes, tuple[float, float]] = {}
        self.unknown = 0
        self.failed = 0
        self.stopped = False

    async def run(self) -> None:
        """Write until `stopped` is set."""
        await asyncio.gather(*(self._write(number) for number in range(self.writers)))

    async def _write(self, writer: int) -> None:
        tag = BUSY if writer % 2 == 0 else b""
        for count in itertools.count():
            if self.stopped:
                return
            key = f"load/{writer}/{count}".encode() + tag
            began = time.monotonic()
            try:
                await self.client.put(key, key, timeout=10)
            except kvclient.OutcomeUnknown:
                self.unknown += 1
            except kvclient.KvError:
                self.failed += 1
            else:
                self.acked[key] = began, time.monotonic()
            await asyncio.sleep(0.002)

    async def first_after(self, moment: float) -> float:
        """Return the seconds from `moment` until the busy shard acknowledges a write that began after it."""
        while True:
            ends = [end for key, (began, end) in self.acked.items() if began >= moment and BUSY in key]
            if ends:
                return min(ends) - moment
            await asyncio.sleep(0.005)

    def gap_s(self, since: float, until: float) -> float:
        """Return the longest time in the given window in which the busy shard acknowledged nothing."""
        ends = sorted(end for key, (_, end) in self.acked.items() if BUSY in key and since <= end <= until)
        return max(later - earlier for earlier, later in itertools.pairwise([since, *ends, until]))


async def run(playground: Playground, kills: int, writers: int) -> int:
    """Run the measurement, print the results, and return the exit code."""
    outages: list[float] = []
    gaps: list[float] = []
    restarts: list[float] = []
    checks = Checks(playground)
    async with kvclient.connect(playground.uri) as client:
        load = Load(client, writers)
        task = asyncio.create_task(load.run())
        await load.first_after(time.monotonic())
        shard = (await client.locate(BUSY)).shard
        for number in range(kills):
            topology = await asyncio.to_thread(checks.topology)
            victim = topology.shards[shard].leader
            killed_at = time.monotonic()
            await asyncio.to_thread(playground.kill, victim)
            outage_s = await asyncio.wait_for(load.first_after(killed_at), 30)
            await asyncio.sleep(0.5)
            gap_s = load.gap_s(killed_at, time.monotonic())
            began = time.monotonic()
            await asyncio.to_thread(playground.start, victim)
            await asyncio.to_thread(playground.wait_caught_up, victim)
            await asyncio.to_thread(playground.wait_serving)
            restart_s = time.monotonic() - began
            outages.append(outage_s)
            gaps.append(gap_s)
            restarts.append(restart_s)
            took = f"writes after {outage_s:.3f} s, longest gap {gap_s:.3f} s, back after {restart_s:.2f} s"
            print(f"kill {number + 1:2} of {victim}: {took}", flush=True)
        load.stopped = True
        await task
        present = {item.key async for item in client.range(prefix="load/", keys_only=True, timeout=20)}
    lost = [key for key in load.acked if key not in present]
    equal, _ = await asyncio.to_thread(checks.wait_for_convergence, playground.shards)
    print(machine())
    print(summary("kill to first acknowledged write", outages, "s"))
    print(summary("longest gap in the busy shard", gaps, "s"))
    print(summary("start to caught up and serving", restarts, "s"))
    print(
        f"{len(load.acked):,} writes acknowledged, {load.unknown} with unknown outcome, {load.failed} failed"
    )
    median_s = statistics.median(outages)
    return verdict(
        {
            f"the median of {kills} outages, {median_s:.2f} s, is under {MEDIAN_S_MAX} s": median_s
            < MEDIAN_S_MAX,
            f"no acknowledged write is lost ({len(lost)} lost)": not lost,
            "all replicas of all shards agree": equal == playground.shards,
        }
    )


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--writers", type=int, default=16)


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    with Kvnode(options.python) as kvnode:
        return asyncio.run(run(kvnode.playground, options.kills, options.writers))
