"""Compare the Python SDK against kvnode with a grpcio stub against etcd, for strong puts and gets.

Values have 64 bytes, and the two clients alternate. The stub serializes protobuf messages as generated code
would. It uses kvnode's PutRequest, whose key and value have the same field numbers as etcd's.

Example:
    python -m benchmarks sdk --rounds 5 --seconds 1
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from google.protobuf.empty_pb2 import Empty

import kvclient
from benchmarks.measure import machine
from benchmarks.systems import GET_STRONG, KEYS, PUT_STRONG, Etcd, Kvnode, etcd_program
from kvapi.v1.kv_pb2 import PutRequest

DEFAULTS = {"rounds": 5, "seconds": 1.0}
VALUE = bytes(64)
Operation = Callable[[bytes], Any]


def operations(client: Any, channel: Any) -> dict[str, tuple[Operation, Operation]]:
    """Return the kvnode and the etcd implementation of put and get."""
    put, get = (
        channel.unary_unary(Etcd.paths[name], PutRequest.SerializeToString, Empty.FromString)
        for name in (PUT_STRONG, GET_STRONG)
    )
    return {
        "put": (
            lambda key: client.put(key, VALUE),
            lambda key: put(PutRequest(key=key, value=VALUE), timeout=5),
        ),
        "get": (client.get, lambda key: get(PutRequest(key=key), timeout=5)),
    }


async def coroutines(operation: Operation, callers: int, until: float) -> list[float]:
    """Run `callers` coroutines in a closed loop, and return the latency of each operation in seconds."""
    latencies: list[float] = []

    async def call() -> None:
        while (began := time.monotonic()) < until:
            await operation(random.choice(KEYS))
            latencies.append(time.monotonic() - began)

    await asyncio.gather(*(call() for _ in range(callers)))
    return latencies


async def threads(operation: Operation, callers: int, until: float) -> list[float]:
    """Like `coroutines`, but with threads. It blocks the event loop, which has nothing else to do."""
    latencies: list[float] = []

    def call(_: int) -> None:
        while (began := time.monotonic()) < until:
            operation(random.choice(KEYS))
            latencies.append(time.monotonic() - began)

    with ThreadPoolExecutor(callers) as pool:
        list(pool.map(call, range(callers)))
    return latencies


async def compare(
    run: Any, pairs: dict[str, tuple[Operation, Operation]], callers: int, rounds: int, seconds: float
) -> None:
    """Print one line per operation, with the medians of the results and of their ratios over all rounds."""
    for name, pair in pairs.items():
        rows = []
        for _ in range(rounds):
            row: list[float] = []
            for operation in pair:
                before = time.process_time()
                latencies = await run(operation, callers, time.monotonic() + seconds)
                row += [
                    len(latencies) / seconds,
                    statistics.median(latencies) * 1e3,
                    (time.process_time() - before) / len(latencies) * 1e6,
                ]
            rows.append([*row, row[0] / row[3], row[1] / row[4]])
        line = "{:10,.0f}{:8.2f}{:10.0f}" * 2 + "   ×{:.2f}, p50 ×{:.2f}"
        print(
            f"{name} {callers:3} {run.__name__:11}"
            + line.format(*map(statistics.median, zip(*rows, strict=True))),
            flush=True,
        )


async def measure(uri: str, etcd: str, rounds: int, seconds: float) -> None:
    """Print the comparison table for the async and the blocking clients."""
    print(
        f"{'':19}" + "".join(f"{name + ' /s':>10}{'p50 ms':>8}{'own µs':>10}" for name in ("kvnode", "etcd"))
    )
    async with kvclient.connect(uri) as client, grpc.aio.insecure_channel(etcd) as channel:
        for callers in (1, 64):
            await compare(coroutines, operations(client, channel), callers, rounds, seconds)
    with kvclient.connect_sync(uri) as blocking, grpc.insecure_channel(etcd) as blocking_channel:
        for callers in (1, 8, 64):
            await compare(threads, operations(blocking, blocking_channel), callers, rounds, seconds)


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    print(machine())
    program = etcd_program() or sys.exit("This benchmark needs etcd.")
    with Etcd(program) as etcd, Kvnode(options.python) as kvnode:
        asyncio.run(
            measure(kvnode.playground.uri, etcd.leaders(KEYS)[KEYS[0]], options.rounds, options.seconds)
        )
    return 0
