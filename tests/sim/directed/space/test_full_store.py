"""Tests that a full store can always be emptied (invariant 31), on simulated nodes with small disks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest
from google_crc32c import value as crc32c

from kvapi.v1 import kv_pb2
from kvapi.v1.replication_pb2 import InstallSnapshotRequest
from kvclient import AsyncClient, AsyncOptimisticTransaction
from kvclient.errors import NoSpace
from kvnode import limits
from kvnode.peer.snapshots import ABANDONED_AFTER
from kvnode.runtime.wal_replay import ALIVE_RECORD
from kvnode.storage.records import NodeRecord
from kvnode.storage.snapshot import encode_chunks
from tests.sim.cluster import SimulatedCluster, on_small_cluster
from tests.sim.directed.steps import outcome, remove
from tests.sim.workloads.txn import spread
from tests.support.values import bytes_of

MIB = 1 << 20
SMALL = 5 * MIB
"""A disk size that fits two WAL segments of 1 MiB, a data limit of 2 MiB, and a reserve of 1 MiB."""
VALUE = bytes(40_000)


async def limit(cluster: SimulatedCluster, capacity_bytes: int, *names: str) -> None:
    """Set the disk size of the named nodes, or of all nodes, and wait until they have noticed it."""
    for name in names or cluster.nodes:
        cluster.nodes[name].limit_disk(capacity_bytes)
    await asyncio.sleep(1)


async def fill(kv: AsyncClient, **options: Any) -> list[str]:
    """Write keys until the cluster keeps rejecting writes, and return the written keys."""
    keys: list[str] = []
    rejections = 0
    while rejections < 3:
        assert len(keys) < 500, "the store never became full"
        try:
            await kv.put(f"fill/{len(keys)}", VALUE, **options)
        except NoSpace:
            rejections += 1
            await asyncio.sleep(1.5)
        else:
            keys.append(f"fill/{len(keys)}")
            rejections = 0
            await asyncio.sleep(0.05)
    return keys


async def eventually(write: Callable[[], Awaitable[object]]) -> None:
    """Retry a write until there is space for it."""
    async with asyncio.timeout(60):
        while True:
            with suppress(NoSpace):
                await write()
                return
            await asyncio.sleep(0.2)


async def empty(cluster: SimulatedCluster, kv: AsyncClient, keys: list[str], **options: Any) -> None:
    """Delete the keys, and wait until a write is accepted and every node has room."""
    for key in keys:
        await kv.delete(key, **options)
    await eventually(lambda: kv.put("again", VALUE))
    await cluster.until(
        lambda: all(cluster.node(sim.name).storage.space.has_disk_space(sim.name) for sim in cluster.live())
    )


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@on_small_cluster(shards=2)
async def test_full_store_is_emptied_by_deletes(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: str
) -> None:
    """Deletes are accepted at the limit, and writes resume automatically."""
    await limit(cluster, SMALL)
    keys = await fill(kv, consistency=consistency)
    assert 1.7 * MIB < len(keys) * len(VALUE) < 2.2 * MIB
    await empty(cluster, kv, keys, consistency=consistency)
    assert await kv.count(prefix="fill/") == 0


@pytest.mark.slow
@on_small_cluster(shards=2)
async def test_full_store_rejects_every_write_that_adds_data(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Single writes, transactions and leases fail with the same error, which has the sizes."""
    await limit(cluster, SMALL)
    keys = await fill(kv)

    async def delete_and_put(txn: AsyncOptimisticTransaction) -> None:
        for key in keys[:8]:
            txn.delete(key)
        txn.put("new", "1")

    writes: list[Callable[[], Awaitable[object]]] = [
        lambda: kv.put("new", "1"),
        lambda: kv.put("new", "1", ttl=5),
        lambda: kv.put("new", "1", consistency="eventual"),
        lambda: kv.increment("new"),
        lambda: kv.increment("new", consistency="eventual"),
        lambda: kv.run_in_transaction(delete_and_put),
        lambda: kv.lock("new").acquire(),
    ]
    for write in writes:
        with pytest.raises(
            NoSpace, match=r"uses \d.\d MiB, and the file system limits it to 2.0 MiB.*Delete keys"
        ):
            await write()
    assert await kv.count(prefix="fill/") == len(keys)


