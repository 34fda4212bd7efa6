"""Tests that the SDK spreads strong gets over the replicas only while one leader has most of its load."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from kvclient import AsyncClient
from kvclient._concurrency_limit import BUSY_PERMITS
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.kvclient.test_independence import key_in

CALLERS = 2 * BUSY_PERMITS


async def serving_nodes(kv: AsyncClient, keys: list[str], callers: int, value: str) -> Counter[str]:
    """Write the keys, read them concurrently, and count the reads that each node has served."""
    nodes = Counter[str]()

    async def read(key: str) -> None:
        for _ in range(6):
            found = await kv.get(key)
            assert found is not None
            assert found.text == value
            nodes[found.served.node] += 1

    for key in keys:
        await kv.put(key, value)
    await asyncio.gather(*(read(keys[number % len(keys)]) for number in range(callers)))
    return nodes


@on_simulated_cluster()
async def test_followers_serve_strong_gets_only_while_the_leader_is_busy(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await serving_nodes(kv, ["k"], CALLERS, "first")
    busy = await serving_nodes(kv, ["k"], CALLERS, "second")
    assert min(busy[name] for name in cluster.nodes) > busy.total() // 10
    assert list(await serving_nodes(kv, ["k"], 1, "third")) == [cluster.leader().name]


@on_simulated_cluster()
async def test_follower_without_its_leader_fails_no_get(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await serving_nodes(kv, ["k"], CALLERS, "first")
    follower = next(name for name in cluster.nodes if name != cluster.leader().name)
    cluster.cut_off(follower)
    assert follower not in await serving_nodes(kv, ["k"], CALLERS, "second")


@pytest.mark.parametrize("fault", ["partition", "silence"])
@on_simulated_cluster()
async def test_failed_follower_delays_gets_only_briefly(
    cluster: SimulatedCluster, kv: AsyncClient, fault: str
) -> None:
    await serving_nodes(kv, ["k"], CALLERS, "first")
    follower = next(name for name in cluster.nodes if name != cluster.leader().name)
    if fault == "partition":
        cluster.cut_off(follower)
    else:
        cluster.network.isolate(follower)
    began = cluster.loop.time()
    await serving_nodes(kv, ["k"], CALLERS, "second")
    assert cluster.loop.time() - began < 0.6


@on_simulated_cluster(shards=3)
async def test_gets_stay_at_the_leaders_if_those_share_the_load(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await cluster.transfer(0, "n1")
    await cluster.transfer(1, "n2")
    keys = [key_in(0, 3), key_in(1, 3)]
    await serving_nodes(kv, keys, 2, "first")
    assert set(await serving_nodes(kv, keys, CALLERS, "second")) == {"n1", "n2"}
