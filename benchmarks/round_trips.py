"""Count the round trips between nodes that each operation of the SDK waits for.

A proxy delays each round trip between nodes by 80 ms, which is far more than the CPU time of interpreted
nodes. The client reaches the nodes without a delay, and repeats each operation without a pause. The table
shows the latency divided by the round trip. Transactions use three keys in three shards, whose leaders are
three different nodes unless the row says otherwise.

Example:
    python -m benchmarks round-trips --leader-lease
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence

from benchmarks.measure import machine
from benchmarks.systems import Kvnode
from kvclient import AsyncClient, Get, Key, Put
from kvcommon.hashing import shard_of

DEFAULTS = {"rounds": 15}
SHARDS = 8
ROUND_TRIP_MS = 80

Operation = Callable[[int], Awaitable[object]]
"""An operation, which receives the number of its repetition."""


def _tags_by_leader(kvnode: Kvnode) -> list[list[str]]:
    """Return, for each node, one hash tag for every shard that the node leads."""
    tags: dict[int, bytes] = {}
    candidates = (b"{%d}" % number for number in itertools.count())
    while len(tags) < SHARDS:
        tag = next(candidates)
        tags.setdefault(shard_of(tag, SHARDS), tag)
    leaders = kvnode.leaders(tag for _, tag in sorted(tags.items()))
    return [[tag.decode() for tag in leaders if leaders[tag] == node] for node in kvnode.addresses]


def _operations(kv: AsyncClient, tags_by_leader: Sequence[Sequence[str]]) -> dict[str, Operation]:
    spread = [tags[0] for tags in tags_by_leader]
    together = max(tags_by_leader, key=len)[:3]

    async def create(name: str, tags: Sequence[str]) -> None:
        puts = (Put(name + tag, "1") for tag in tags)
        await kv.txn().if_(Key(name + tags[0]).absent()).then(*puts).commit()

    async def create_and_get(number: int) -> None:
        await create(f"read/{number}", spread)
        await kv.get(f"read/{number}{spread[-1]}")

    async def lock(number: int) -> None:
        async with kv.lock(f"lock/{number}"):
            pass

    return {
        "put": lambda number: kv.put(f"single/{number}", "1"),
        "get": lambda number: kv.get(f"single/{number}"),
        "transaction on new keys": lambda number: create(f"new/{number}", spread),
        "transaction on new keys with one leader": lambda number: create(f"near/{number}", together),
        "transaction on the same keys again": lambda _: (
            kv.txn().then(*(Put(f"same{tag}", "1") for tag in spread)).commit()
        ),
        "transaction, and then a get of its key": create_and_get,
        "read-only transaction": lambda number: (
            kv.txn().then(*(Get(f"new/{number}{tag}") for tag in spread)).commit()
        ),
        "uncontended lock and unlock": lock,
    }


async def _measure(kvnode: Kvnode, rounds: int) -> None:
    tags_by_leader = _tags_by_leader(kvnode)
    if not all(tags_by_leader):
        raise SystemExit("A node leads no shard, so the results would not be comparable. Try again.")
    print(f"{'round trips':42}{'median':>7}{'min':>7}{'max':>7}")
    async with kvnode.client() as kv:
        for name, operation in _operations(kv, tags_by_leader).items():
            counts = []
            for number in range(rounds + 1):
                began = time.monotonic()
                await operation(number)
                counts.append((time.monotonic() - began) * 1000 / ROUND_TRIP_MS)
            del counts[0]  # The first operation opens connections, and follows a different operation.
            print(
                f"{name:42}{statistics.median(counts):7.1f}{min(counts):7.1f}{max(counts):7.1f}", flush=True
            )


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--leader-lease", action="store_true", help="enable election.leader_lease")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    print(f"{machine()}; {ROUND_TRIP_MS} ms between nodes")
    settings = {"election.leader_lease": options.leader_lease}
    with Kvnode(options.python, shards=SHARDS, settings=settings, round_trip_ms=ROUND_TRIP_MS) as kvnode:
        asyncio.run(_measure(kvnode, options.rounds))
    return 0
