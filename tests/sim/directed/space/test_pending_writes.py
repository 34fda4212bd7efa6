"""Tests that pending eventual writes wait for disk space and are never lost (invariant 31)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvclient.errors import NoSpace
from tests.sim.cluster import SimulatedCluster, on_small_cluster
from tests.sim.directed.etcd.caller import PREFIX, create
from tests.sim.directed.space.test_full_store import MIB, SMALL, VALUE, empty, fill, limit


async def fill_with_pending_writes(
    cluster: SimulatedCluster, name: str, value: bytes = VALUE, count_max: int = 500
) -> list[str]:
    """Send eventual puts to one node until it is full, and return the acknowledged keys."""
    stub = cluster.stub(name)
    keys: list[str] = []
    while len(keys) < count_max:
        key = f"pending/{name}/{len(keys)}"
        try:
            await stub.Put(
                kv_pb2.PutRequest(key=key.encode(), value=value, consistency=kv_pb2.CONSISTENCY_EVENTUAL),
                timeout=2,
            )
        except grpc.RpcError as error:
            if "must flush" not in error.details():
                break
            await asyncio.sleep(0.05)
            continue
        keys.append(key)
        await asyncio.sleep(0.05)
    return keys


def assert_reserve_is_left(cluster: SimulatedCluster) -> None:
    """Assert that every node can write to its WAL and has at least a third of its reserve left."""
    for name in cluster.nodes:
        node = cluster.node(name)
        capacity = node.storage.space.measured.capacity
        assert not node.storage.driver.out_of_space, name
        assert node.storage.space.measured.used_bytes < capacity.size_bytes - capacity.reserve_bytes // 3, (
            name
        )


async def drain(cluster: SimulatedCluster, kv: AsyncClient, keys: list[str], prefix: str = "") -> None:
    """Delete each key once it is in the log, then wait until no node is full or has pending writes."""
    waiting = list(keys)
    async with asyncio.timeout(120):
        while waiting:
            # A strong range would wait for the client's writes, which need the space of these keys.
            listed = kv.range(prefix=f"{prefix}pending/", keys_only=True, max_staleness=0.1)
            for key in [item.key.decode() async for item in listed if not item.tentative]:
                await kv.delete(key)
                waiting.remove(key)
            await asyncio.sleep(0.5)
    await empty(cluster, kv, [])
    await cluster.until(
        lambda: (
            not any(
                replica.pending_writes.size
                for name in cluster.nodes
                for replica in cluster.node(name).replicas.values()
            )
        )
    )


@pytest.mark.slow
@on_small_cluster(shards=2)
async def test_writes_of_a_returning_node_wait_until_a_full_majority_has_room(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The deletes that free space must not let garbage collection supersede the pending writes."""
    await limit(cluster, SMALL)
    cluster.cut_off("n3")
    pending = await fill_with_pending_writes(cluster, "n3")
    cluster.nodes["n3"].kill("the test")
    cluster.network.heal()
    keys = await fill(kv)
    cluster.nodes["n3"].start()
    await asyncio.sleep(6)
    assert_reserve_is_left(cluster)
    for key in keys[:5]:
        await kv.delete(key)
    await asyncio.sleep(10)
    for key in keys[5:]:
        await kv.delete(key)
    await drain(cluster, kv, pending)


@pytest.mark.slow
@on_small_cluster(shards=2)
async def test_nodes_that_are_all_full_of_pending_writes_can_be_emptied(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The reserve admits a few writes at a time to the log, and deleting those frees space for the next."""
    await limit(cluster, SMALL)
    cluster.network.partition(["n1"], ["n2"], ["n3"])
    await asyncio.sleep(3)
    pending = [key for name in cluster.nodes for key in await fill_with_pending_writes(cluster, name)]
    cluster.network.heal()
    await asyncio.sleep(6)
    assert_reserve_is_left(cluster)
    await drain(cluster, kv, pending)


@pytest.mark.slow
@on_small_cluster()
async def test_pending_writes_do_not_block_gc_of_the_tombstones_that_take_their_space(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Deleting long keys with empty values frees no space until the tombstones are garbage-collected.

    Garbage collection normally waits for pending writes, which would be a deadlock here.
    """
    await limit(cluster, 3 * MIB)
    cluster.cut_off("n3")
    await fill_with_pending_writes(cluster, "n3")
    cluster.nodes["n3"].kill("the test")
    cluster.network.heal()
    keys = [f"{number:0400}" for number in range(100)]
    for key in keys:
        await kv.put(key, b"")
    await fill(kv)
    cluster.nodes["n3"].start()
    await asyncio.sleep(5)
    for key in keys:
        await kv.delete(key)
    await cluster.until(
        lambda: not cluster.node(cluster.leader().name).replicas[0].machine.rows.tombstones, within=10
    )


@pytest.mark.parametrize("is_flushed", [False, True])
@on_small_cluster()
async def test_pending_writes_count_once(
    cluster: SimulatedCluster, kv: AsyncClient, is_flushed: bool
) -> None:
    """Pending writes count as used space once accepted, and a flush writes only those not yet stored."""
    cluster.cut_off("n3")
    await fill_with_pending_writes(cluster, "n3", count_max=10)
    node = cluster.node("n3")
    if is_flushed:
        await node.storage.flusher.flush()
        assert node.replicas[0].local_rows() == []
    await asyncio.sleep(0.1)
    assert 10 * len(VALUE) < node.storage.space.measured.used_bytes < 11 * len(VALUE)


@pytest.mark.slow
@on_small_cluster()
async def test_partitioned_node_with_an_uncommitted_entry_keeps_its_reserve(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The entry stays in the WAL, and the node needs WAL space to learn the entry's outcome."""
    await limit(cluster, 10 * MIB)
    cluster.cut_off("n1")
    with pytest.raises(grpc.RpcError):
        await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"uncommitted"), timeout=1)
    pending = await fill_with_pending_writes(cluster, "n1")
    assert_reserve_is_left(cluster)
    cluster.network.heal()
    await drain(cluster, kv, pending)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_keyspace", "disk_size_bytes", "size_bytes", "writers"),
    [(False, SMALL, 200_000, 12), (True, SMALL, 200_000, 12), (True, 8 * MIB, 300_000, 24)],
)
@on_small_cluster()
async def test_burst_of_eventual_writes_leaves_room_for_their_flush(
    cluster: SimulatedCluster,
    kv: AsyncClient,
    in_keyspace: bool,
    disk_size_bytes: int,
    size_bytes: int,
    writers: int,
) -> None:
    """A flush copies the writes from the WAL. If it never fits, they are never sequenced or deleted."""
    await limit(cluster, disk_size_bytes)
    prefix = ""
    if in_keyspace:
        await create(cluster)
        prefix = PREFIX.decode()
    keys: list[str] = []

    async def write_until_full(writer: int) -> None:
        with suppress(NoSpace):
            for number in range(500):
                key = f"{prefix}pending/{writer}/{number}"
                await kv.put(key, bytes(size_bytes), consistency="eventual")
                keys.append(key)

    await asyncio.gather(*map(write_until_full, range(writers)))
    await asyncio.sleep(3)
    assert_reserve_is_left(cluster)
    await drain(cluster, kv, keys, prefix)
