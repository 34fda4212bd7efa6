"""Measure the latency and cost of watches, compared with etcd if it is available.

The same gRPC client drives both systems from this process, which shares the cores with the nodes. Each watch
is opened on the leader for its key and receives its own responses. The gain from the SDK's `combine` option
is measured separately.

Example:
    python -m benchmarks watch --only latency one-key many-keys unread writers
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import uvloop

from benchmarks.measure import machine
from benchmarks.systems import KEYS, PUT_STRONG, Etcd, Kvnode, System, etcd_program, field
from kvapi.v1 import kv_pb2
from kvcommon.transport import async_channel

WATCHES_PER_STREAM = 100
ROUNDS = 3


class Watchers:
    """A set of watches, with a counter of the responses that are still expected."""

    def __init__(self, system: System, leaders: dict[bytes, str]) -> None:
        self._system = system
        self._leaders = leaders
        self.channels: list[Any] = []
        self._calls: list[Any] = []  # A call is cancelled when its last reference is dropped.
        self._puts = {
            node: self._channel(node).unary_unary(system.paths[PUT_STRONG]) for node in system.addresses
        }
        self._missing = 0
        self._complete = asyncio.Event()

    def _channel(self, node: str) -> Any:
        self.channels.append(async_channel("kvwire", node))
        return self.channels[-1]

    async def watch(self, node: str, keys: Sequence[bytes], combine: bool) -> None:
        """Watch `keys` on a new connection to `node`, and wait until all watches are established."""
        is_etcd = isinstance(self._system, Etcd)
        call = self._channel(node).stream_stream(
            "/etcdserverpb.Watch/Watch" if is_etcd else "/kvapi.v1.KV/Watch"
        )()
        self._calls.append(call)
        call.listen(
            lambda data: self._on_response(
                1 + len(kv_pb2.WatchResponse.FromString(data).also) if combine else 1
            )
        )
        self._expect(len(keys))
        for number, key in enumerate(keys):
            ours = kv_pb2.WatchRequest(key=key, watch=number, combine=combine).SerializeToString()
            call.post(field(1, field(1, key)) if is_etcd else ours)
        await self._complete.wait()

    def _expect(self, count: int) -> None:
        self._missing = count
        self._complete.clear()

    def _on_response(self, count: int) -> None:
        self._missing -= count
        if self._missing <= 0:
            self._complete.set()

    async def delays_ms(self, keys: Sequence[bytes], watchers: int) -> list[float]:
        """Put each key, and return the milliseconds until all of its watchers have received the event."""
        delays = []
        for key in keys:
            self._expect(watchers)
            began = time.perf_counter()
            put = self._puts[self._leaders[key]](field(1, key) + field(2, bytes(64)))
            await self._complete.wait()
            delays.append((time.perf_counter() - began) * 1e3)
            await put
        return delays


@asynccontextmanager
async def watching(
    system: System, keys: Sequence[bytes], *, combine: bool = False, at_follower: bool = False
) -> AsyncIterator[Watchers]:
    """Open one watch for each of `keys` for the duration of the block."""
    leaders = system.leaders(set(keys))
    watch_set = Watchers(system, leaders)
    try:
        for at, leader in enumerate(system.addresses):
            led = [key for key in keys if leaders[key] == leader]
            for first in range(0, len(led), WATCHES_PER_STREAM):
                await watch_set.watch(
                    system.addresses[at - at_follower], led[first : first + WATCHES_PER_STREAM], combine
                )
        yield watch_set
    finally:
        await asyncio.gather(*(channel.close() for channel in watch_set.channels))


async def compare(
    title: str, systems: list[System], watched: list[bytes], written: list[bytes], **options: bool
) -> None:
    """Print the delay from a put to its last event for each system."""
    found: dict[str, list[float]] = {system.name: [] for system in systems}
    for system in systems * ROUNDS:
        async with watching(system, watched, **options) as watch_set:
            found[system.name] += await watch_set.delays_ms(written, watched.count(written[0]))
    percentiles = {
        name: statistics.quantiles(delays, n=100, method="inclusive") for name, delays in found.items()
    }
    print(
        f"{title:46}",
        *(f"{name} p50 {values[49]:7.2f} p99 {values[98]:7.2f} ms  " for name, values in percentiles.items()),
        flush=True,
    )


async def latency(systems: list[System]) -> None:
    """Measure the delay from a put to the event with a single watcher."""
    await compare("put to event, at the leader", systems, KEYS[:1], KEYS[:1] * 700)
    await compare("put to event, at a follower", systems, KEYS[:1], KEYS[:1] * 700, at_follower=True)


async def one_key(systems: list[System]) -> None:
    """Measure the fan-out of one put to 10,000 watchers."""
    await compare("10,000 watchers of one key, last event", systems, KEYS[:1] * 10_000, KEYS[:1] * 10)
    await compare("  combined, as by the SDK", systems[:1], KEYS[:1] * 10_000, KEYS[:1] * 10, combine=True)


async def many_keys(systems: list[System]) -> None:
    """Measure the delay to one watcher while 10,000 keys are watched."""
    keys = [b"many/%d" % number for number in range(10_000)]
    await compare("10,000 watchers of distinct keys", systems, keys, keys[:700])


async def rate(system: System, seconds: float) -> float:
    """Return the strong puts per second of 32 callers."""
    return float((await asyncio.to_thread(system.load, PUT_STRONG, 32, 1, seconds, 64))["per_second"])


async def writers(systems: list[System]) -> None:
    """Measure how much watchers reduce write throughput."""
    cases = {
        "1,000 watchers of other keys": [key + b"/other" for key in KEYS],
        "1,000 watchers, 10 % of the puts are watched": [
            *KEYS[:100],
            *(key + b"/other" for key in KEYS[100:]),
        ],
        "1,000 watchers, every put is watched": KEYS,
    }
    for title, keys in cases.items():
        shares: dict[str, list[float]] = {system.name: [] for system in systems}
        for system in systems * ROUNDS:
            alone = await rate(system, 2)
            async with watching(system, keys):
                shares[system.name].append(await rate(system, 2) / alone)
        print(
            f"{title:46}",
            *(f"{name} x{statistics.median(ratios):.2f} throughput  " for name, ratios in shares.items()),
            flush=True,
        )


async def unread(systems: list[Any]) -> None:
    """Measure a node's memory while 100 clients watch all keys and never read their streams."""
    nodes = systems[0].playground.nodes
    channels = [async_channel("kvwire", nodes[0].address) for _ in range(100)]
    calls = [channel.stream_stream("/kvapi.v1.KV/Watch")() for channel in channels]
    for call in calls:
        await call.write(b"")
    for step in range(1, 6):
        await rate(systems[0], 10)
        sizes = [await asyncio.to_thread(resident_mib, node.pid) for node in nodes[:2]]
        print(
            f"100 stalled watchers after {10 * step} s of puts: "
            f"their node uses {sizes[0]} MiB, another node {sizes[1]} MiB",
            flush=True,
        )
    await asyncio.gather(*(channel.close() for channel in channels))


def resident_mib(pid: int) -> int:
    """Return the resident memory of a process in MiB, excluding mapped files."""
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) // 1024


PARTS = {part.__name__.replace("_", "-"): part for part in (latency, one_key, many_keys, writers, unread)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))


def main(options: argparse.Namespace) -> int:
    """Run the selected measurements."""
    print(machine())
    gc.freeze()
    with ExitStack() as stack:
        systems: list[System] = [stack.enter_context(Kvnode(options.python))]
        if program := etcd_program():
            systems.append(etcd := stack.enter_context(Etcd(program)))
            print(f"etcd {etcd.version}")
        for name in options.only:
            uvloop.run(asyncio.wait_for(PARTS[name](systems), 600))
    return 0
