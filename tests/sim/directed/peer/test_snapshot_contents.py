"""Tests that a snapshot carries the replicated state that is not a key."""

from __future__ import annotations

import asyncio

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Put
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.workloads.txn import spread


async def leave_n3_behind(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    cluster.cut_off("n3")
    for key in spread(b"missed", 10, cluster.config.cluster.shards):
        await kv.put(key, "v")
    await asyncio.sleep(5)


async def install_snapshots_on_n3(cluster: SimulatedCluster) -> None:
    await cluster.node("n1").storage.flusher.flush()
    cluster.network.heal()
    await cluster.until(lambda: cluster.node("n3").peers.snapshots.installed >= cluster.config.cluster.shards)


@on_simulated_cluster(shards=2)
async def test_snapshot_carries_prepared_transactions(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await leave_n3_behind(cluster, kv)
    withhold_decisions(cluster)
    await kv.txn().then(*(Put(key, "v") for key in spread(b"k", 2, 2))).commit()
    await install_snapshots_on_n3(cluster)
    replicas = cluster.node("n3").replicas.values()
    assert [len(replica.machine.transactions.prepared) for replica in replicas] == [1, 1]


@on_simulated_cluster()
async def test_leader_that_installed_a_snapshot_does_not_repeat_a_request(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await leave_n3_behind(cluster, kv)
    request = kv_pb2.RequestId(session=bytes(16), sequence=1, started=cluster.node("n1").core.clock.now())
    put = kv_pb2.PutRequest(key=b"k", value=b"first", request=request)
    await cluster.stub("n1").Put(put, timeout=5)
    await kv.put("k", "second")
    await install_snapshots_on_n3(cluster)
    await asyncio.sleep(1)
    await cluster.transfer(0, "n3")
    await cluster.stub("n3").Put(put, timeout=5)
    assert (await cluster.stub("n3").Get(kv_pb2.GetRequest(key=b"k"), timeout=5)).value == b"second"
