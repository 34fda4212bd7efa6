"""What expiry, leases and locks cost; the hand-over of a lock beside etcd's and redis-py's, where those are installed.

python benchmarks/leases.py [--only hand-over waiters lateness mass leases] [--leases 100000]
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
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing
from typing import Any

import uvloop
from measure import machine
from systems import PUT_STRONG, Etcd, Kvnode, etcd_program, fields_of
from watch import field

import kvclient
from kvapi.v1 import cluster_pb2_grpc, observability_pb2
from kvcommon.transport import async_channel
from kvctl.playground.cluster import free_base_port

Locker = Callable[[int], AbstractAsyncContextManager[Any]]
"""Makes the lock for one of two contenders."""


def spread(seconds: Sequence[float]) -> str:
    """In milliseconds."""
    cuts = statistics.quantiles(seconds, n=100, method="inclusive")
    return f"least {min(seconds) * 1e3:.1f}, p50 {cuts[49] * 1e3:.1f}, p99 {cuts[98] * 1e3:.1f}, most {max(seconds) * 1e3:.1f} ms"


async def metric(system: Kvnode, name: str) -> list[float]:
    """Of each node, summed over its labels."""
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
    """Its lock service at its leader, with a lease for each contender that is granted once."""
    etcd = stack.enter_context(closing(Etcd(program)))
    channel = await stack.enter_async_context(async_channel("kvwire", etcd.leaders([b""])[b""]))
    for who in (0, 1):
        await channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")(bytes([8, 127, 16, who + 1]))

    @asynccontextmanager
    async def lock(who: int) -> AsyncIterator[None]:
        held = await channel.unary_unary("/v3lockpb.Lock/Lock")(field(1, b"job") + bytes([16, who + 1]))
        yield
        await channel.unary_unary("/v3lockpb.Lock/Unlock")(field(1, fields_of(held)[2]))

    return lock


async def redis_locker(stack: AsyncExitStack) -> Locker:
    """One server without a disk, and the lock's defaults: a waiter asks ten times a second."""
    import redis.asyncio

    port = free_base_port(1)
    command = ("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "")
    server = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    stack.push_async_callback(server.wait)
    stack.callback(server.terminate)
    await server.stdout.readuntil(b"Ready to accept")
    client = await stack.enter_async_context(redis.asyncio.Redis(host="127.0.0.1", port=port))
    return lambda who: client.lock("job", wait_timeout=15)


async def hand_over(system: Kvnode, kv: kvclient.AsyncClient, _: int) -> None:
    """From a release until the one who waited holds; and taking and releasing a lock that is free."""

    async def follow(lock: Locker) -> float:
        async with lock(1):
            return time.perf_counter()

    async with AsyncExitStack() as stack:
        lockers: dict[str, Locker] = {"kvnode": lambda who: kv.lock("job")}
        if program := etcd_program():
            lockers["etcd"] = await etcd_locker(stack, program)
        if shutil.which("redis-server") and importlib.util.find_spec("redis"):
            lockers["redis-py"] = await redis_locker(stack)
        waits, free = ({name: list[float]() for name in lockers} for _ in range(2))
        for number in range(100):
            for name, lock in lockers.items():
                async with lock(0):
                    waiter = asyncio.create_task(follow(lock))
                    await asyncio.sleep(0.02 + number / 1000)
                    released = time.perf_counter()
                waits[name].append(await waiter - released)
                began = time.perf_counter()
                await follow(lock)
                free[name].append(time.perf_counter() - began)
    for name in lockers:
        print(f"{name:9} hand-over: {spread(waits[name])}; a free lock: {spread(free[name])}")


async def waiters(system: Kvnode, kv: kvclient.AsyncClient, _: int) -> None:
    """A thousand, of one lock."""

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
    print(f"1,000 waiters: all have held after {took:.1f} s; {woken:.0f} were woken")


async def lateness(system: Kvnode, kv: kvclient.AsyncClient, _: int) -> None:
    """From sending a put until a watch tells of the key's end, less its time; beside 32 callers who put all they can."""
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
    print(f"expiry beside {(await work)[0]['per_second']:.0f} puts/s is late by: {spread(late)}")


async def mass(system: Kvnode, kv: kvclient.AsyncClient, _: int) -> None:
    """100,000 keys that are due within the same second."""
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
        ("kvnode_tombstones", "their tombstones"),
    ):
        while sum(await metric(system, name)):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        print(f"{what} after {time.monotonic() - due:.1f} s; strong reads until then: {spread(reads)}")
    reader.cancel()
    print(
        f"elections meanwhile: {sum(await metric(system, 'kvnode_elections_started_total')) - elections:.0f}"
    )


async def leases(system: Kvnode, kv: kvclient.AsyncClient, count: int) -> None:
    """Of 30 s, of 100 clients."""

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
    print(f"without leases the nodes take {await cores(5)} of a core", flush=True)
    async with AsyncExitStack() as stack:
        await asyncio.gather(
            *[
                grant(await stack.enter_async_context(kvclient.connect(system.playground.uri)))
                for _ in range(100)
            ]
        )
        print(f"with {len(held):,}: {await cores(30)}", flush=True)
        for name in system.playground.names:
            for step in (system.playground.stop, system.playground.start, system.playground.wait_caught_up):
                await asyncio.to_thread(step, name)
        await asyncio.sleep(31)
        lost = sum(bool(lease.lost) for lease in held)
        living = sum(await metric(system, "kvnode_leases"))
        print(f"31 s after a rolling restart {lost} are lost, {living:,.0f} live")


async def main() -> None:
    """Run it."""
    parts = {part.__name__.replace("_", "-"): part for part in (hand_over, waiters, lateness, mass, leases)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--leases", type=int, default=100_000)
    arguments = parser.parse_args()
    print(machine())
    gc.freeze()
    with closing(Kvnode()) as system:
        async with kvclient.connect(system.playground.uri) as kv:
            for name in arguments.only:
                await asyncio.wait_for(parts[name](system, kv, arguments.leases), 600)


if __name__ == "__main__":
    uvloop.run(main())
