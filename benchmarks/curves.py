"""Measure how throughput scales with callers, value size, shards, nodes and keys, for docs/scaling.md.

All nodes and the load generator share one machine, so trust the shape of a curve rather than its height.

Example:
    python -m benchmarks curves                  # all curves; loading a million keys takes longest
    python -m benchmarks curves --only callers   # or values, shards, nodes, keys
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import kvclient
from benchmarks.measure import disk_mib, machine, memory_mib
from benchmarks.systems import GET_EVENTUAL, GET_STRONG, PUT_EVENTUAL, PUT_STRONG, Kvnode

OPERATIONS = (PUT_STRONG, GET_STRONG, PUT_EVENTUAL, GET_EVENTUAL)
ROUNDS = 3
SECONDS = 0.7
BAR = 24
BATCH = 250
WRITERS = 4


def draw(title: str, rows: Iterable[tuple[str, dict[str, float]]]) -> None:
    """Print a table of bar charts, with each column scaled to its largest value."""
    found = list(rows)
    columns = list(found[0][1])
    top = {column: max(values[column] for _, values in found) or 1.0 for column in columns}
    print(f"\n{title}")
    print(f"{'':12}" + "".join(f"{column:<{BAR + 11}}" for column in columns).rstrip())
    for name, values in found:
        cells = (
            f"{'█' * round(values[column] / top[column] * BAR):<{BAR}} {values[column]:>8,.0f}  "
            for column in columns
        )
        print(f"{name:12}" + "".join(cells).rstrip(), flush=True)


def rates(kvnode: Kvnode, connections: int = 8, in_flight: int = 16, value: int = 64) -> dict[str, float]:
    """Return the median operations per second for each kind of operation."""
    return {
        operation: statistics.median(
            kvnode.load(operation, connections, in_flight, SECONDS, value)["per_second"]
            for _ in range(ROUNDS)
        )
        for operation in OPERATIONS
    }


def callers(python: Sequence[str]) -> None:
    """Plot throughput for 1 to 1,024 callers."""
    with Kvnode(python) as kvnode:
        draw("callers", ((str(c * f), rates(kvnode, c, f)) for c, f in LEVELS))


LEVELS = ((1, 1), (2, 2), (4, 4), (4, 16), (8, 32), (8, 128))


def values(python: Sequence[str]) -> None:
    """Plot throughput for values of 16 bytes to 64 KiB."""
    sizes = (16, 256, 1_024, 4_096, 16_384, 65_536)
    with Kvnode(python) as kvnode:
        draw("value size in bytes, 128 callers", ((str(size), rates(kvnode, value=size)) for size in sizes))


def shards(python: Sequence[str]) -> None:
    """Plot throughput for 1 to 128 shards."""
    draw("shards, 128 callers", ((str(count), measured(python, 3, count)) for count in (1, 3, 8, 32, 128)))


def nodes(python: Sequence[str]) -> None:
    """Plot throughput for one, three and five nodes on the same machine."""
    draw("nodes, 128 callers", ((str(count), measured(python, count, 8)) for count in (1, 3, 5)))


def keys(python: Sequence[str]) -> None:
    """Plot the load rate, memory, disk usage and restart time for up to a million keys."""

    def fill(client: kvclient.Client, first: int) -> int:
        return client.put_many(
            ((f"key/{number:09}", b"x" * 100) for number in range(first, first + BATCH)), timeout=60
        )

    def grow(kvnode: Kvnode) -> Iterable[tuple[str, dict[str, float]]]:
        written = 0
        with kvclient.connect_sync(kvnode.playground.uri) as client, ThreadPoolExecutor(WRITERS) as writers:
            for goal in (10_000, 100_000, 1_000_000):
                began = time.monotonic()
                before = written
                for count in writers.map(partial(fill, client), range(written, goal, BATCH)):
                    written += count
                    if not written % 500_000:
                        print(f"{written:,} keys after {time.monotonic() - began:.0f} s", file=sys.stderr)
                took = time.monotonic() - began
                memory = memory_mib(kvnode.playground)
                disk = disk_mib(kvnode.playground)
                name = kvnode.playground.nodes[0].name
                kvnode.playground.kill(name)
                restarted_at = time.monotonic()
                kvnode.playground.start(name)
                kvnode.playground.wait_caught_up(name)
                yield (
                    f"{goal:,}",
                    {
                        "puts/s in batches": (goal - before) / took,
                        "private MiB per node": statistics.median(
                            node["private"] for node in memory.values()
                        ),
                        "disk MiB per node": statistics.median(disk.values()),
                        "restart ms": (time.monotonic() - restarted_at) * 1000,
                    },
                )

    with Kvnode(python) as kvnode:
        draw("13-byte keys with 100-byte values", grow(kvnode))


def measured(python: Sequence[str], count: int, shard_count: int) -> dict[str, float]:
    """Return the throughput of a new cluster with the given numbers of nodes and shards."""
    with Kvnode(python, count, shard_count) as kvnode:
        return rates(kvnode)


CURVES = {"callers": callers, "values": values, "shards": shards, "nodes": nodes, "keys": keys}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", choices=CURVES)


def main(options: argparse.Namespace) -> int:
    """Draw the selected curves and return the exit code."""
    print(machine())
    for name, curve in CURVES.items():
        if options.only in (None, name):
            curve(options.python)
    return 0
