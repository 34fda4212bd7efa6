"""Tests that follower backlogs and stalled shards do not use up the disk reserve (invariant 31)."""

from __future__ import annotations

import asyncio
from itertools import count, islice
from unittest.mock import patch

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvcommon.hashing import shard_of
from kvnode.codec.messages import LogEntry, ShardAppend
from kvnode.space.accounting import SETTLE_TIME
from tests.sim.cluster import SimulatedCluster, on_small_cluster
from tests.sim.directed.space.test_full_store import MIB, SMALL, VALUE, empty, limit
from tests.sim.directed.space.test_pending_writes import assert_reserve_is_left


def keys_of(shard: int, number: int) -> list[str]:
    """Return `number` keys that belong to `shard` in a cluster of two shards."""
    return list(islice((key for n in count() if shard_of((key := f"key/{n}").encode(), 2) == shard), number))


async def build_backlog(cluster: SimulatedCluster, kv: AsyncClient, keys: list[str]) -> None:
    """Write the keys while n3 is partitioned, then heal the network.

    The leaders retain all entries, so that they send n3 the whole backlog instead of a snapshot.
    """
    await limit(cluster, SMALL, "n3")
    for name in ("n1", "n2"):
        cluster.node(name).storage.flusher._entries_retained = 10_000
    cluster.cut_off("n3")
    for key in keys:
        await kv.put(key, VALUE)
    cluster.network.heal()
    await asyncio.sleep(10)


