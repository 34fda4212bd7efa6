"""From Python: the SDK beside a plain grpcio stub that asks etcd, in turns in one run. Strong puts and gets of 64 bytes.

    python benchmarks/sdk.py [--rounds 5] [--seconds 1]

The stub makes and reads protobuf messages as a generated one would: kvnode's own, whose key and value are where etcd has them.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import grpc
from google.protobuf.empty_pb2 import Empty
from measure import end_cleanly, machine
from systems import GET_STRONG, KEYS, PUT_STRONG, Etcd, Kvnode, etcd_program

import kvclient
from kvapi.v1.kv_pb2 import PutRequest

VALUE = bytes(64)
Operation = Callable[[bytes], Any]


def operations(client: Any, channel: Any) -> dict[str, tuple[Operation, Operation]]:
    """Ours, and etcd's."""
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
    """Seconds that each operation took."""
    took: list[float] = []

    async def call() -> None:
        while (began := time.monotonic()) < until:
            await operation(random.choice(KEYS))
            took.append(time.monotonic() - began)

    await asyncio.gather(*(call() for _ in range(callers)))
    return took


async def threads(operation: Operation, callers: int, until: float) -> list[float]:
    """The same; nothing else runs meanwhile."""
    took: list[float] = []

    def call(_: int) -> None:
        while (began := time.monotonic()) < until:
            operation(random.choice(KEYS))
            took.append(time.monotonic() - began)

    with ThreadPoolExecutor(callers) as pool:
        list(pool.map(call, range(callers)))
    return took


async def compare(
    run: Any, pairs: dict[str, tuple[Operation, Operation]], callers: int, rounds: int, seconds: float
) -> None:
    """A line for each operation: medians of the rounds, and of their ratios."""
    for name, pair in pairs.items():
        rows = []
        for _ in range(rounds):
            row: list[float] = []
            for operation in pair:
                before = time.process_time()
                took = await run(operation, callers, time.monotonic() + seconds)
                row += [
                    len(took) / seconds,
                    statistics.median(took) * 1e3,
                    (time.process_time() - before) / len(took) * 1e6,
                ]
            rows.append([*row, row[0] / row[3], row[1] / row[4]])
        line = "{:10,.0f}{:8.2f}{:10.0f}" * 2 + "   ×{:.2f}, p50 ×{:.2f}"
        print(
            f"{name} {callers:3} {run.__name__:11}"
            + line.format(*map(statistics.median, zip(*rows, strict=True))),
            flush=True,
        )


async def measure(uri: str, etcd: str, rounds: int, seconds: float) -> None:
    """Print the table."""
    print(
        f"{'':19}" + "".join(f"{name + ' /s':>10}{'p50 ms':>8}{'own µs':>10}" for name in ("kvnode", "etcd"))
    )
    async with kvclient.connect(uri) as client, grpc.aio.insecure_channel(etcd) as channel:
        for callers in (1, 64):
            await compare(coroutines, operations(client, channel), callers, rounds, seconds)
    with kvclient.connect_sync(uri) as blocking, grpc.insecure_channel(etcd) as blocking_channel:
        for callers in (1, 8, 64):
            await compare(threads, operations(blocking, blocking_channel), callers, rounds, seconds)


def main() -> None:
    """Run it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each burst")
    options = parser.parse_args()
    end_cleanly()
    print(machine())
    with (
        closing(Etcd(etcd_program() or parser.error("etcd is not on PATH"))) as etcd,
        closing(Kvnode()) as kvnode,
    ):
        asyncio.run(
            measure(kvnode.playground.uri, etcd.leaders(KEYS)[KEYS[0]], options.rounds, options.seconds)
        )


if __name__ == "__main__":
    main()
