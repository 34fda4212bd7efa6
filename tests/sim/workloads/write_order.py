"""Workload that checks that a native watch delivers the writes of a shard in the order of real time.

A transaction over several shards is acknowledged before its shards apply it. A write that begins afterwards
must not overtake it, even if it has other keys.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress

from kvclient import Change, ChangeCause, KvError, Put
from tests.sim.sdk_client import SdkClient
from tests.sim.world import World

REAL_TIME = "a watch delivers a shard's writes in the order of real time"
PREFIX = "ordered/"
WRITERS = 3
WATCHERS = 2
TAGS = 4


class WriteOrder:
    """Writers that send each write as soon as their previous one is acknowledged, and watches of the keys."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._ticks = itertools.count(1)
        """The clock that orders all beginnings and acknowledgements. A value is the tick of its beginning."""
        self._acknowledged: dict[int, int] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._is_running = True

    def start(self) -> None:
        """Start the writers and the watches."""
        loop = self._world.loop
        for number, run in enumerate([self._write] * WRITERS + [self._watch] * WATCHERS):
            name = f"o{number + 1}"
            client = SdkClient(self._world, name, loop.random(f"client {name}"))
            self._tasks.append(loop.create_task(run(client), name=name))

    async def stop(self) -> None:
        """Stop the clients, and wait for their requests."""
        self._is_running = False
        await asyncio.gather(*self._tasks)

    async def _write(self, client: SdkClient) -> None:
        client.enter()
        rng = client.rng
        while self._is_running:
            await self._world.sleep(rng.expovariate(1 / 0.15))
            tags = rng.sample(range(TAGS), TAGS)
            with suppress(KvError):
                await self._commit(client, tags[: rng.randint(2, TAGS)])
                await self._commit(client, tags[: rng.choice((1, 1, 2))])
        await client.kv.close()

    async def _commit(self, client: SdkClient, tags: list[int]) -> None:
        began = next(self._ticks)
        keys = [f"{PREFIX}{{{tag}}}{client.rng.randrange(8)}" for tag in tags]
        if len(keys) == 1:
            await client.kv.put(keys[0], str(began), timeout=1.0)
        else:
            await client.kv.txn().then(*(Put(key, str(began)) for key in keys)).commit(timeout=1.0)
        self._acknowledged[began] = next(self._ticks)

    async def _watch(self, client: SdkClient) -> None:
        client.enter()
        while self._is_running:
            prefix = PREFIX + client.rng.choice(("", "", "{0}"))
            until = self._world.loop.now + client.rng.choice((0.5, 3.0, 10.0))
            newest: dict[int, Change] = {}
            with suppress(KvError):
                async with client.kv.watch(prefix=prefix) as watch:
                    while self._is_running and self._world.loop.now < until:
                        event = await watch.next(wait_timeout=0.3)
                        if isinstance(event, Change) and event.cause is not ChangeCause.SNAPSHOT:
                            self._check(event, newest)
                        elif event is not None:
                            break  # The rows of a resync are in the order of their keys.
            await self._world.sleep(0.05)
        await client.kv.close()

    def _check(self, change: Change, newest: dict[int, Change]) -> None:
        """Check a change against the delivered change of its shard whose write began last."""
        other = newest.setdefault(change.shard, change)
        began = int(change.value)
        self._world.counts["watch events checked against real time"] += 1
        if began > int(other.value):
            newest[change.shard] = change
        elif began in self._acknowledged and self._acknowledged[began] < int(other.value):
            message = f"{change} was acknowledged before {other} began, but was delivered after it"
            self._world.violate(REAL_TIME, message)
