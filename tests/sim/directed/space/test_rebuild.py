"""Tests that a follower without room for two copies of its shard is rebuilt (invariants 11 and 31)."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from kvapi.v1 import kv_pb2
from kvapi.v1.message_pb2 import NODE_STATE_RECOVERING
from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster, on_small_cluster
from tests.sim.directed.space.test_full_store import MIB, VALUE, limit
from tests.sim.directed.steps import outcome

KEYS = 150
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL


async def flush_all(cluster: SimulatedCluster) -> None:
    await asyncio.sleep(0.5)
    for sim in cluster.live():
        assert await cluster.node(sim.name).storage.flusher.flush()


async def fill_most_of_n3(cluster: SimulatedCluster, kv: AsyncClient, *others: str) -> None:
    await limit(cluster, 12 * MIB, "n3", *others)
    for number in range(KEYS):
        await kv.put(f"large/{number}", VALUE)
    await flush_all(cluster)
    space = cluster.node("n3").storage.space
    assert not space.is_full
    assert 2 * space.measured.used_bytes > space.measured.capacity.size_bytes


async def fall_behind(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Cut n3 off until it needs a snapshot."""
    await fill_most_of_n3(cluster, kv)
    cluster.cut_off("n3")
    for number in range(5):
        await kv.put(f"small/{number}", "v")
    await flush_all(cluster)


def keys_on_n3(cluster: SimulatedCluster) -> int:
    replica = cluster.node("n3").replicas.get(0)
    return 0 if replica is None else replica.machine.rows.keys


@on_small_cluster()
async def test_follower_catches_up_and_keeps_its_eventual_write(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await fall_behind(cluster, kv)
    await cluster.stub("n3").Put(kv_pb2.PutRequest(key=b"own", value=b"v", consistency=EVENTUAL), timeout=2)
    cluster.network.heal()
    await cluster.until(lambda: keys_on_n3(cluster) == KEYS + 6)
    cluster.nodes["n1"].kill("the test")
    await kv.put("after", "v", timeout=30)


@on_small_cluster()
async def test_empty_replica_serves_no_reads(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await fall_behind(cluster, kv)
    cluster.network.heal()
    await cluster.until(lambda: not keys_on_n3(cluster))
    cluster.cut_off("n3")
    request = kv_pb2.GetRequest(key=b"large/0", consistency=EVENTUAL)
    for _ in range(2):
        await asyncio.sleep(3)
        assert 0 in cluster.node("n3").replicas
        assert cluster.node("n3").storage.status.state() == NODE_STATE_RECOVERING
        assert await outcome(cluster.stub("n3").Get(request, timeout=1)) != "OK"
        cluster.nodes["n3"].lose_power()
        cluster.nodes["n3"].start()
    cluster.network.heal()
    await cluster.until(lambda: 0 in cluster.node("n3").core.replica_set.serving)
    assert keys_on_n3(cluster) == KEYS + 5


@pytest.mark.parametrize("delay_s", [0.0, 0.01, 0.05, 0.3, 1.0])
@on_small_cluster()
async def test_rebuild_survives_the_loss_of_the_leader_and_of_power(
    cluster: SimulatedCluster, kv: AsyncClient, delay_s: float
) -> None:
    await fall_behind(cluster, kv)
    cluster.network.heal()
    await cluster.until(lambda: not keys_on_n3(cluster))
    await asyncio.sleep(delay_s)
    cluster.nodes["n1"].kill("the test")
    cluster.nodes["n3"].lose_power()
    cluster.nodes["n3"].start()
    await kv.put("after", "v", timeout=60)
    await cluster.until(lambda: keys_on_n3(cluster) == KEYS + 6)


@on_small_cluster()
async def test_corrupt_follower_keeps_its_log_while_the_majority_depends_on_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Only n1 and n3 have the last write, so n3 must wait for n2 before it discards anything."""
    await fill_most_of_n3(cluster, kv)
    cluster.cut_off("n2")
    await kv.put("last", "v")
    await flush_all(cluster)
    replica = cluster.node("n3").replicas[0]
    cluster.nodes["n3"].store.corrupt_shards[0] = "the test"
    await cluster.until(lambda: cluster.node("n3").peers.snapshots.not_installed >= 2)
    assert cluster.node("n3").replicas.get(0) is replica
    cluster.network.heal()
    await cluster.until(lambda: cluster.node("n3").peers.snapshots.installed, within=200)
    assert keys_on_n3(cluster) == KEYS + 1
    assert not cluster.nodes["n3"].store.corrupt_shards


@on_small_cluster()
async def test_two_corrupt_followers_discard_their_replicas_in_turn(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await fill_most_of_n3(cluster, kv, "n2")
    for name in ("n2", "n3"):
        cluster.nodes[name].store.corrupt_shards[0] = "the test"
    async with asyncio.timeout(200):
        while not all(cluster.node(name).peers.snapshots.installed for name in ("n2", "n3")):
            replicas = [cluster.node(name).replicas.get(0) for name in ("n2", "n3")]
            assert any(replica is not None and replica.applied for replica in replicas)
            await asyncio.sleep(0.02)


@pytest.mark.interpreted
@on_small_cluster()
async def test_follower_catches_up_after_a_crash_between_discarding_its_log_and_its_rows(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The follower restarts at its flushed index, which is below the one that it has acknowledged."""
    await kv.put("flushed", "v")
    await flush_all(cluster)
    await kv.put("logged", "v")
    await asyncio.sleep(0.5)
    node = cluster.node("n3")
    with patch.object(node.storage.sweeper, "clear", lambda _: asyncio.sleep(60)):
        cluster.nodes["n3"].group.run(lambda: node.membership.replica_manager.remove_replica(0))
        await asyncio.sleep(0.2)
        cluster.nodes["n3"].lose_power()
    cluster.nodes["n3"].start()
    assert keys_on_n3(cluster) == 1
    await cluster.until(lambda: keys_on_n3(cluster) == 2, within=10)