@pytest.mark.slow
@on_small_cluster(shards=2)
async def test_full_store_keeps_transactions_locks_and_elections_working(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A lock outlives its TTL and a lost leader, and a transaction reads and deletes across shards."""
    await limit(cluster, SMALL)
    async with kv.lock("held", ttl=10) as lock:
        keys = await fill(kv)
        cluster.nodes["n1"].kill("the test")
        await asyncio.sleep(25)
        assert not lock.lost
    assert await kv.count(prefix="") == len(keys)

    async def take(txn: AsyncOptimisticTransaction) -> None:
        for key in keys[:8]:
            assert bytes_of(await txn.get(key)) == VALUE
            txn.delete(key)

    await kv.run_in_transaction(take)
    assert await kv.count(prefix="fill/") == len(keys) - 8


@on_small_cluster(nodes=1)
async def test_full_store_is_emptied_by_expiry(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Keys expire while the store is full, without any client request."""
    await limit(cluster, SMALL)
    await fill(kv, ttl=20)
    await asyncio.sleep(25)
    assert await kv.count(prefix="fill/") == 0
    await kv.put("again", VALUE)


@pytest.mark.slow
@on_small_cluster(nodes=1)
async def test_full_store_truncates_its_wal_under_continuous_deletes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Deletes of missing keys write more to the WAL than the disk holds, within one flush interval."""
    await limit(cluster, SMALL)
    await fill(kv)
    log = cluster.node("n1").core.wal
    first = log.active_segment
    number = 0
    while log.active_segment < first + 3:
        batch = kv.batch()
        for _ in range(100):
            number += 1
            batch.delete(f"{number:0400}")
        assert not [result for result in await batch.run() if isinstance(result, Exception)]
        await asyncio.sleep(0.25)


@pytest.mark.slow
@on_small_cluster()
async def test_uncollected_tombstones_cannot_use_up_the_reserve(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Deletes of missing keys are rejected, and deletes of existing keys still succeed."""
    await limit(cluster, SMALL)
    keys = await fill(kv)
    for name in cluster.nodes:
        cluster.node(name).storage.shard_gc._collect_tombstones = lambda *_: None  # type: ignore[method-assign]

    async def delete_missing_keys() -> None:
        for number in range(0, 2000, 20):
            await asyncio.gather(*(kv.delete(f"{number + offset:0400}") for offset in range(20)))
            await asyncio.sleep(0.05)

    with pytest.raises(NoSpace, match="only accepts deletes of existing keys"):
        await delete_missing_keys()
    assert await kv.delete(keys[0])


@on_small_cluster()
async def test_leader_with_room_does_not_fill_a_majority(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The leader respects the followers' limits, so that they can still commit deletes."""
    await limit(cluster, SMALL, "n2", "n3")
    keys = await fill(kv)
    with pytest.raises(NoSpace, match="full: n2, n3"):
        await kv.put("new", "1")
    await empty(cluster, kv, keys)


@pytest.mark.slow
@on_small_cluster()
async def test_one_small_node_falls_behind_and_catches_up_after_deletes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The small node transfers its leadership and keeps its reserve, while the others fill up."""
    await limit(cluster, 8 * MIB)
    await limit(cluster, SMALL, "n1")
    keys = await fill(kv)
    small = cluster.node("n1")
    assert len(keys) * len(VALUE) > 3.5 * MIB
    assert not small.replicas[0].is_leader
    assert small.storage.space.measured.used_bytes < small.storage.space.measured.capacity.size_bytes
    await empty(cluster, kv, keys)
    await cluster.until(lambda: small.replicas[0].machine.rows.keys == 1)


@pytest.mark.slow
@on_small_cluster()
async def test_follower_without_room_for_a_snapshot_installs_one_after_deletes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The follower rejects a snapshot that would use its reserve, and deletes what it has staged."""
    await limit(cluster, 3 * MIB, "n3")
    cluster.nodes["n3"].kill("the test")
    await limit(cluster, SMALL, "n1", "n2")
    keys = await fill(kv)
    cluster.nodes["n3"].start()
    await cluster.until(lambda: (node := cluster.nodes["n3"].node) and node.storage.space.report.is_stuck)
    follower = cluster.node("n3")
    await cluster.until(lambda: not follower.env.store.shards_with_inactive_rows)
    await empty(cluster, kv, keys)
    await cluster.until(lambda: follower.replicas[0].machine.rows.keys == 1)


@pytest.mark.interpreted
@on_small_cluster()
async def test_snapshot_waiting_for_wal_space_does_not_block_flushes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """On a full disk, the snapshot marker waits for a flush to truncate the WAL.

    That flush must keep the snapshot's rows.
    """
    await kv.put("key", "old")
    await asyncio.sleep(0.5)
    cluster.cut_off("n3")
    for _ in range(5):
        await kv.put("key", "new")
    await cluster.node("n1").storage.flusher.flush()
    follower = cluster.node("n3")
    has_disk_space = asyncio.Event()
    write_mark = follower.storage.driver.write_snapshot_mark

    async def write_mark_late(shard: int, index: int, term: int) -> None:
        await has_disk_space.wait()
        await write_mark(shard, index, term)

    follower.storage.driver.write_snapshot_mark = write_mark_late  # type: ignore[assignment]
    cluster.network.heal()
    await cluster.until(lambda: follower.storage.flusher.replaced)
    await asyncio.wait_for(follower.storage.flusher.flush(), 5)
    has_disk_space.set()
    await cluster.until(lambda: follower.peers.snapshots.installed)
    version = follower.replicas[0].machine.rows.version(b"key")
    assert version is not None
    assert version.value == b"new"


@on_small_cluster(nodes=1, log_size_bytes=4 * MIB)
async def test_deletes_are_accepted_while_flushes_do_not_fit(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The disk shrinks under unflushed writes. Deleting them lets the flush succeed."""
    keys = [f"fill/{number}" for number in range(10)]
    for key in keys:
        await kv.put(key, VALUE)
    await limit(cluster, 2 * MIB + 100_000)
    space = cluster.node("n1").storage.space
    await cluster.until(lambda: space.has_flush_failed)
    for key in keys:
        await kv.delete(key)
    await eventually(lambda: kv.put("again", "1"))


@on_small_cluster(nodes=1)
async def test_store_without_a_usable_limit_names_the_settings(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Deleting keys cannot help when the WAL segments take the whole disk."""
    await limit(cluster, 2 * MIB + 10_000)
    with pytest.raises(NoSpace, match=r"storage\.segment_size_bytes.*storage\.ballast_size_bytes") as raised:
        await kv.put("key", VALUE)
    assert "or enlarge the file system" in str(raised.value)


@on_small_cluster(nodes=1, log_size_bytes=4 * MIB)
async def test_lease_revocation_waits_for_a_lagging_flush(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The revocation's deletes would make the next flush larger than the free space."""
    stub = cluster.stub("n1")
    node = cluster.node("n1")
    granted = await stub.Grant(kv_pb2.GrantRequest(key=b"key", ttl_ms=600_000), timeout=2)
    async with node.storage.flusher.lock:
        for number in range(35):
            await kv.put(f"fill/{number}", VALUE)
        await limit(cluster, SMALL)
        revocation = asyncio.ensure_future(stub.Revoke(kv_pb2.RevokeRequest(lease=granted.lease), timeout=5))
        await asyncio.sleep(1)
        assert granted.lease in node.replicas[0].machine.expiry.leases.active
    assert (await revocation).found


@on_small_cluster(nodes=4, shards=4)
async def test_replica_is_removed_although_its_rows_cannot_be_deleted_immediately(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """LMDB needs free pages even for a delete. The node retries instead of stopping."""
    store = cluster.nodes["n4"].store
    replica_set = cluster.node("n4").core.replica_set
    store.size_bytes_max = -1
    removal = asyncio.ensure_future(remove(cluster, "n4"))
    await cluster.until(lambda: not replica_set.replicas)
    await asyncio.sleep(3)
    assert replica_set.stored
    store.size_bytes_max = MIB
    await removal
    assert replica_set.is_empty


@pytest.mark.slow
@on_small_cluster(shards=2)
async def test_node_short_of_space_stages_one_snapshot_at_a_time(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A second snapshot waits for the first. When the first is abandoned, its rows are deleted."""
    await limit(cluster, SMALL)
    await fill(kv)
    await asyncio.sleep(3)
    leaders = {cluster.leader(shard).name for shard in range(2)}
    follower = cluster.node(min(set(cluster.nodes) - leaders))
    assert follower.storage.space.is_full

    (data,) = encode_chunks([(b"t" * 20, b"")], 100)

    async def offer(shard: int) -> list[int]:
        raft = follower.replicas[shard].raft
        part = InstallSnapshotRequest(
            shard=shard, term=raft.term, last_index=10_000, data=data, crc32c=crc32c(data)
        )
        part.message.from_node = raft.leader or ""
        with patch.object(limits, "SNAPSHOT_STEP_SIZE_BYTES", 1):
            await follower.peers.snapshots.on_chunk(part)
        await follower.storage.sweeper.finish()
        return follower.env.store.shards_with_inactive_rows

    assert await offer(0) == [0]
    assert await offer(1) == [0]
    await asyncio.sleep(ABANDONED_AFTER + 1)
    assert await offer(1) == [1]


@on_small_cluster()
async def test_leader_transfers_leadership_for_a_write_that_fits_only_on_the_followers(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The leader is empty and far from its limit, but reports being full while the entry does not fit."""
    await limit(cluster, 3 * MIB, "n1")
    await kv.put("large", bytes(1_000_000))
    await asyncio.sleep(5)
    assert cluster.node("n1").storage.space.is_full


@on_small_cluster(shards=2)
async def test_retry_gets_its_first_answer_from_a_full_store(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """NO_SPACE would tell the client that an executed write has had no effect (invariant 12)."""
    await limit(cluster, SMALL)
    started = cluster.node("n1").core.clock.now()
    ids = [kv_pb2.RequestId(session=bytes(16), sequence=number, started=started) for number in range(1, 7)]
    increments = [{"increment": {"key": key}} for key in spread(b"n", 2, 2)]

    async def answers(node: str) -> list[object]:
        stub = cluster.stub(node)
        mismatch = kv_pb2.PutRequest(key=b"k", if_revision=999, request=ids[4])
        return [
            (await stub.Put(kv_pb2.PutRequest(key=b"k", request=ids[0]), timeout=5)).revision,
            (await stub.Increment(kv_pb2.IncrementRequest(key=b"i", request=ids[1]), timeout=5)).value,
            (await stub.Txn(kv_pb2.TxnRequest(then=increments[:1], request=ids[2]), timeout=5)).results,
            (await stub.Txn(kv_pb2.TxnRequest(then=increments, request=ids[3]), timeout=5)).results,
            await outcome(stub.Put(mismatch, timeout=5)),
        ]

    first = await answers("n1")
    await fill(kv)
    await limit(cluster, SMALL - MIB // 4)
    for node in cluster.nodes:
        new = kv_pb2.PutRequest(key=b"k", request=ids[5])
        assert await outcome(cluster.stub(node).Put(new, timeout=5)) == "NO_SPACE"
        assert await answers(node) == first


@on_small_cluster(nodes=1)
async def test_node_restarts_and_is_emptied_after_another_program_has_filled_the_disk(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    sim = cluster.nodes["n1"]
    await limit(cluster, SMALL)
    keys = await fill(kv)
    sim.limit_disk(SMALL - sim.disk.free_bytes() + MIB // 16)
    for _ in range(2000):
        cluster.node("n1").core.wal.write([NodeRecord(ALIVE_RECORD, b"1".ljust(4000))])
    sim.kill("the test")
    sim.start()
    await empty(cluster, kv, keys)
