"""Measure how long many TLS clients need to recover from a restart of all nodes, for kvnode and etcd.

Each client has its own connections with mutual TLS, and watches one key. All nodes are killed, and are
started again after ten seconds. The key is written as soon as the cluster serves, and a client has recovered
when it has received that change. kvnode's clients use the SDK. etcd's clients use grpcio with gRPC's standard
backoff, as etcd's Go client does. The clients share the cores with the nodes.

Example:
    python -m benchmarks reconnect --clients 1000
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import multiprocessing
import resource
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from multiprocessing.queues import Queue
from pathlib import Path
from typing import NamedTuple

import grpc
import uvloop

import kvclient
from benchmarks.measure import machine, process_cpu_s
from benchmarks.systems import Etcd, Kvnode, System, balanced_channel, etcd_program, field, fields_of
from kvcommon.credentials import Credentials

DEFAULTS = {"rounds": 3}
KEY = b"bench/flag"
OUTAGE_S = 10.0
TIMEOUT_S = 120.0
CONNECT_RATE = 15
"""The clients that start per second, before the measurement."""
CLIENTS_PER_PROCESS = 100


class KvnodeClients(NamedTuple):
    """Creates clients of kvnode."""

    addresses: list[str]
    credentials: Path

    def _connect(self) -> kvclient.AsyncClient:
        uri = f"kv://{','.join(self.addresses)}?timeout={TIMEOUT_S}"
        return kvclient.connect(uri, credentials=Credentials.read(self.credentials))

    async def values(self) -> AsyncIterator[bytes]:
        """Yield the key's value and its changes, through a new client."""
        async with self._connect() as kv, kv.watch(KEY, snapshot=True) as watch:
            async for event in watch:
                if isinstance(event, kvclient.Change) and event.value:
                    yield event.value

    async def write(self, value: bytes) -> None:
        """Write the key through a new client."""
        async with self._connect() as kv:
            await kv.put(KEY, value)


class EtcdClients(NamedTuple):
    """Creates clients of etcd."""

    addresses: list[str]
    credentials: Path

    async def values(self) -> AsyncIterator[bytes]:
        """Yield the key's changes from the first revision on, through a new channel."""
        revision = 0
        async with balanced_channel(self.addresses, self.credentials) as channel:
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

    async def write(self, value: bytes) -> None:
        """Write the key through a new channel."""
        async with balanced_channel(self.addresses, self.credentials) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            await put(field(1, KEY) + field(2, value), wait_for_ready=True, timeout=TIMEOUT_S)


Clients = KvnodeClients | EtcdClients


def run_clients(clients: Clients, numbers: range, received: Queue[tuple[int, bytes, float]]) -> None:
    """Run clients until the process is killed. Report each one's number, values and their arrival times."""

    async def client(number: int) -> None:
        await asyncio.sleep(number / CONNECT_RATE)
        async for value in clients.values():
            received.put((number, value, time.monotonic()))
            gc.freeze()  # A process with one client would not traverse the objects of the others.

    async def run() -> None:
        await asyncio.gather(*map(client, numbers))

    uvloop.run(run())


def measure(system: System, clients: Clients, count: int, rounds: int) -> None:
    """Print one line for each restart."""
    context = multiprocessing.get_context("spawn")
    received: Queue[tuple[int, bytes, float]] = context.Queue()

    def spread(value: bytes) -> list[float]:
        asyncio.run(clients.write(value))
        arrivals: dict[int, float] = {}
        while len(arrivals) < count:
            number, seen, at = received.get(timeout=TIMEOUT_S)
            if seen == value:
                arrivals.setdefault(number, at)
        return list(arrivals.values())

    with ExitStack() as stack:
        pids = []
        processes = -(-count // CLIENTS_PER_PROCESS)
        for first in range(processes):
            process = context.Process(
                target=run_clients, args=(clients, range(first, count, processes), received)
            )
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            pids.append(process.pid or 0)
        spread(b"first")
        for number in range(rounds):
            time.sleep(5)
            system.kill_all()
            used_s = sum(map(process_cpu_s, pids))
            time.sleep(OUTAGE_S)
            cores = (sum(map(process_cpu_s, pids)) - used_s) / OUTAGE_S
            began = time.monotonic()
            system.start_all()
            seconds = [at - began for at in spread(b"%d" % number)]
            times = f"{min(seconds):9.1f}{statistics.median(seconds):10.1f}{max(seconds):8.1f}"
            print(f"{system.name:7}{times}{cores:21.2f}", flush=True)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--clients", type=int, default=1000)


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print(machine())
    print(f"{'':7}{'first s':>9}{'median s':>10}{'last s':>8}{'cores in the outage':>21}")
    with Kvnode(options.python, tls_prefix="bench/") as kvnode:
        measure(kvnode, KvnodeClients(kvnode.addresses, kvnode.credentials), options.clients, options.rounds)
    if program := etcd_program():
        with Etcd(program, tls=True) as etcd:
            measure(etcd, EtcdClients(etcd.addresses, etcd.credentials), options.clients, options.rounds)
    return 0
