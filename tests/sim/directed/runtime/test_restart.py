"""Tests what a node does after a restart without any request from a client."""

from __future__ import annotations

import asyncio

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster()
async def test_restarted_node_replicates_its_pending_write_without_a_later_write(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.cut_off("n3")
    put = kv_pb2.PutRequest(key=b"k", value=b"v", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    await cluster.stub("n3").Put(put, timeout=5)
    cluster.nodes["n3"].kill()
    await asyncio.sleep(5)
    cluster.network.heal()
    cluster.nodes["n3"].start()
    assert cluster.node("n3").replicas[0].pending_writes.size == 1
    await cluster.until(lambda: not cluster.node("n3").replicas[0].pending_writes.size, within=10)
    assert await kv.get("k") is not None


@on_simulated_cluster(nodes=5)
async def test_restarted_voters_elect_a_leader_while_most_members_are_down(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A node may vote once a majority of the shard's voters knows its incarnation."""
    voters = cluster.node(cluster.leader().name).replicas[0].raft.voters[:2]
    for machine in cluster.nodes.values():
        machine.kill()
    for name in voters:
        cluster.nodes[name].start()
    await cluster.until(lambda: any(cluster.node(name).replicas[0].is_leader for name in voters), within=20)
