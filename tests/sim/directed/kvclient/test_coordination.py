"""Tests the SDK's elections, semaphores, lease objects in writes, and event filters."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from kvclient import AsyncClient, Put, errors
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster(nodes=1)
async def test_election_elects_the_next_candidate_when_the_leader_resigns(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    first = kv.election("job")
    assert await first.leader() is None
    leadership = await first.campaign("ada")
    leader = await first.leader()
    assert (leader.text, leader.revision) == ("ada", leadership.fencing_token)
    async with kv.election("job") as second:
        with pytest.raises(errors.LockTimeout):
            await second.campaign("bob", wait_timeout=timedelta(seconds=1))
        campaign = asyncio.create_task(second.campaign("bob"))
        await first.resign()
        await first.resign()
        assert (await campaign).fencing_token > leadership.fencing_token
        assert (await first.leader()).text == "bob"
    assert await first.leader() is None


@on_simulated_cluster(nodes=1)
async def test_wait_timeout_of_none_overrides_that_of_the_semaphore(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    first, second, third = (kv.semaphore("job", 2, wait_timeout=0) for _ in range(3))
    assert [await slot.acquire() for slot in (first, second, third)] == [True, True, False]
    waiting = asyncio.create_task(third.acquire(wait_timeout=None))
    await asyncio.sleep(10)
    assert len(await kv.lock_queue("job")) == 3
    await first.release()
    assert await waiting


@on_simulated_cluster(nodes=1)
async def test_lease_object_works_in_batches_and_transactions(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with kv.watch(prefix="", kinds=["put", "delete"]) as changes:
        async with kv.lease(5) as lease:
            await kv.batch().put("a", "1", lease=lease).run()
            await kv.txn().then(Put("b", "1", lease=lease)).commit()
            async with kv.transaction() as t:
                t.put("c", "1", lease=lease)
            assert await kv.count() == 3
        assert await kv.count() == 0
        assert sorted([(await changes.next(5)).kind for _ in range(6)]) == ["delete"] * 3 + ["put"] * 3
