"""Tests that a full WAL is freed if a copy of the stalled shards' entries fits (invariant 31)."""

from __future__ import annotations

import asyncio
import random

import pytest

from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.space.test_follower_backlog import (
    keys_of,
    put_without_commit,
    stall_entries,
    write_node_records,
)
from tests.sim.directed.space.test_full_store import MIB, VALUE, limit


async def fill_wal(cluster: SimulatedCluster) -> None:
    """Write node records until n2 is out of space. The caller must keep it from flushing."""
    while not cluster.node("n2").storage.driver.out_of_space:
        await write_node_records(cluster, 1)


def last_indexes(cluster: SimulatedCluster) -> list[int]:
    return [replica.raft.log.stable for _, replica in sorted(cluster.node("n2").replicas.items())]


@pytest.mark.parametrize(("disk_mib", "entries"), [(5, 18), (8, 40), (12, 75), (16, 75)])
@on_simulated_cluster()
async def test_wal_that_became_full_during_a_slow_flush_takes_the_entry_of_a_new_leader(
    cluster: SimulatedCluster, kv: AsyncClient, disk_mib: int, entries: int
) -> None:
    await stall_entries(cluster, disk_mib, entries)
    cluster.nodes["n1"].kill("the test")
    async with cluster.node("n2").storage.flusher.lock:
        await fill_wal(cluster)
    cluster.nodes["n1"].start()
    await asyncio.sleep(15)
    assert await kv.delete(keys_of(0, 1)[0])


@pytest.mark.slow
@pytest.mark.parametrize("number", range(12))
@on_simulated_cluster(shards=2)
async def test_full_wal_with_a_random_layout_is_freed_and_loses_no_entry(
    cluster: SimulatedCluster, kv: AsyncClient, number: int
) -> None:
    """The disk shrinks until little more than the copy fits, and the majority depends on that node."""
    rng = random.Random(number)
    keys = [*keys_of(0, rng.choice((1, 10, 30, 60))), *keys_of(1, rng.choice((1, 10, 30)))]
    if rng.random() < 0.5:
        rng.shuffle(keys)
    sim = cluster.nodes["n2"]
    async with cluster.node("n2").storage.flusher.lock:
        for key in keys:
            await put_without_commit(cluster, [key])
            if rng.random() < 2 / len(keys):
                await write_node_records(cluster, rng.randrange(15))
        cluster.nodes["n1"].kill("the test")
        cluster.nodes["n3"].kill("the test")
        free_bytes = len(keys) * len(VALUE) + rng.randrange(MIB // 2, 2 * MIB)
        await limit(cluster, sum(sim.disk.usage().sizes.values()) + free_bytes, "n2")
        await fill_wal(cluster)
    durable = last_indexes(cluster)
    for _ in range(rng.randrange(3)):
        await asyncio.sleep(rng.choice((0.0, 0.1, 2.0)) * rng.random())
        sim.lose_power()
        sim.start()
        assert last_indexes(cluster) == durable
    for replica in cluster.node("n2").replicas.values():
        replica.raft.commits_paused = False
    cluster.nodes["n1"].start()
    await asyncio.sleep(20)
    for shard in range(2):
        assert await kv.delete(keys_of(shard, 1)[0])