@on_small_cluster(shards=2)
async def test_follower_applies_a_backlog_that_fits_in_steps(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The backlog is larger than a WAL segment and the reserve, but needs no snapshot."""
    await build_backlog(cluster, kv, keys_of(0, 45))
    assert cluster.node("n3").replicas[0].machine.rows.keys == 45
    assert not cluster.node("n3").peers.snapshots.installed


@pytest.mark.slow
@on_small_cluster(shards=2)
async def test_follower_stops_in_a_backlog_and_still_commits_deletes_of_other_shards(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A backlog of one shard must not put the whole node out of space."""
    others = keys_of(1, 10)
    for key in others:
        await kv.put(key, VALUE)
    await build_backlog(cluster, kv, keys_of(0, 150))
    await kv.put(others[0], VALUE)
    await asyncio.sleep(10)
    assert_reserve_is_left(cluster)
    cluster.nodes["n2"].kill("the test")
    assert await kv.delete(others[0], timeout=30)


@pytest.mark.slow
@on_small_cluster(shards=2)
async def test_follower_without_room_for_its_backlog_gets_a_snapshot_after_deletes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The deletes follow puts that will never fit, and the leader's log is not compacted."""
    keys = keys_of(0, 150)
    await build_backlog(cluster, kv, keys)
    await empty(cluster, kv, keys)
    await cluster.until(
        lambda: cluster.node("n3").replicas[0].applied == cluster.node("n1").replicas[0].applied
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_restarted", [False, True])
@on_small_cluster(shards=2)
async def test_uncommitted_entry_does_not_block_wal_truncation(
    cluster: SimulatedCluster, kv: AsyncClient, is_restarted: bool
) -> None:
    """The other shard writes twice the disk's size to the WAL. The stalled entry survives a power loss."""
    await limit(cluster, SMALL)
    (stalled,), (busy,) = keys_of(0, 1), keys_of(1, 1)
    raft = cluster.node("n1").replicas[0].raft
    raft.commits_paused = True
    put = asyncio.create_task(kv.put(stalled, "kept", timeout=120))
    for _ in range(10 * MIB // len(VALUE)):
        await kv.put(busy, VALUE)
        await asyncio.sleep(0.05)
    assert raft.commit < raft.log.last_index
    if is_restarted:
        for sim in cluster.nodes.values():
            sim.lose_power()
        for sim in cluster.nodes.values():
            sim.start()
        await cluster.until(
            lambda: (node := cluster.nodes["n2"].node) and node.replicas[0].machine.rows.keys == 1
        )
    else:
        raft.commits_paused = False
        await kv.put(keys_of(0, 2)[1], "")
    await put
    assert [item.value async for item in kv.range(prefix=stalled)] == [b"kept"]


@on_small_cluster(shards=2)
async def test_stuck_follower_counts_for_a_majority_soon_after_it_gets_more_space(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await build_backlog(cluster, kv, keys_of(0, 150))
    assert cluster.node("n3").storage.space.report.is_stuck
    await limit(cluster, 100 * SMALL, "n3")
    await asyncio.sleep(SETTLE_TIME)
    cluster.nodes["n2"].kill("the test")
    await asyncio.sleep(3)
    await kv.put(keys_of(0, 1)[0], VALUE)


@on_small_cluster(shards=2, log_size_bytes=6 * MIB)
async def test_stalled_entries_of_more_than_half_a_segment_do_not_block_wal_truncation(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    (stalled,), (busy,) = keys_of(0, 1), keys_of(1, 1)
    node = cluster.node("n1")
    raft = node.replicas[0].raft
    value = bytes(cluster.config.storage.segment_size_bytes * 6 // 10)
    raft.commits_paused = True
    put = asyncio.create_task(kv.put(stalled, value, timeout=120))
    for _ in range(12):
        await kv.put(busy, value)
        await node.storage.flusher.flush()
    assert raft.commit < raft.log.last_index
    assert node.storage.flusher._log.size_bytes < 10 * len(value)
    raft.commits_paused = False
    await kv.put(keys_of(0, 2)[1], "")
    await put


@on_small_cluster(shards=2)
async def test_follower_that_cannot_reach_the_other_follower_keeps_its_reserve(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The leader commits with n2, although n3 believes that no majority exists without it."""
    await limit(cluster, SMALL, "n3")
    cluster.network.partition(["n2"], ["n3"])
    await asyncio.sleep(5)
    for key in keys_of(0, 90):
        await kv.put(key, VALUE)
        await asyncio.sleep(0.05)
    assert_reserve_is_left(cluster)


@on_small_cluster(shards=2)
async def test_full_follower_commits_deletes_after_the_follower_with_room_fails_during_a_burst(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The full follower must take every put that the leader has logged, or the deletes would never commit."""
    await limit(cluster, SMALL, "n3")
    keys = iter(keys_of(0, 200))
    while not cluster.node("n3").storage.space.is_full:
        await kv.put(last := next(keys), VALUE)
        await asyncio.sleep(0.1)
    await asyncio.sleep(1)
    cluster.nodes["n2"].kill("the test")
    await asyncio.gather(*(kv.put(key, VALUE) for key in islice(keys, 60)), return_exceptions=True)
    assert await kv.delete(last, timeout=30)
    space = cluster.node("n3").storage.space
    assert (
        space.measured.used_bytes
        < space.measured.capacity.limit_bytes + space.measured.capacity.reserve_bytes // 2
    )


@pytest.mark.slow
@on_small_cluster(shards=2)
async def test_stored_results_of_pops_do_not_keep_a_snapshot_too_large_for_a_follower(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    keys = keys_of(0, 150)
    await build_backlog(cluster, kv, keys)
    stub = cluster.stub("n1")
    clock = (await stub.Get(kv_pb2.GetRequest(key=keys[0].encode()), timeout=1)).served.hlc
    for number, key in enumerate(keys, 1):
        request = kv_pb2.RequestId(session=b"%016d" % number, sequence=1, started=clock)
        await stub.Delete(kv_pb2.DeleteRequest(key=key.encode(), previous=True, request=request), timeout=5)
        await asyncio.sleep(0.1)  # Each tick renews the allowance for results.
    await cluster.until(
        lambda: cluster.node("n3").replicas[0].applied == cluster.node("n1").replicas[0].applied
    )


@on_small_cluster()
async def test_follower_without_room_takes_the_entries_that_block_the_log_together(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    for number in range(63):
        await kv.put(f"key/{number}", VALUE)
    await cluster.node("n3").storage.flusher.flush()
    await limit(cluster, SMALL, "n3")
    await asyncio.sleep(2)
    cluster.cut_off("n2")
    stub = cluster.stub("n1")
    puts = (stub.Put(kv_pb2.PutRequest(key=b"%d" % number), timeout=0.5) for number in range(60))
    await asyncio.gather(*puts, return_exceptions=True)
    assert await kv.delete("key/0", timeout=10)


@on_small_cluster()
async def test_new_leader_of_small_disks_accepts_writes_before_its_followers_have_answered(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await limit(cluster, 8 * SMALL)
    for number in range(5):
        await kv.put(f"key/{number}", "")
    await cluster.node("n2").storage.flusher.flush()
    await asyncio.sleep(2)
    is_done = False

    async def write() -> None:
        while not is_done:
            await cluster.stub("n2").Put(kv_pb2.PutRequest(key=b"key"), timeout=5)

    writer = asyncio.create_task(write())
    await cluster.transfer(0, "n2")
    is_done = True
    await writer


@on_small_cluster()
async def test_new_replica_bounds_its_log_from_the_first_append(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The append arrives before the node's next tick."""
    cluster.node("n1").storage.flusher._entries_retained = 10_000
    for number in range(20):
        await kv.put(f"key/{number}", VALUE)
    leader = cluster.node("n1").replicas[0].raft
    entries = [LogEntry(term=one.term, kind=one.kind, data=one.data) for one in leader.log.entries_after(0)]
    node = cluster.node("n3")
    assert sum(len(entry.data) for entry in entries) > node.core.layout.log_bytes
    cluster.cut_off("n3")
    manager = node.membership.replica_manager
    manager.remove_replica(0)
    with patch.object(manager, "_reconcile"):
        await cluster.until(lambda: not node.core.replica_set.stored)
    assert manager.add_replica(0, ("n1", "n2", "n3"))
    replica = node.replicas[0]
    append = ShardAppend(term=leader.term, commit=leader.commit, entries=entries)
    replica.on_append("n1", append, None, cluster.loop.now)
    replica.raft.out_answers.clear()
    assert 0 < replica.raft.log.size_bytes_after(0) < node.core.layout.log_bytes
