"""Tests that neither a backlog nor a restart leaves a node with a flush that never fits (invariant 31)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, errors
from kvnode.space.peers import lag_bytes
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster, on_small_cluster
from tests.sim.directed.etcd.caller import create
from tests.sim.directed.space.test_large_deletes import DISK_SIZE_BYTES, KIB, VALUE, shrink

pytestmark = pytest.mark.slow


@on_small_cluster()
async def test_follower_applies_a_backlog_of_small_deletes_with_large_history_in_steps(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    follower = cluster.nodes["n3"]
    follower.limit_disk(DISK_SIZE_BYTES)
    cluster.node("n3").storage.flusher.memtable_size_bytes_max = 256 * KIB
    cluster.node("n1").storage.flusher._entries_retained = 10_000
    etcd = await create(cluster)
    keys = [b"%02d" % number for number in range(22)]
    for key in keys:
        await etcd.call("Compact", revision=await etcd.put(key, VALUE))
        await asyncio.sleep(1.1)
    cluster.cut_off("n3")
    for key in keys:
        await etcd.call("DeleteRange", key=key)
        await asyncio.sleep(0.2)
    cluster.network.heal()
    await asyncio.sleep(5)
    assert cluster.node("n3").replicas[0].applied == cluster.node("n1").replicas[0].applied
    assert not follower.store.refused_commits


@on_small_cluster(nodes=1)
async def test_burst_of_deletes_is_applied_in_steps_whose_page_copies_fit(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await shrink(cluster)
    keys = [f"key/{number}" for number in range(1_000)]
    for first in range(0, len(keys), 100):
        await kv.put_many(dict.fromkeys(keys[first : first + 100], bytes(1_800)))
        await asyncio.sleep(0.5)
    for half in (sorted(keys)[::2], sorted(keys)[1::2]):
        await kv.delete_many(half, timeout=60)
        assert await cluster.node("n1").storage.flusher.flush()
    assert await kv.count(prefix="key/") == 0
    assert not cluster.nodes["n1"].store.refused_commits


@on_small_cluster()
async def test_leader_with_a_larger_disk_leaves_its_followers_their_reserves(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The writes between two heartbeats could be larger than a follower's reserve."""
    await shrink(cluster)
    cluster.nodes["n1"].limit_disk(20 * DISK_SIZE_BYTES)
    await asyncio.sleep(3)
    assert cluster.node("n1").replicas[0].is_leader
    keys: list[str] = []

    async def fill() -> None:
        with suppress(errors.NoSpace):
            while True:
                keys.append(f"key/{len(keys)}")
                await kv.put(keys[-1], bytes(50_000), timeout=30)

    await asyncio.gather(*(fill() for _ in range(16)))
    await asyncio.sleep(2)
    for name in ("n2", "n3"):
        space = cluster.node(name).storage.space
        assert (
            space.measured.used_bytes
            < space.measured.capacity.limit_bytes + space.measured.capacity.reserve_bytes // 4
        )
        assert not cluster.nodes[name].store.refused_commits
    for key in keys:
        await kv.delete(key)


