"""Tests the timeout and the reservation of `run_in_transaction` in a key's contention queue."""

from __future__ import annotations

import asyncio
import random
from contextlib import nullcontext
from functools import partial

import pytest

from kvclient import AsyncClient, AsyncOptimisticTransaction
from kvnode.concurrency import contention_queue
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster()
async def test_second_attempt_survives_a_shard_without_a_leader(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The attempt after a conflict reads in calls of 4.5 s, and the outage is longer than one of them."""
    attempts = 0

    async def body(transaction: AsyncOptimisticTransaction) -> None:
        nonlocal attempts
        attempts += 1
        await transaction.get("key")
        transaction.put("key", "second")
        if attempts == 1:
            await kv.put("key", "first")

    running = asyncio.create_task(kv.run_in_transaction(body, timeout=60))
    replica = cluster.node("n1").replicas[0]
    applied = replica.applied
    # Wait for two entries: the put, and the commit that conflicts with it.
    while replica.applied < applied + 2 and not running.done():
        await asyncio.sleep(0.00001)
    cluster.network.partition(["n1"], ["n2", "n3"])
    cluster.nodes["n2"].kill("the test")
    await asyncio.sleep(15)
    cluster.network.heal()
    await running
    assert attempts >= 2


@pytest.mark.parametrize("fails", [False, True])
@on_simulated_cluster(nodes=1)
async def test_attempt_that_writes_nothing_releases_its_reservation(
    cluster: SimulatedCluster, kv: AsyncClient, fails: bool
) -> None:
    """The next transaction in the key's queue does not have to wait for the reservation to expire."""
    turns = cluster.node("n1").kv.services.contention
    held: list[bool] = []

    async def body(transaction: AsyncOptimisticTransaction) -> None:
        await transaction.get("key")
        held.append(bool(turns._held))
        if len(held) == 1:
            await kv.put("key", "changed")
        elif fails:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError) if fails else nullcontext():
        await kv.run_in_transaction(body)
    assert held == [False, True]
    assert not turns._held


@pytest.mark.parametrize("reads_concurrently", [False, True])
@on_simulated_cluster(shards=3)
async def test_transfers_between_few_accounts_never_deadlock(
    cluster: SimulatedCluster, kv: AsyncClient, reads_concurrently: bool
) -> None:
    """No reservation expires here, so transactions that wait for each other would time out."""
    rng = random.Random(1)
    accounts = [f"account/{number}" for number in range(5)]

    async def transfer(transaction: AsyncOptimisticTransaction, source: str, target: str) -> None:
        if reads_concurrently:
            await asyncio.gather(transaction.get(source), transaction.get(target))
        for key, change in ((source, -1), (target, 1)):
            account = await transaction.get(key)
            transaction.put(key, str((int(account.value) if account else 0) + change))

    async def caller() -> None:
        for _ in range(8):
            source, target = rng.sample(accounts, 2)
            await kv.run_in_transaction(partial(transfer, source=source, target=target), timeout=10)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(contention_queue, "RESERVATION_TTL", 100.0)
        await asyncio.gather(*(caller() for _ in range(12)))
    assert sum([int(item.value) async for item in kv.range(prefix="account/")]) == 0
