"""What watches cost, beside etcd's where that is installed (on PATH, or ETCD=...), in turns.

    python benchmarks/watch.py [--only latency one-key many-keys unread writers]

Both are asked by the same plain gRPC client, in this process, which shares the cores with the nodes. Each watch is at the node
that leads its key, and gets a response of its own: what the SDK gains by `combine` is measured apart.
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
from measure import machine
from systems import KEYS, PUT_STRONG, Etcd, Kvnode, System, etcd_program

from kvapi.v1 import kv_pb2
from kvcommon.transport import async_channel

WATCHES_PER_STREAM = 100
ROUNDS = 3


def field(number: int, data: bytes) -> bytes:
    """Of a protobuf message; below 128 bytes."""
    return bytes([number << 3 | 2, len(data)]) + data


class Audience:
    """Watches of some keys, and who waits for their responses."""

    def __init__(self, system: System, leaders: dict[bytes, str]) -> None:
        self._system = system
        self._leaders = leaders
        self.channels: list[Any] = []
        self._calls: list[Any] = []  # (One that nobody holds ends.)
        self._puts = {
            node: self._channel(node).unary_unary(system.paths[PUT_STRONG]) for node in system.addresses
        }
        self._missing = 0
        self._complete = asyncio.Event()

    def _channel(self, node: str) -> Any:
        self.channels.append(async_channel("kvwire", node))
        return self.channels[-1]

    async def watch(self, node: str, keys: Sequence[bytes], combine: bool) -> None:
        """On a connection of their own; until they have begun."""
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
        """For each key, from sending a put until all its watchers have the event."""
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
) -> AsyncIterator[Audience]:
    """A watch for each of `keys`."""
    leaders = system.leaders(set(keys))
    audience = Audience(system, leaders)
    try:
        for at, leader in enumerate(system.addresses):
            led = [key for key in keys if leaders[key] == leader]
            for first in range(0, len(led), WATCHES_PER_STREAM):
                await audience.watch(
                    system.addresses[at - at_follower], led[first : first + WATCHES_PER_STREAM], combine
                )
        yield audience
    finally:
        await asyncio.gather(*(channel.close() for channel in audience.channels))


async def compare(
    title: str, systems: list[System], watched: list[bytes], written: list[bytes], **how: bool
) -> None:
    """Prints the delays from put to last event."""
    found: dict[str, list[float]] = {system.name: [] for system in systems}
    for system in systems * ROUNDS:
        async with watching(system, watched, **how) as audience:
            found[system.name] += await audience.delays_ms(written, watched.count(written[0]))
    cuts = {name: statistics.quantiles(delays, n=100, method="inclusive") for name, delays in found.items()}
    print(
        f"{title:46}",
        *(f"{name} p50 {cut[49]:7.2f} p99 {cut[98]:7.2f} ms  " for name, cut in cuts.items()),
        flush=True,
    )


async def latency(systems: list[System]) -> None:
    """One watcher."""
    await compare("put to event, at the leader", systems, KEYS[:1], KEYS[:1] * 700)
    await compare("put to event, at a follower", systems, KEYS[:1], KEYS[:1] * 700, at_follower=True)


async def one_key(systems: list[System]) -> None:
    """All are woken."""
    await compare("10,000 watchers of one key, the last", systems, KEYS[:1] * 10_000, KEYS[:1] * 10)
    await compare("  combined, as by the SDK", systems[:1], KEYS[:1] * 10_000, KEYS[:1] * 10, combine=True)


async def many_keys(systems: list[System]) -> None:
    """One is woken."""
    keys = [b"many/%d" % number for number in range(10_000)]
    await compare("10,000 watchers of as many keys", systems, keys, keys[:700])


async def rate(system: System, seconds: float) -> float:
    """Strong puts a second, of 32 callers."""
    return float((await asyncio.to_thread(system.load, PUT_STRONG, 32, 1, seconds, 64))["per_second"])


async def writers(systems: list[System]) -> None:
    """What watchers take from those who write."""
    cases = {
        "1,000 watchers of other keys": [key + b"/other" for key in KEYS],
        "1,000 watchers, a tenth of the puts is told": [
            *KEYS[:100],
            *(key + b"/other" for key in KEYS[100:]),
        ],
        "1,000 watchers, every put is told": KEYS,
    }
    for title, keys in cases.items():
        shares: dict[str, list[float]] = {system.name: [] for system in systems}
        for system in systems * ROUNDS:
            alone = await rate(system, 2)
            async with watching(system, keys):
                shares[system.name].append(await rate(system, 2) / alone)
        print(
            f"{title:46}",
            *(f"{name} x{statistics.median(one):.2f} of its puts  " for name, one in shares.items()),
            flush=True,
        )


async def unread(systems: list[Any]) -> None:
    """A hundred consumers of everything at one node, who never read."""
    nodes = systems[0].playground.nodes
    channels = [async_channel("kvwire", nodes[0].address) for _ in range(100)]
    calls = [channel.stream_stream("/kvapi.v1.KV/Watch")() for channel in channels]
    for call in calls:
        await call.write(b"")
    for step in range(1, 6):
        await rate(systems[0], 10)
        sizes = [await asyncio.to_thread(resident_mib, node.pid) for node in nodes[:2]]
        print(
            f"100 consumers never read, after {10 * step} s of puts: their node {sizes[0]} MiB, another {sizes[1]} MiB",
            flush=True,
        )
    await asyncio.gather(*(channel.close() for channel in channels))


def resident_mib(pid: int) -> int:
    """Without mapped files."""
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) // 1024


def main() -> None:
    """Run it."""
    parts = {part.__name__.replace("_", "-"): part for part in (latency, one_key, many_keys, writers, unread)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    only = parser.parse_args().only
    print(machine())
    gc.freeze()
    with ExitStack() as stack:
        systems: list[System] = [Kvnode()]
        stack.callback(systems[0].close)
        if program := etcd_program():
            systems.append(etcd := Etcd(program))
            stack.callback(etcd.close)
            print(f"etcd {etcd.version}")
        for name in only:
            uvloop.run(asyncio.wait_for(parts[name](systems), 600))


if __name__ == "__main__":
    main()
