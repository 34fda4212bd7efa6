"""Measure how long restarts, membership changes and flushes make clients wait.

`restart` restarts three nodes in quick succession. `resize` grows a cluster from one node to five and shrinks
it again. In both, 16 callers write to all shards through the SDK. No write may fail or take 500 ms, and a
node must stop within 5 s.

`flush` commits 20,000 rows to LMDB in a thread. 99 % of the event loop's iterations must take less than 10
ms, and none may take 100 ms. All bounds assume an otherwise idle machine. `flush` runs in this process, so
`--python` does not affect it.

Example:
    python -m benchmarks pauses --only restart resize
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import kvclient
from benchmarks.measure import kvctl, machine, summary, verdict
from benchmarks.systems import Kvnode
from kvctl.playground.cluster import Playground
from kvnode.runtime.pacer import Pacer
from kvnode.storage.store import LmdbStore

CALLERS = 16
WAIT_S_MAX = 0.5
STOP_S_MAX = 5.0


async def write_during(name: str, playground: Playground, work: Callable[[], None]) -> dict[str, bool]:
    """Run `work` on a thread while callers write, and return which bounds hold."""
    waits: list[float] = []
    errors: list[kvclient.KvError] = []

    async def write(caller: int) -> None:
        for count in itertools.count():
            if working.done():
                return
            began = time.monotonic()
            try:
                await client.put(f"pauses/{caller}/{count}", "value")
            except kvclient.KvError as error:
                errors.append(error)
            waits.append(time.monotonic() - began)
            await asyncio.sleep(0.02)

    async with kvclient.connect(playground.uri) as client:
        working = asyncio.ensure_future(asyncio.to_thread(work))
        await asyncio.gather(working, *map(write, range(CALLERS)))
    print(summary(f"{name}: strong put", waits, "s"))
    return {
        f"{name}: no write fails ({len(errors)} failed)": not errors,
        f"{name}: no write waits for {WAIT_S_MAX} s": max(waits) < WAIT_S_MAX,
    }


async def restart(python: Sequence[str]) -> dict[str, bool]:
    """Restart each node without waiting for the previous one to catch up."""
    stops: list[float] = []

    def work() -> None:
        for name in playground.names:
            stops.append(playground.stop(name))
            playground.start(name)

    with Kvnode(python) as kvnode:
        playground = kvnode.playground
        claims = await write_during("restart", playground, work)
    print(summary("restart: stop", stops, "s"))
    return claims | {f"restart: each node stops within {STOP_S_MAX} s": max(stops) < STOP_S_MAX}


async def resize(python: Sequence[str]) -> dict[str, bool]:
    """Add four nodes to a cluster of one, and remove them again."""

    def work() -> None:
        for _ in range(4):
            kvctl(playground, "cluster", "add")
        kvctl(playground, "node", "replication-factor", 1, "--wait")
        for name in reversed(playground.names[1:]):
            kvctl(playground, "cluster", "remove", name)

    with Kvnode(python, nodes=1) as kvnode:
        playground = kvnode.playground
        return await write_during("resize", playground, work)


async def flush(_: Sequence[str]) -> dict[str, bool]:
    """Commit rows on a thread, as an urgent flush does, and time each iteration of the event loop."""
    rng = random.Random(1)
    rows = {rng.randbytes(20): rng.randbytes(150) for _ in range(20_000)}
    urgent = Pacer(time.perf_counter, int, 1).on_thread(rows.items(), lambda: True)
    with tempfile.TemporaryDirectory() as directory:
        store = LmdbStore(Path(directory), 256 << 20)
        timestamps = [time.perf_counter()]
        commit = asyncio.get_running_loop().run_in_executor(None, store.commit, {1: urgent})
        while not commit.done():
            await asyncio.sleep(0)
            timestamps.append(time.perf_counter())
        await commit
        store.close()
    pauses_ms = sorted(1000 * (later - earlier) for earlier, later in itertools.pairwise(timestamps))
    print(summary("flush: iteration of the event loop", pauses_ms, "ms"))
    return {
        "flush: 99 % of the iterations take less than 10 ms": pauses_ms[len(pauses_ms) * 99 // 100] < 10,
        "flush: no iteration takes 100 ms": pauses_ms[-1] < 100,
    }


PARTS = {part.__name__: part for part in (restart, resize, flush)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))


def main(options: argparse.Namespace) -> int:
    """Run the measurements that the command line names, or all of them."""
    print(machine())
    claims: dict[str, bool] = {}
    for name in options.only:
        claims |= asyncio.run(PARTS[name](options.python))
    return verdict(claims)
