"""Measure the CPU time that `kvctl bench` itself spends per operation, using a stub client.

The first line of the output is a baseline without the load generator. At low rates, most of the time goes
into waking up. Everything runs in this process, so `--python` has no effect.

Example:
    python -m benchmarks generator
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import random
import time
from typing import Any

from benchmarks.measure import machine
from kvctl.bench.operations import Operations
from kvctl.bench.plan import Plan
from kvctl.bench.precise_loop import precise_loop
from kvctl.bench.runner import Runner
from kvctl.bench.samples import SampleBuffer
from kvctl.bench.schedule import ClosedLoop, OpenLoop, poisson
from kvctl.bench.workload import Workload

CALLERS = 64
OPERATIONS = 100_000
RATES = {1_000: 3_000, 5_000: 15_000, 20_000: 60_000, 1_000_000: OPERATIONS}
"""The number of operations to run at each rate. The last rate is more than one process can generate."""


class InstantClient:
    """A stub for the SDK client that responds in the next iteration of the event loop."""

    async def get(self, key: bytes, **_: Any) -> bytes:
        """Return the key as its own value."""
        await asyncio.sleep(0)
        return key

    async def put(self, key: bytes, value: bytes, **_: Any) -> None:
        """Discard the write."""
        await asyncio.sleep(0)


def plan(distribution: str) -> Plan:
    """Return the plan of the default load with the given key distribution."""
    return Plan(
        url="",
        transport="",
        timeout_s=5.0,
        rate=None,
        arrivals="poisson",
        concurrency=CALLERS,
        duration_s=math.inf,
        operations=OPERATIONS,
        warmup_s=0.0,
        processes=1,
        clients=1,
        mix={"read": 0.9, "write": 0.1},
        keys=10_000,
        distribution=distribution,
        zipf_theta=0.99,
        value_size_bytes_min=100,
        value_size_bytes_max=100,
        read_consistency="strong",
        max_staleness_s=None,
        write_consistency="strong",
        acks=None,
        prefix=b"bench/",
        load=False,
        clean=False,
        seed=1,
        interval_s=1.0,
        traces="",
        sample_ratio=0.0,
    )


async def bare() -> float:
    """Return the CPU microseconds per call without the load generator."""
    client: Any = InstantClient()

    async def call() -> None:
        for _ in range(OPERATIONS // CALLERS):
            await client.get(b"bench/00000000", consistency=None, max_staleness=None)

    began = time.process_time()
    await asyncio.gather(*(call() for _ in range(CALLERS)))
    return (time.process_time() - began) / OPERATIONS * 1e6


def runner(planned: Plan, callers: int) -> Runner:
    """Return a runner with `callers` callers that use the stub client."""
    workload = Workload(planned, 0)
    client: Any = InstantClient()
    return Runner([client] * callers, workload.kind, Operations(planned, workload).by_kind)


async def closed_loop(distribution: str) -> float:
    """Return the CPU microseconds per operation in a closed loop."""
    planned = plan(distribution)
    callers = runner(planned, CALLERS)
    samples = SampleBuffer(planned.mix)
    began = time.process_time()
    await callers.run(ClosedLoop(asyncio.get_running_loop(), math.inf, OPERATIONS), samples)
    return (time.process_time() - began) / OPERATIONS * 1e6


async def open_loop(rate: int, operations: int) -> tuple[float, str]:
    """Return the CPU microseconds per operation in an open loop, and a description of its wake-up delay."""
    planned = plan("uniform")
    loop = asyncio.get_running_loop()
    callers = runner(planned, 1_024)
    samples = SampleBuffer(planned.mix)
    schedule = OpenLoop(loop, itertools.islice(poisson(loop.time(), rate, random.Random(1)), operations))
    began = time.process_time()
    await callers.run(schedule, samples)
    spent = (time.process_time() - began) / operations * 1e6
    late = sorted(schedule.wakeup_delays_s)
    return spent, f"wakes {late[len(late) // 2] * 1e6:.0f} µs late (p50)" if late else "never idle"


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    loop = precise_loop()
    print(machine())
    print(f"bare loop                      {loop.run_until_complete(bare()):6.1f} µs per operation")
    for distribution in ("uniform", "zipf", "latest", "hotspot"):
        print(f"closed loop, {distribution:17} {loop.run_until_complete(closed_loop(distribution)):6.1f} µs")
    for rate, operations in RATES.items():
        spent, late = loop.run_until_complete(open_loop(rate, operations))
        print(f"open loop, {rate:9,}/s         {spent:6.1f} µs, {late}")
    loop.close()
    return 0
