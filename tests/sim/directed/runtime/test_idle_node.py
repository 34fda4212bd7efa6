"""Tests that an idle node does little work, but still releases disk space (invariant 31)."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode.node import Node
from kvnode.runtime.idleness import IDLE_AFTER_TICKS
from kvnode.runtime.lifecycle import TICKS_PER_SECOND
from kvnode.runtime.wal_replay import ALIVE_RECORD
from kvnode.shard.pending_rows import LOCAL
from kvnode.storage.records import NodeRecord
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.machine import EPOCH_MS, LOCAL_END

EVENTUAL_PUT = kv_pb2.PutRequest(key=b"e", consistency=kv_pb2.CONSISTENCY_EVENTUAL)


async def fill_segments(node: Node) -> None:
    """Write the records with which a node notes that it is alive. Padding stands in for days of them."""
    while node.core.wal.size_bytes < 3 * node.config.storage.segment_size_bytes:
        node.storage.driver.write_node_record(NodeRecord(ALIVE_RECORD, b"%04000d" % EPOCH_MS))
        await asyncio.sleep(0.001)


async def check_truncation_keeps_the_log(cluster: SimulatedCluster, name: str, last_index: int) -> None:
    node = cluster.node(name)
    await fill_segments(node)
    await node.storage.flusher.flush()
    assert node.replicas[0].flushed < last_index
    await asyncio.sleep(cluster.config.storage.flush_interval_s + 1)
    assert node.core.wal.size_bytes <= cluster.config.storage.segment_size_bytes
    cluster.nodes[name].lose_power()
    cluster.nodes[name].start()
    assert cluster.node(name).replicas[0].raft.log.last_index == last_index


@on_simulated_cluster(nodes=1)
async def test_own_records_are_truncated_without_applied_entries(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n1")
    storage = cluster.config.storage
    await node.storage.flusher.flush()
    applied = node.replicas[0].applied
    await fill_segments(node)
    await asyncio.sleep(storage.flush_interval_s + 1)
    assert node.replicas[0].applied == applied
    assert node.core.wal.size_bytes <= storage.segment_size_bytes
    await asyncio.sleep(storage.flush_interval_s)
    flushes = node.storage.flusher.durations.count
    await asyncio.sleep(2 * storage.flush_interval_s)
    assert node.storage.flusher.durations.count == flushes


@on_simulated_cluster()
async def test_corrupt_replica_does_not_pin_the_wal(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The replica has applied an entry that it cannot flush until it is repaired."""
    node = cluster.node("n2")
    replica = node.replicas[0]
    await node.peers.scrubber.stop()
    await kv.put("b", "1")
    await asyncio.sleep(0.5)
    await node.storage.flusher.flush()
    cluster.nodes["n2"].store.corrupt(0, b"db")
    await kv.put("a", "1")
    await kv.increment("b")
    await cluster.until(lambda: replica.machine.rows.corruption)
    cluster.cut_off("n2")
    assert replica.applied > replica.flushed
    await check_truncation_keeps_the_log(cluster, "n2", replica.raft.log.last_index)


@on_simulated_cluster()
async def test_pending_rows_are_deleted_after_a_snapshot_has_sequenced_them(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n3")
    replica = node.replicas[0]
    replica.awaits_repair = True  # The replica must not apply the entry that sequences its write.
    await cluster.stub("n3").Put(EVENTUAL_PUT, timeout=1)
    await asyncio.sleep(0.5)
    cluster.cut_off("n3")
    await node.storage.flusher.flush()
    assert list(node.env.store.scan(0, LOCAL, LOCAL_END))
    for _ in range(5):
        await kv.put("k", "v")
    await asyncio.sleep(5)
    await cluster.node("n1").storage.flusher.flush()
    cluster.network.heal()
    await cluster.until(lambda: node.peers.snapshots.installed)
    replica.awaits_repair = False
    await asyncio.sleep(cluster.config.storage.flush_interval_s + 1)
    assert not list(node.env.store.scan(0, LOCAL, LOCAL_END))


async def count_ticks(cluster: SimulatedCluster, node: Node, ticks: int) -> tuple[int, int]:
    """Return how often the flusher and the failure detector run within the node's next `ticks` ticks."""
    flusher = node.storage.flusher
    liveness = node.peers.liveness
    with (
        patch.object(flusher, "tick", wraps=flusher.tick) as housekeeping,
        patch.object(liveness, "tick", wraps=liveness.tick) as detection,
    ):
        last = node.lifecycle.ticks + ticks
        await cluster.until(lambda: node.lifecycle.ticks >= last, within=30)
    return housekeeping.call_count, detection.call_count


@on_simulated_cluster()
async def test_idle_node_slows_its_housekeeping_but_not_its_failure_detector(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n2")
    await count_ticks(cluster, node, 2 * IDLE_AFTER_TICKS)
    await node.storage.flusher.flush()
    await count_ticks(cluster, node, 2 * IDLE_AFTER_TICKS)
    assert await count_ticks(cluster, node, TICKS_PER_SECOND) == (1, TICKS_PER_SECOND)


@on_simulated_cluster()
async def test_write_ends_idleness_at_the_next_tick(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    node = cluster.node("n2")
    await count_ticks(cluster, node, 2 * IDLE_AFTER_TICKS)
    await cluster.stub("n2").Put(EVENTUAL_PUT, timeout=1)
    assert await count_ticks(cluster, node, TICKS_PER_SECOND) == (TICKS_PER_SECOND, TICKS_PER_SECOND)
