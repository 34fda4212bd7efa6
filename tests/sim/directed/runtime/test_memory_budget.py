"""Tests that the state of a node's replicas stays within its memory (invariant 15)."""

from __future__ import annotations

import asyncio

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Put
from kvnode.memory_budget import MemoryBudget
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.steps import outcome
from tests.sim.workloads.txn import spread

KIB = 1024


def shrink_budgets(cluster: SimulatedCluster, share_bytes: int) -> MemoryBudget:
    """Give each node a smaller budget than the setting allows, so that a short test can fill it."""
    for name in cluster.nodes:
        cluster.node(name).core.memory._share_bytes = share_bytes
    return cluster.node("n1").core.memory


@on_simulated_cluster(shards=4)
async def test_sessions_of_short_lived_clients_are_evicted_on_all_replicas(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    memory = shrink_budgets(cluster, 16 * KIB)
    for number in range(200):
        started = cluster.node("n1").core.clock.now()
        request = kv_pb2.RequestId(session=b"%016d" % number, sequence=1, started=started)
        put = kv_pb2.PutRequest(key=b"key/%d" % number, request=request)
        response = await cluster.stub("n1").Put(put, timeout=2)
    await asyncio.sleep(1)
    for name in cluster.nodes:
        held = sum(each.machine.clients.memory_bytes for each in cluster.node(name).replicas.values())
        assert memory.client_sessions_bytes // 2 < held <= memory.client_sessions_bytes
    assert (await cluster.stub("n1").Put(put, timeout=2)).revision == response.revision


@on_simulated_cluster(shards=4)
async def test_outcomes_of_transactions_and_eventual_writes_are_evicted(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    memory = shrink_budgets(cluster, 16 * KIB)
    keys = spread(b"key", 4, 4)
    for number in range(100):
        await kv.txn().then(*(Put(key, b"%d" % number) for key in keys)).commit()
        await kv.put(f"eventual/{number}", "v", consistency="eventual")
    await asyncio.sleep(3)
    for name in cluster.nodes:
        machines = [replica.machine for replica in cluster.node(name).replicas.values()]
        assert 0 < sum(each.transactions.outcomes_bytes for each in machines) <= memory.outcomes_bytes
        assert 0 < sum(each.eventual.recent_bytes for each in machines) <= memory.outcomes_bytes


@on_simulated_cluster(shards=4)
async def test_leases_of_all_shards_share_one_limit(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    memory = shrink_budgets(cluster, 4 * KIB)
    keys = spread(b"key", memory.leases_max + 1, 4)
    grant = cluster.stub("n1").Grant
    outcomes = [await outcome(grant(kv_pb2.GrantRequest(key=key, ttl_ms=5_000), timeout=2)) for key in keys]
    assert outcomes == ["OK"] * memory.leases_max + ["OVERLOADED"]
    await asyncio.sleep(10)
    await grant(kv_pb2.GrantRequest(key=keys[-1]), timeout=2)


@on_simulated_cluster()
async def test_pending_writes_of_peers_count_and_drain(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Three nodes fill their memory with their own writes. None may then take the others' in addition."""
    memory = shrink_budgets(cluster, 16 * KIB)
    cluster.network.partition(["n1"], ["n2"], ["n3"])
    await asyncio.sleep(3)
    accepted = 0
    for name in cluster.nodes:
        for number in range(20):
            key = f"{name}/{number}".encode()
            put = kv_pb2.PutRequest(key=key, value=bytes(8 * KIB), consistency=kv_pb2.CONSISTENCY_EVENTUAL)
            result = await outcome(cluster.stub(name).Put(put, timeout=2))
            accepted += result == "OK"
        assert result == "OVERLOADED"
    replicas = [cluster.node(name).replicas[0] for name in cluster.nodes]
    cluster.network.heal()
    async with asyncio.timeout(60):
        while any(replica.pending_writes.size for replica in replicas):
            for replica in replicas:
                if not replica.is_leader:
                    assert replica.pending_writes.size_bytes < 2 * memory.free_pending_memory_bytes(0, 0)
            await asyncio.sleep(0.001)
    assert await kv.count(prefix="n") == accepted


@on_simulated_cluster()
async def test_flush_of_a_large_store_changes_only_the_pages_that_fit(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put_many({f"key/{number}": bytes(4 * KIB) for number in range(300)})
    node = cluster.node("n1")
    assert await node.storage.flusher.flush()
    memory = shrink_budgets(cluster, 64 * KIB)
    page_bytes = node.storage.space.measured.usage.page_bytes
    for number in range(300):
        await kv.put(f"key/{number}/small", "v")
        assert len(node.core.replica_set.tables[0]) * page_bytes <= memory.dirty_pages_bytes