@on_small_cluster()
async def test_one_write_cannot_take_the_reserves_of_nearly_full_followers(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await shrink(cluster)
    cluster.nodes["n1"].limit_disk(20 * DISK_SIZE_BYTES)
    await asyncio.sleep(3)
    for number in range(18):
        await kv.put(f"key/{number}", bytes(100_000))
        await asyncio.sleep(0.3)
    with pytest.raises(errors.NoSpace, match="nearly full: n2, n3"):
        await kv.put("large", bytes(1_400_000))
    await kv.put("small", "fits")


@on_small_cluster()
async def test_two_writes_that_fit_only_one_at_a_time_leave_the_followers_their_reserves(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await shrink(cluster)
    cluster.nodes["n1"].limit_disk(20 * DISK_SIZE_BYTES)
    await asyncio.sleep(3)
    for number in range(9):
        await kv.put(f"key/{number}", bytes(100_000))
        await asyncio.sleep(0.3)
    await asyncio.sleep(2)
    first = asyncio.create_task(kv.put("first", bytes(590_000)))
    await asyncio.sleep(0.002)
    with pytest.raises(errors.NoSpace):
        await kv.put("second", bytes(1_400_000))
    await first
    assert await kv.delete("key/0")


@on_small_cluster()
async def test_full_follower_does_not_spend_its_reserve_during_a_short_outage_of_the_other(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await shrink(cluster)
    for name in ("n1", "n2"):
        cluster.nodes[name].limit_disk(20 * DISK_SIZE_BYTES)
    await asyncio.sleep(3)
    for number in range(21):
        await kv.put(f"key/{number}", bytes(100_000))
        await asyncio.sleep(0.3)
    cluster.network.cut("n1", "n2")
    put = asyncio.create_task(kv.put("large", bytes(1_000_000), timeout=10))
    await asyncio.sleep(1.6)
    cluster.network.heal()
    await put
    await asyncio.sleep(5)
    space = cluster.node("n3").storage.space
    assert (
        space.measured.used_bytes
        < space.measured.capacity.limit_bytes + space.measured.capacity.reserve_bytes // 2
    )


@on_small_cluster()
async def test_small_puts_in_flight_do_not_block_deletes_after_the_followers_lose_their_reserves(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Another program fills both disks."""
    await shrink(cluster)
    cluster.nodes["n1"].limit_disk(20 * DISK_SIZE_BYTES)
    await asyncio.sleep(3)
    for number in range(12):
        await kv.put(f"key/{number}", bytes(100_000))
        await asyncio.sleep(0.3)
    await asyncio.sleep(2)
    space = cluster.node("n3").storage.space
    lost_bytes = space.measured.capacity.size_bytes - space.measured.used_bytes + 50_000
    for number in range(400):
        if number == 20:
            for name in ("n2", "n3"):
                cluster.nodes[name].limit_disk(DISK_SIZE_BYTES - lost_bytes)
        with suppress(grpc.RpcError):
            await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"small"), timeout=0.02)
        await asyncio.sleep(0.003)
    assert await kv.delete("key/0", timeout=40)


@on_simulated_cluster()
async def test_follower_counts_the_history_of_the_entries_that_it_has_not_applied(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A keyspace stores each value twice."""
    cluster.nodes["n3"].limit_disk(DISK_SIZE_BYTES)
    etcd = await create(cluster)
    await asyncio.sleep(1)
    storage = cluster.node("n3").storage
    storage.flusher.tick = lambda: None  # type: ignore[method-assign]
    storage.driver.pause_applying(True)
    for number in range(20):
        await etcd.call("Put", key=b"%02d" % number, value=VALUE)
        await asyncio.sleep(0.2)
    replica = cluster.node("n3").replicas[0]
    capacity = storage.space.measured.capacity
    stored_bytes = 2 * replica.raft.log.size_bytes_after(replica.applied)
    assert capacity.limit_bytes < stored_bytes < capacity.floor_bytes + capacity.reserve_bytes // 2


@on_small_cluster()
async def test_every_entry_counts_with_its_history_in_the_report_or_in_the_lag_of_a_follower(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The leader otherwise admits writes that use up the follower's reserve."""
    cluster.nodes["n3"].limit_disk(DISK_SIZE_BYTES)
    etcd = await create(cluster)
    await kv.put_many({f"key/{number}": VALUE for number in range(6)}, timeout=30)
    await asyncio.sleep(1)
    space = cluster.node("n3").storage.space
    before = space.report.room_bytes
    assert before > 4 * len(VALUE)
    cluster.node("n3").lifecycle._subsystems = []
    await etcd.call("Put", key=b"taken", value=VALUE)
    leader = cluster.node("n1").replicas[0]
    await cluster.until(lambda: lag_bytes(leader, "n3") == 0)
    assert space.report.room_bytes <= before - 2 * len(VALUE)
    cluster.cut_off("n3")
    await etcd.call("Put", key=b"lacking", value=VALUE)
    assert lag_bytes(leader, "n3") >= 2 * len(VALUE)
