"""Workload that checks changes of TTLs, pops and deletions of a prefix through the SDK.

Each round has a new prefix, so a request whose outcome is unknown cannot disturb a later round. The round
writes keys, changes their TTLs, and then lets all ways of deleting them compete.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from kvclient import AsyncClient, Delete, KvError, Put
from tests.sim.sdk_client import SdkClient
from tests.sim.world import World

CLIENTS = 2
PAUSE_S_MEAN = 0.7
TTLS_S = (10_000, 20_000, 30_000)
TTL_TOLERANCE_S = 1_000
"""This exceeds the length of a run, and is less than the distance between two TTLs."""


class Deletes:
    """Clients that check that a key is deleted once, and that a change of its TTL never brings it back."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.loop.random("deletes")
        self._is_running = True

    def start(self) -> None:
        """Start the clients."""
        # A change of a TTL writes the same value again.
        self._world.checker.txn_invariants.values_are_unique = False
        names = [f"deleter{number}" for number in range(CLIENTS)]
        self._tasks = [self._world.loop.create_task(self._run(name), name=name) for name in names]

    async def stop(self) -> None:
        """Stop the clients and wait for their rounds."""
        self._is_running = False
        await asyncio.gather(*self._tasks)

    async def _run(self, name: str) -> None:
        client = SdkClient(self._world, name, self._world.loop.random(name))
        client.enter()
        for number in itertools.takewhile(lambda _: self._is_running, itertools.count()):
            await self._world.sleep(self._rng.expovariate(1 / PAUSE_S_MEAN))
            with suppress(KvError):
                await self._round(client.kv, f"{name}/{number}/")
        await client.kv.close()

    async def _round(self, kv: AsyncClient, prefix: str) -> None:
        values = {f"{prefix}{number}": f"value of {prefix}{number}" for number in range(6)}
        neighbor = prefix[:-1] + "0"
        await kv.put(neighbor, neighbor)
        puts = [Put(key, value, ttl=TTLS_S[1]) for key, value in values.items()]
        await kv.txn().then(*puts).commit()
        # Without this step, the deletes can arrive while the transaction still holds its locks.
        if self._rng.random() < 0.5:
            await self._check_ttl_changes(kv, *self._rng.choice(list(values.items())))
        await self._check_deletes(kv, prefix, values)
        if await kv.pop(neighbor) is None:
            self._world.violate("only keys with the prefix are deleted", f"{neighbor} is missing")

    async def _check_ttl_changes(self, kv: AsyncClient, key: str, value: str) -> None:
        expected_s: float = TTLS_S[1]
        for _ in range(3):
            ttl_s = self._rng.choice(TTLS_S)
            method = self._rng.choice(("expire", "touch", "persist"))
            found = await (kv.persist(key) if method == "persist" else getattr(kv, method)(key, ttl_s))
            expected_s = {"expire": ttl_s, "touch": max(ttl_s, expected_s), "persist": math.inf}[method]
            read = await kv.get(key)
            self._world.counts["TTL changes checked"] += 1
            if not (
                found
                and read is not None
                and read.text == value
                and math.isclose(read.ttl_remaining or math.inf, expected_s, abs_tol=TTL_TOLERANCE_S)
            ):
                details = f"{method} returned {found}; expected a TTL of {expected_s} s, but read {read}"
                self._world.violate("a change of a TTL changes only the TTL", f"{key}: {details}")

    async def _check_deletes(self, kv: AsyncClient, prefix: str, values: dict[str, str]) -> None:
        keys = list(values)
        contended = self._rng.sample(keys, 2)

        async def pop(key: str) -> int:
            popped = await kv.pop(key, timeout=self._timeout_s())
            if popped is not None:
                self._world.counts["keys popped"] += 1
                if popped.text != values[key]:
                    self._world.violate("a pop returns the key's value", f"{key}: {popped}")
            return popped is not None

        async def delete_prefix() -> int:
            deleted = await kv.delete_prefix(prefix, timeout=self._timeout_s())
            self._world.counts["keys deleted by prefix"] += deleted
            if left := await kv.count(prefix=prefix):
                self._world.violate("deleting a prefix leaves no earlier key", f"{prefix} has {left} keys")
            return deleted

        async def delete_together() -> int:
            result = await kv.txn().then(*map(Delete, contended)).commit(timeout=self._timeout_s())
            return sum(map(bool, result.results))

        async def persist(key: str) -> int:
            await kv.persist(key, timeout=self._timeout_s())
            return 0

        calls = [partial(method, key) for method in (pop, pop, persist) for key in contended]
        counts = await asyncio.gather(
            *map(self._count_of, [*calls, delete_together, delete_prefix, delete_prefix])
        )
        known = sum(count or 0 for count in counts)
        if known > len(keys) or (known < len(keys) and None not in counts):
            self._world.violate("each key is deleted once", f"{prefix} had {len(keys)} keys: {counts}")

    def _timeout_s(self) -> float:
        return self._rng.choice((0.5, 10.0, 10.0, 10.0))

    async def _count_of(self, call: Callable[[], Awaitable[int]]) -> int | None:
        """Run a call after a short delay. Return the number of keys that it deleted, or None if it failed."""
        await self._world.sleep(self._rng.choice((0.0, self._rng.uniform(0.0, 0.02))))
        with suppress(KvError):
            return await call()
        return None
