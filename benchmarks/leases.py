"""Measure the cost of key expiry, leases and locks.

Lock handover is compared with etcd and redis-py if they are installed.

Example:
    python -m benchmarks leases --only hand-over waiters lateness mass leases --leases 100000
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import importlib.util
import os
import shutil
import statistics
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

import uvloop

import kvclient
from benchmarks.measure import machine
from benchmarks.systems import PUT_STRONG, Etcd, Kvnode, etcd_program, field, fields_of
from kvapi.v1 import cluster_pb2_grpc, observability_pb2
from kvcommon.transport import async_channel
from kvctl.playground.daemons import reserved_base_port

Locker = Callable[[int], AbstractAsyncContextManager[Any]]
"""Returns the lock for contender 0 or 1."""


def spread(seconds: Sequence[float]) -> str:
    """Format the minimum, median, p99 and maximum of durations in milliseconds."""
    percentiles = statistics.quantiles(seconds, n=100, method="inclusive")
    return (
        f"min {min(seconds) * 1e3:.1f}, p50 {percentiles[49] * 1e3:.1f}, "
        f"p99 {percentiles[98] * 1e3:.1f}, max {max(seconds) * 1e3:.1f} ms"
    )


async def metric(system: Kvnode, name: str) -> list[float]:
    """Return the value of a metric on each node, summed over its labels."""
    sums = []
    for address in system.addresses:
        async with async_channel("kvwire", address) as channel:
            text = (
                await cluster_pb2_grpc.ClusterStub(channel).Stats(observability_pb2.StatsRequest())
            ).metrics
        sums.append(
            sum(
                float(line.split()[-1])
                for line in text.splitlines()
                if line.startswith((f"{name} ", f"{name}{{"))
            )
        )
    return sums


async def etcd_locker(stack: AsyncExitStack, program: str) -> Locker:
    """Start etcd and return a locker that uses its leader's lock service, with one lease per contender."""
    etcd = stack.enter_context(Etcd(program))
    channel = await stack.enter_async_context(async_channel("kvwire", etcd.leaders([b""])[b""]))
    for contender in (0, 1):
        await channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")(bytes([8, 127, 16, contender + 1]))

    @asynccontextmanager
    async def lock(contender: int) -> AsyncIterator[None]:
        held = await channel.unary_unary("/v3lockpb.Lock/Lock")(field(1, b"job") + bytes([16, contender + 1]))
        yield
        await channel.unary_unary("/v3lockpb.Lock/Unlock")(field(1, fields_of(held)[2]))

    return lock


