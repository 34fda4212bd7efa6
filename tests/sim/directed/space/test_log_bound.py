"""Tests that the unflushed log stays within its bound, and that a full log blocks nothing for good.

The simulator also checks after every write that the WAL has not grown (invariant 31).
"""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode.runtime.wal_replay import ALIVE_RECORD
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.records import NodeRecord
from tests.sim.cluster import SimulatedCluster, on_small_cluster
from tests.sim.directed.space.test_follower_backlog import keys_of
from tests.sim.directed.space.test_full_store import SMALL, limit
from tests.sim.directed.steps import outcome
from tests.sim.machine import EPOCH_MS

VALUE = bytes(8_000)


async def put(cluster: SimulatedCluster, name: str, key: str) -> str:
    request = kv_pb2.PutRequest(key=key.encode(), value=VALUE)
    return await outcome(cluster.stub(name).Put(request, timeout=0.05))


async def fill_log(cluster: SimulatedCluster, name: str, shard: int) -> None:
    """Make a leader append uncommitted entries until it rejects one."""
    cluster.node(name).replicas[shard].raft.commits_paused = True
    assert "OVERLOADED" in await asyncio.gather(*(put(cluster, name, key) for key in keys_of(shard, 30)))


async def overwrite_wal(cluster: SimulatedCluster, name: str) -> None:
    """Write twice the WAL's size in the node's own records. Padding stands in for days of them."""
    node = cluster.node(name)
    record = NodeRecord(ALIVE_RECORD, b"%04000d" % EPOCH_MS)
    for _ in range(2 * node.core.layout.wal_bytes // 80_000):
        await asyncio.gather(*(node.storage.driver.write_node_record(record) for _ in range(20)))
    assert node.core.wal.checkpoints


@on_small_cluster(shards=2)
async def test_follower_that_cannot_flush_falls_behind_and_recovers(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n3")
    async with node.storage.flusher.lock:
        for number in range(150):
            await kv.put(f"key/{number % 5}", VALUE)
        assert node.core.layout.applied_bytes < node.core.wal.live_bytes < node.core.layout.log_bytes
    cluster.nodes["n2"].kill("the test")
    assert await kv.delete("key/0", timeout=30)


@on_small_cluster()
async def test_eventual_overwrites_wait_for_a_flush(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Coalescing keeps the pending writes few, but the WAL has a record of each."""
    cluster.cut_off("n3")
    node = cluster.node("n3")
    request = kv_pb2.PutRequest(key=b"key", value=VALUE, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    async with node.storage.flusher.lock:
        outcomes = [await outcome(cluster.stub("n3").Put(request, timeout=2)) for _ in range(30)]
        assert outcomes[-1] == "OVERLOADED"
    await asyncio.sleep(0.5)
    await cluster.stub("n3").Put(request, timeout=2)


@on_small_cluster(shards=2)
async def test_full_logs_of_two_leaders_commit_after_an_election(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Each node must take the other's entries and its first entry of the term, although its log is full."""
    await cluster.transfer(1, "n2")
    await limit(cluster, SMALL)
    cluster.nodes["n3"].kill("the test")
    cluster.network.partition(["n1"], ["n2"])
    await asyncio.gather(fill_log(cluster, "n1", 0), fill_log(cluster, "n2", 1))
    for name in ("n1", "n2"):
        await overwrite_wal(cluster, name)
        cluster.nodes[name].lose_power()
        cluster.nodes[name].start()
    cluster.network.heal()
    assert await kv.count(prefix="key/", timeout=30) >= 30


@on_small_cluster(shards=2)
async def test_full_log_of_a_stalled_shard_does_not_block_another_shard(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await cluster.transfer(1, "n2")
    await fill_log(cluster, "n1", 0)
    await kv.put_many(dict.fromkeys(keys_of(1, 20), 8 * VALUE), timeout=60)


@on_small_cluster()
async def test_deposed_leader_whose_log_is_full_catches_up(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.network.partition(["n1"], ["n2", "n3"])
    await fill_log(cluster, "n1", 0)
    await overwrite_wal(cluster, "n1")
    await asyncio.sleep(5)
    await kv.put("key", "new")
    cluster.network.heal()
    await cluster.until(lambda: cluster.node("n1").replicas[0].machine.rows.keys == 1)


def fail_to_commit(*_: object) -> None:
    raise OutOfSpace("the test")


@pytest.mark.interpreted
@on_small_cluster()
async def test_failed_flush_truncates_nothing_that_the_store_lacks(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("strong", "value")
    await asyncio.sleep(0.5)
    cluster.cut_off("n2")
    request = kv_pb2.PutRequest(key=b"key", value=b"value", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    await cluster.stub("n2").Put(request, timeout=2)
    last_index = cluster.node("n2").replicas[0].raft.log.last_index
    for _ in range(2):
        flusher = cluster.node("n2").storage.flusher
        flusher._commit = fail_to_commit  # type: ignore[method-assign,assignment]
        assert not await flusher.flush()
        await overwrite_wal(cluster, "n2")
        cluster.nodes["n2"].lose_power()
        cluster.nodes["n2"].start()
        replica = cluster.node("n2").replicas[0]
        assert replica.raft.log.last_index == last_index
        assert replica.pending_writes.count_at_key(b"key") == 1
