"""Tests a snapshot that arrives while its node is stopping."""

from __future__ import annotations

import asyncio
from typing import Any

from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster()
async def test_stopping_node_installs_no_snapshot(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The installation would outlive the storage threads that it needs."""
    node = cluster.node("n3")
    cluster.cut_off("n3")
    for number in range(20):
        await kv.put(f"k{number}", "v")
    for name in ("n1", "n2"):
        await cluster.node(name).storage.flusher.flush()
    worker: Any = node.env.store_worker
    worker.hang()
    cluster.network.heal()
    await cluster.until(lambda: node.peers.snapshots._incoming)
    await node.peers.snapshots.stop()
    worker.recover()
    await asyncio.sleep(5)
    assert not node.replicas[0].installing
    assert node.replicas[0].machine.rows.keys == 0
