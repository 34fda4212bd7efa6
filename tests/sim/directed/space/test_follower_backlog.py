"""Tests that follower backlogs and stalled shards do not use up the disk reserve (invariant 31)."""

from __future__ import annotations

import asyncio
from itertools import count, islice
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvcommon.hashing import shard_of
from kvnode.protocol.raft import leader
from kvnode.runtime.space import SETTLE_TIME
from kvnode.runtime.wal_replay import ALIVE_RECORD
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.records import NodeRecord
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.space.test_full_store import MIB, SMALL, VALUE, empty, eventually, limit
from tests.sim.directed.space.test_pending_writes import assert_reserve_is_left
from tests.sim.directed.steps import outcome
from tests.sim.machine import EPOCH_MS


def keys_of(shard: int, number: int) -> list[str]:
    """Return `number` keys that belong to `shard` in a cluster of two shards."""
    return list(islice((key for n in count() if shard_of((key := f"key/{n}").encode(), 2) == shard), number))


def prevent_rewrites(cluster: SimulatedCluster, name: str) -> None:
    """Make the node behave as if no copy of its stalled entries fitted."""
    cluster.node(name).core.wal.rewrite = lambda *_: False  # type: ignore[method-assign]


async def interrupt_rewrite(cluster: SimulatedCluster, name: str) -> None:
    """Wait for a rewrite that keeps the old copy, like one that a crash has interrupted."""
    wal = cluster.node(name).core.wal
    write_copy = wal._write_copy
    is_written = asyncio.Event()

    def write_and_fail(*arguments: Any) -> None:
        write_copy(*arguments)
        is_written.set()
        raise OutOfSpace("the test")

    with patch.object(wal, "_write_copy", write_and_fail):
        await asyncio.wait_for(is_written.wait(), 30)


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


