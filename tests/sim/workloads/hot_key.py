"""Fairness check for SDK transactions that contend for one key.

The check runs after all faults are healed. Every transaction must succeed, and no client may starve.
"""

from __future__ import annotations

import asyncio

from kvclient import AsyncOptimisticTransaction
from kvnode.errors import KvnodeError
from tests.sim.sdk_client import SdkClient
from tests.sim.world import World
from tests.support.values import bytes_of

CLIENTS = 5
TIME_S = 2.0
TIMEOUT_S = 5.0
SHARE_MIN = 0.8
"""The minimum ratio of the slowest client's commits to the fastest client's."""
KEY = b"hot"


async def check_hot_key(world: World) -> None:
    """Run clients that increment one key in cross-shard transactions, and check fairness and the total."""
    counts = await asyncio.gather(*(_count(world, f"h{number + 1}") for number in range(CLIENTS)))
    world.counts["transactions of a hot key"] += sum(counts)
    if min(counts) < SHARE_MIN * max(counts) - 1:
        world.violate("each client of a hot key gets its share", f"{counts} transactions in {TIME_S} s")
    last = SdkClient(world, "hot", world.loop.random("client hot"))
    found = await last.checked_call(last.kv.get(KEY), TIMEOUT_S, "the sum")
    if found is None or int(found.value) != sum(counts):
        world.violate("each transaction counts once", f"the clients committed {counts}, the key is {found}")
    await last.kv.close()


async def _count(world: World, name: str) -> int:
    client = SdkClient(world, name, world.loop.random(f"client {name}"))
    count = 0
    until = world.loop.time() + TIME_S

    async def body(t: AsyncOptimisticTransaction) -> None:
        number = int(bytes_of(await t.get(KEY)) or 0)
        t.put(b"note of " + name.encode(), b"%d" % number)
        t.put(KEY, b"%d" % (number + 1))

    while world.loop.time() < until and not world.violations:
        try:
            await client.checked_call(
                client.kv.run_in_transaction(body, timeout=TIMEOUT_S), TIMEOUT_S, "run_in_transaction"
            )
            count += 1
        except KvnodeError as error:
            world.violate("transactions of a hot key succeed", f"{name}, after {count}: {error}")
    await client.kv.close()
    return count
