"""Tests that the WAL stays bounded on a node that applies no entries."""

from __future__ import annotations

import asyncio

from kvclient import AsyncClient
from kvnode.runtime.wal_replay import ALIVE_RECORD
from kvnode.storage.records import NodeRecord
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.machine import EPOCH_MS


@on_simulated_cluster(nodes=1)
async def test_own_records_are_truncated_without_applied_entries(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """An idle or drained node keeps recording that it is alive. Padding stands in for weeks of that."""
    node = cluster.node("n1")
    storage = cluster.config.storage
    await node.storage.flusher.flush()
    applied = node.replicas[0].applied
    while node.core.wal.size_bytes < 3 * storage.segment_size_bytes:
        node.storage.driver.write_node_record(NodeRecord(ALIVE_RECORD, b"%04000d" % EPOCH_MS))
        await asyncio.sleep(0.001)
    await asyncio.sleep(storage.flush_interval_s + 1)
    assert node.replicas[0].applied == applied
    assert node.core.wal.size_bytes <= storage.segment_size_bytes
    await asyncio.sleep(storage.flush_interval_s)
    flushes = node.storage.flusher.durations.count
    await asyncio.sleep(2 * storage.flush_interval_s)
    assert node.storage.flusher.durations.count == flushes
