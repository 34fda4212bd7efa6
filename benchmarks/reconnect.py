"""Measure how long many TLS clients need to recover from a restart of all nodes, for kvnode and etcd.

Each client has its own connections with mutual TLS, and watches one key. All nodes are killed, and are
started again after ten seconds. The key is written as soon as the cluster serves, and a client has recovered
when it has received that change. kvnode's clients use the SDK. etcd's clients use grpcio with gRPC's standard
backoff, as etcd's Go client does. All clients run in this process, which shares the cores with the nodes.
A thousand SDK clients are too many for one process.

Example:
    python -m benchmarks reconnect --clients 250
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import resource
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import cache

import grpc
import uvloop

import kvclient
from benchmarks.measure import machine
from benchmarks.systems import Etcd, Kvnode, System, etcd_program, field, fields_of
from kvcommon.credentials import Credentials

DEFAULTS = {"rounds": 3}
KEY = b"bench/flag"
OUTAGE_S = 10.0
TIMEOUT_S = 120.0
CONNECT_RATE = 40
"""The clients that start per second, before the measurement."""


@cache
def _settings(system: Kvnode) -> tuple[str, Credentials]:
    return f"{system.playground.uri}?timeout={TIMEOUT_S}", Credentials.read(system.credentials)


def connect(system: Kvnode) -> kvclient.AsyncClient:
    uri, credentials = _settings(system)
    return kvclient.connect(uri, credentials=credentials)


async def kvnode_values(system: Kvnode) -> AsyncIterator[bytes]:
    """Yield the key's value and its changes, through a new client."""
    async with connect(system) as kv, kv.watch(KEY, snapshot=True) as watch:
        async for event in watch:
            if isinstance(event, kvclient.Change) and event.value:
                yield event.value


async def etcd_values(system: Etcd) -> AsyncIterator[bytes]:
    """Yield the key's changes from the first revision on, through a new channel."""
    revision = 0
    async with system.balanced_channel() as channel:
        while True:
            call = channel.stream_stream("/etcdserverpb.Watch/Watch")(wait_for_ready=True)
            with suppress(grpc.RpcError, asyncio.InvalidStateError):
                await call.write(field(1, field(1, KEY) + field(3, revision + 1)))
                while (response := await call.read()) is not grpc.aio.EOF:
                    if event := fields_of(response).get(11):
                        item = fields_of(fields_of(event)[2])
                        revision = item[3]
                        yield item[5]
            await asyncio.sleep(0.1)


async def write(system: System, value: bytes) -> None:
    """Write the key through a new client."""
    if isinstance(system, Kvnode):
        async with connect(system) as kv:
            await kv.put(KEY, value, timeout=TIMEOUT_S)
        return
    assert isinstance(system, Etcd)
    async with system.balanced_channel() as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put")
        await put(field(1, KEY) + field(2, value), wait_for_ready=True, timeout=TIMEOUT_S)


async def measure(system: Kvnode | Etcd, clients: int, rounds: int) -> None:
    """Print one line for each restart."""
    received: dict[bytes, dict[int, float]] = {}
    is_everywhere = asyncio.Event()

    async def client(number: int) -> None:
        await asyncio.sleep(number / CONNECT_RATE)
        async for value in kvnode_values(system) if isinstance(system, Kvnode) else etcd_values(system):
            received.setdefault(value, {}).setdefault(number, time.monotonic())
            if len(received[value]) == clients:
                is_everywhere.set()

    async def spread(value: bytes) -> list[float]:
        is_everywhere.clear()
        await write(system, value)
        await asyncio.wait_for(is_everywhere.wait(), TIMEOUT_S)
        return list(received[value].values())

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(client(number)) for number in range(clients)]
        await spread(b"first")
        for number in range(rounds):
            await asyncio.sleep(5)
            gc.freeze()
            await asyncio.to_thread(system.kill_all)
            used_s = time.process_time()
            await asyncio.sleep(OUTAGE_S)
            cores = (time.process_time() - used_s) / OUTAGE_S
            began = time.monotonic()
            await asyncio.to_thread(system.start_all)
            seconds = [at - began for at in await spread(b"%d" % number)]
            print(
                f"{system.name:7}{min(seconds):9.1f}{statistics.median(seconds):10.1f}{max(seconds):8.1f}{cores:21.2f}",
                flush=True,
            )
        for task in tasks:
            task.cancel()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--clients", type=int, default=250)


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print(machine())
    print(f"{'':7}{'first s':>9}{'median s':>10}{'last s':>8}{'cores in the outage':>21}")
    with Kvnode(options.python, tls_prefix="bench/") as kvnode:
        uvloop.run(measure(kvnode, options.clients, options.rounds))
    if program := etcd_program():
        with Etcd(program, tls=True) as etcd:
            uvloop.run(measure(etcd, options.clients, options.rounds))
    return 0