async def redis_locker(stack: AsyncExitStack) -> Locker:
    """Start Redis without persistence and return a locker, whose waiters poll ten times per second."""
    import redis.asyncio

    port = stack.enter_context(reserved_base_port(1))
    command = ("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "")
    server = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    stack.push_async_callback(server.wait)
    stack.callback(server.terminate)
    await server.stdout.readuntil(b"Ready to accept")
    client = await stack.enter_async_context(redis.asyncio.Redis(host="127.0.0.1", port=port))
    return lambda contender: client.lock("job", timeout=15)


async def hand_over(system: Kvnode, kv: kvclient.AsyncClient, _: int) -> None:
    """Measure the time from a release until the waiter has the lock, and the cost of an uncontended lock."""

    async def acquire(lock: Locker) -> float:
        async with lock(1):
            return time.perf_counter()

    async with AsyncExitStack() as stack:
        lockers: dict[str, Locker] = {"kvnode": lambda contender: kv.lock("job")}
        if program := etcd_program():
            lockers["etcd"] = await etcd_locker(stack, program)
        if shutil.which("redis-server") and importlib.util.find_spec("redis"):
            lockers["redis-py"] = await redis_locker(stack)
        waits = {name: list[float]() for name in lockers}
        free = {name: list[float]() for name in lockers}
        for number in range(100):
            for name, lock in lockers.items():
                async with lock(0):
                    waiter = asyncio.create_task(acquire(lock))
                    await asyncio.sleep(0.02 + number / 1000)
                    released = time.perf_counter()
                waits[name].append(await waiter - released)
                began = time.perf_counter()
                await acquire(lock)
                free[name].append(time.perf_counter() - began)
    for name in lockers:
        print(f"{name:9} hand-over: {spread(waits[name])}; uncontended: {spread(free[name])}")


async def waiters(system: Kvnode, kv: kvclient.AsyncClient, _: int) -> None:
    """Measure how long 1,000 waiters take to pass through one lock, and how many wake-ups that causes."""

    async def wait() -> None:
        async with kv.lock("crowd"):
            pass

    async with kv.lock("crowd"):
        crowd = asyncio.gather(*(wait() for _ in range(1_000)))
        while sum(await metric(system, "kvnode_watches")) < 1_000:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        before = sum(await metric(system, "kvnode_watch_events_total"))
        began = time.perf_counter()
    await crowd
    took = time.perf_counter() - began
    woken = sum(await metric(system, "kvnode_watch_events_total")) - before
    print(f"1,000 waiters: all acquired the lock within {took:.1f} s, with {woken:.0f} wake-ups")


async def lateness(system: Kvnode, kv: kvclient.AsyncClient, _: int) -> None:
    """Measure how long after its TTL a watch reports a key's expiry, while 32 callers put at full speed."""
    sent = dict[bytes, float]()
    late = []

    async def write(writer: int) -> None:
        for number in range(250):
            sent[key := b"late/%d/%d" % (writer, number)] = time.monotonic()
            await asyncio.gather(kv.put(key, "v", ttl=1), asyncio.sleep(0.04))

    async with kv.watch(prefix="late/", kinds="delete") as ends:
        work = asyncio.gather(
            asyncio.to_thread(system.load, PUT_STRONG, 32, 1, 12, 64), *map(write, range(8))
        )
        while len(late) < 2_000:
            key = (await ends.next()).key
            late.append(time.monotonic() - sent[key] - 1)
    print(f"expiry delay during {(await work)[0]['per_second']:.0f} puts/s: {spread(late)}")


async def mass(system: Kvnode, kv: kvclient.AsyncClient, _: int) -> None:
    """Measure the expiry of 100,000 keys within the same second, and its effect on reads."""
    due = time.monotonic() + 45
    for part in range(100):
        await kv.put_many(
            {f"mass/{part}/{number}": "v" for number in range(1_000)}, ttl=due - time.monotonic()
        )
    await asyncio.sleep(due - time.monotonic())
    elections = sum(await metric(system, "kvnode_elections_started_total"))
    reads = []

    async def read() -> None:
        while True:
            began = time.perf_counter()
            await kv.get(str(len(reads)))
            reads.append(time.perf_counter() - began)
            await asyncio.sleep(0.005)

    reader = asyncio.create_task(read())
    for name, what in (
        ("kvnode_expiring_keys", "100,000 keys are gone"),
        ("kvnode_tombstones", "their tombstones are gone"),
    ):
        while sum(await metric(system, name)):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        print(f"{what} after {time.monotonic() - due:.1f} s; strong reads until then: {spread(reads)}")
    reader.cancel()
    elections_after = sum(await metric(system, "kvnode_elections_started_total"))
    print(f"elections during expiry: {elections_after - elections:.0f}")


async def leases(system: Kvnode, kv: kvclient.AsyncClient, count: int) -> None:
    """Measure the CPU cost of the 30 s leases of 100 clients, and whether they survive a restart."""

    async def cores(seconds: float) -> str:
        before = await metric(system, "process_cpu_seconds_total")
        await asyncio.sleep(seconds)
        after = await metric(system, "process_cpu_seconds_total")
        return ", ".join(f"{(late - early) / seconds:.1%}" for early, late in zip(before, after, strict=True))

    async def grant(client: kvclient.AsyncClient) -> None:
        for _ in range(count // 100):
            held.append(client.lease(30))
            await held[-1].id_for(os.urandom(8))

    held: list[kvclient.AsyncLease] = []
    print(f"without leases, the nodes use {await cores(5)} of a core", flush=True)
    async with AsyncExitStack() as stack:
        await asyncio.gather(
            *[
                grant(await stack.enter_async_context(kvclient.connect(system.playground.uri)))
                for _ in range(100)
            ]
        )
        print(f"with {len(held):,} leases: {await cores(30)}", flush=True)
        for name in system.playground.names:
            for step in (system.playground.stop, system.playground.start, system.playground.wait_caught_up):
                await asyncio.to_thread(step, name)
        await asyncio.sleep(31)
        lost = sum(bool(lease.lost) for lease in held)
        alive = sum(await metric(system, "kvnode_leases"))
        print(f"31 s after a rolling restart, {lost} leases are lost and {alive:,.0f} are alive")


PARTS = {part.__name__.replace("_", "-"): part for part in (hand_over, waiters, lateness, mass, leases)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--leases", type=int, default=100_000)


def main(options: argparse.Namespace) -> int:
    """Run the selected measurements."""

    async def measure(system: Kvnode) -> None:
        async with kvclient.connect(system.playground.uri) as kv:
            for name in options.only:
                await asyncio.wait_for(PARTS[name](system, kv, options.leases), 600)

    print(machine())
    gc.freeze()
    with Kvnode(options.python) as system:
        uvloop.run(measure(system))
    return 0