@on_simulated_cluster(shards=2)
async def test_follower_applies_a_backlog_that_fits_in_steps(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The backlog is larger than a WAL segment and the reserve, but needs no snapshot."""
    await build_backlog(cluster, kv, keys_of(0, 45))
    assert cluster.node("n3").replicas[0].machine.rows.keys == 45
    assert not cluster.node("n3").peers.snapshots.installed


@pytest.mark.slow
@on_simulated_cluster(shards=2)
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
@on_simulated_cluster(shards=2)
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
@on_simulated_cluster(shards=2)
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


@on_simulated_cluster(shards=2)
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


@on_simulated_cluster(shards=2)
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


@on_simulated_cluster(shards=2)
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


@on_simulated_cluster(shards=2)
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
@on_simulated_cluster(shards=2)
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


@on_simulated_cluster()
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


@on_simulated_cluster()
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


@pytest.mark.interpreted
@on_simulated_cluster(shards=1)
async def test_follower_without_wal_space_learns_from_a_new_leader_what_is_committed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Entries that are not known to be committed fill the WAL. Only applying them lets a flush free it."""
    follower = cluster.node("n3")
    prevent_rewrites(cluster, "n3")
    cluster.node("n1").replicas[0].raft.commits_paused = True
    cluster.node("n2").storage.flusher._entries_retained = 10_000  # A snapshot would hide the fault.
    cluster.nodes["n3"].limit_disk(4 * MIB)
    puts = []
    for _ in range(16):
        puts.append(asyncio.create_task(kv.put("key", bytes(MIB // 4), timeout=120)))
        await asyncio.sleep(0.005)
    await cluster.until(lambda: follower.storage.driver.writing_blocked)
    await limit(cluster, 7 * MIB, "n3")
    assert follower.storage.driver.writing_blocked
    cluster.nodes["n1"].kill("the test")
    await cluster.until(lambda: cluster.node("n2").replicas[0].raft.leader != "n1")
    cluster.nodes["n1"].start()
    await asyncio.gather(*puts, return_exceptions=True)
    await eventually(lambda: kv.delete("key"))
    await cluster.until(lambda: follower.replicas[0].applied == cluster.node("n2").replicas[0].applied)


@pytest.mark.interpreted
@pytest.mark.parametrize("is_log_compacted", [False, True])
@on_simulated_cluster(shards=1)
async def test_deposed_leader_whose_wal_is_full_of_uncommitted_entries_catches_up(
    cluster: SimulatedCluster, kv: AsyncClient, is_log_compacted: bool
) -> None:
    """The entries conflict with the new leader's, and reach beyond the snapshot that replaces them."""
    await kv.put("key", bytes(MIB // 16))
    await limit(cluster, 7 * MIB, "n1")
    prevent_rewrites(cluster, "n1")
    node = cluster.node("n1")
    raft = node.replicas[0].raft
    data = raft.log.entry(raft.log.last_index).data
    for name in ("n2", "n3"):
        flusher = cluster.node(name).storage.flusher
        flusher._entries_retained = 0 if is_log_compacted else 10_000
        flusher.interval = 3600
        await flusher.flush()
    cluster.network.partition(["n1"], ["n2", "n3"])
    while not node.storage.driver.writing_blocked:
        leader.propose(raft, [data])
        node.storage.driver.wake(0)
        await asyncio.sleep(0.005)
    await asyncio.sleep(5)
    await eventually(lambda: kv.put("key", "new"))
    for name in ("n2", "n3"):
        if is_log_compacted:
            await cluster.node(name).storage.flusher.flush()
    cluster.network.heal()
    await cluster.until(lambda: not node.storage.driver.out_of_space)
    await cluster.until(lambda: node.replicas[0].applied == cluster.node("n2").replicas[0].applied)
    await asyncio.sleep(1)
    assert sum(cluster.node(name).peers.snapshots.sent for name in ("n2", "n3")) == 1


async def stall_entries(cluster: SimulatedCluster, disk_mib: int, entries: int) -> None:
    """Give n2 a small disk and uncommitted entries, and make the majority depend on it."""
    await limit(cluster, disk_mib * MIB, "n2")
    cluster.node("n1").replicas[0].raft.commits_paused = True
    for key in keys_of(0, entries):
        await outcome(cluster.stub("n1").Put(kv_pb2.PutRequest(key=key.encode(), value=VALUE), timeout=0.2))
    cluster.nodes["n3"].kill("the test")


async def write_node_records(cluster: SimulatedCluster, steps: int) -> None:
    """Add 80 kB of n2's own records to its WAL in each step. Padding stands in for days of them."""
    driver = cluster.node("n2").storage.driver
    for _ in range(steps):
        for _ in range(20):
            driver.write_node_record(NodeRecord(ALIVE_RECORD, b"%04000d" % EPOCH_MS))
        await asyncio.sleep(0.5)


@pytest.mark.parametrize(("disk_mib", "entries", "steps"), [(5, 18, 75), (5, 40, 6), (8, 40, 120)])
@on_simulated_cluster()
async def test_follower_with_stalled_entries_keeps_room_for_the_entry_of_a_new_leader(
    cluster: SimulatedCluster, kv: AsyncClient, disk_mib: int, entries: int, steps: int
) -> None:
    await stall_entries(cluster, disk_mib, entries)
    cluster.nodes["n1"].kill("the test")
    await write_node_records(cluster, steps)
    cluster.nodes["n1"].start()
    await asyncio.sleep(10)
    assert await kv.delete(keys_of(0, 1)[0])


def resume_commits(cluster: SimulatedCluster) -> None:
    """Let n1 commit the stalled entries of shard 0."""
    node = cluster.node("n1")
    node.replicas[0].raft.commits_paused = False
    leader.maybe_commit(node.replicas[0].raft, node.storage.driver.time())
    node.storage.driver.wake(0)


async def commit_after_rewrite(cluster: SimulatedCluster) -> None:
    """Let stalled entries commit at a moment when n2's WAL has two copies of them."""
    await stall_entries(cluster, 5, 40)
    await write_node_records(cluster, 10)
    await asyncio.sleep(3)
    padding = asyncio.ensure_future(write_node_records(cluster, 10))
    await interrupt_rewrite(cluster, "n2")
    padding.cancel()
    resume_commits(cluster)


@pytest.mark.interpreted
@pytest.mark.parametrize("restarts", [0, 1, 3])
@on_simulated_cluster()
async def test_entries_that_commit_directly_after_their_rewrite_can_be_flushed(
    cluster: SimulatedCluster, kv: AsyncClient, restarts: int
) -> None:
    """The disk has no room for the rows until the old copy of the entries is deleted."""
    await commit_after_rewrite(cluster)
    for _ in range(restarts):
        cluster.nodes["n2"].lose_power()
        cluster.nodes["n2"].start()
    await asyncio.sleep(20)
    assert cluster.node("n2").replicas[0].flushed > 40
    assert await kv.delete(keys_of(0, 1)[0])


async def put_without_commit(cluster: SimulatedCluster, keys: list[str]) -> None:
    """Stall all shards, and append an entry for each key."""
    for name in cluster.nodes:
        for replica in cluster.node(name).replicas.values():
            replica.raft.commits_paused = replica.raft.leader == name
    for key in keys:
        await outcome(cluster.stub("n1").Put(kv_pb2.PutRequest(key=key.encode(), value=VALUE), timeout=0.2))


@on_simulated_cluster(shards=2)
async def test_stalled_shards_are_rewritten_in_turn_if_their_copies_do_not_fit_together(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n2")
    async with node.storage.flusher.lock:
        await put_without_commit(cluster, keys_of(0, 50))
        for _ in range(5):
            await fill_segment(cluster)
        await put_without_commit(cluster, keys_of(1, 75))
        await limit(cluster, 15 * MIB, "n2")
    await asyncio.sleep(10)
    assert node.core.wal.size_bytes < 7 * MIB


@pytest.mark.interpreted
@on_simulated_cluster(shards=2)
async def test_second_stalled_shard_does_not_keep_the_old_copy_of_rewritten_entries(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    keys = keys_of(0, 125)
    await put_without_commit(cluster, [*keys[:35], *keys_of(1, 1), *keys[35:]])
    cluster.nodes["n3"].limit_disk(13 * MIB)
    await interrupt_rewrite(cluster, "n3")
    resume_commits(cluster)
    await asyncio.sleep(20)
    assert cluster.node("n3").replicas[0].flushed > len(keys)


@on_simulated_cluster(shards=2)
async def test_busy_shard_and_slow_store_do_not_starve_the_rewrite_of_a_stalled_shard(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The WAL begins another segment during every flush."""
    await limit(cluster, 12 * MIB, "n3")
    cluster.node("n1").replicas[0].raft.commits_paused = True
    for key in keys_of(0, 40):
        await outcome(cluster.stub("n1").Put(kv_pb2.PutRequest(key=key.encode(), value=VALUE), timeout=0.1))
    node = cluster.node("n3")

    async def submit_slowly(*arguments: Any) -> None:
        await asyncio.sleep(1)
        await node.env.store_worker.submit(*arguments)

    monkeypatch.setattr(node.storage.flusher, "_store_worker", SimpleNamespace(submit=submit_slowly))
    for _ in range(280):
        await kv.put(keys_of(1, 1)[0], VALUE)
        await asyncio.sleep(0.03)
    await asyncio.sleep(10)
    assert not node.storage.driver.out_of_space


async def fill_segment(cluster: SimulatedCluster) -> None:
    """Make n2's WAL begin another segment."""
    wal = cluster.node("n2").core.wal
    segment = wal.active_segment
    while wal.active_segment == segment:
        await write_node_records(cluster, 1)


def fail_to_commit(*_: object) -> None:
    raise OutOfSpace("the test")


@pytest.mark.interpreted
@pytest.mark.parametrize("is_eventual", [False, True])
@on_simulated_cluster()
async def test_failed_flush_truncates_nothing_that_the_store_lacks(
    cluster: SimulatedCluster, kv: AsyncClient, is_eventual: bool
) -> None:
    """Invariant 14 holds for the truncation that a failed flush repeats, before and after a restart."""
    await commit_after_rewrite(cluster)
    if is_eventual:
        await limit(cluster, 100 * MIB, "n2")
        await asyncio.sleep(20)
        cluster.nodes["n1"].kill("the test")
        await cluster.node("n2").storage.flusher.flush()
        request = kv_pb2.PutRequest(key=b"key", value=b"value", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
        await cluster.stub("n2").Put(request, timeout=1)
    last_index = cluster.node("n2").replicas[0].raft.log.last_index
    for _ in range(2):
        node = cluster.node("n2")
        node.storage.flusher._commit = fail_to_commit  # type: ignore[method-assign,assignment]
        await limit(cluster, 100 * MIB, "n2")
        await fill_segment(cluster)
        assert not await node.storage.flusher.flush()
        cluster.nodes["n2"].lose_power()
        cluster.nodes["n2"].start()
        replica = cluster.node("n2").replicas[0]
        assert replica.raft.log.last_index >= last_index
        assert replica.pending_writes.count_at_key(b"key") == is_eventual
