"""Tests that a follower writes a snapshot in steps, between which it flushes and may crash."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest
from google_crc32c import value as crc32c

from kvapi.v1.replication_pb2 import InstallSnapshotRequest
from kvclient import AsyncClient
from kvcommon.hashing import shard_of
from kvnode import limits
from kvnode.errors import CorruptRow
from kvnode.peer.snapshots import PAUSE_MAX, STALLED_AFTER
from kvnode.shard.row_layout import DATA, WAITING
from kvnode.storage.disk import RETAINED_PREFIX, DiskFailed, OutOfSpace
from kvnode.storage.snapshot import encode_chunks
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.peer.test_snapshot_progress import one_chunk_a_second

KEYS = [key for number in range(60) if shard_of(key := b"k%d" % number, 2) == 0][:12]
ELSEWHERE = next(key for number in range(60) if shard_of(key := b"k%d" % number, 2) == 1)
OLD = b"o" * 25_000
NEW = b"n" * 25_000


@pytest.fixture(autouse=True)
def small_steps() -> Iterator[None]:
    """Make each chunk a step of its own."""
    with patch.object(limits, "SNAPSHOT_STEP_SIZE_BYTES", len(NEW)):
        yield


async def write(cluster: SimulatedCluster, kv: AsyncClient, value: bytes) -> None:
    """Write all keys, flush them, and drop their entries from the leader's log."""
    for key in KEYS:
        await kv.put(key, value)
    await asyncio.sleep(0.5)
    for name in cluster.nodes:
        await cluster.node(name).storage.flusher.flush()
    leader = cluster.node("n1").replicas[0]
    leader.raft.log.compact(leader.flushed)


async def begin_snapshot(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Let n3 miss the new values, and wait until it has stored a part of a slow snapshot."""
    await write(cluster, kv, OLD)
    cluster.cut_off("n3")
    await write(cluster, kv, NEW)
    cluster.node("n1").peers.snapshots.pacer.on_loop = one_chunk_a_second  # type: ignore[assignment]
    cluster.network.heal()
    await cluster.until(lambda: cluster.nodes["n3"].store.usage().inactive_bytes > 3 * len(NEW))


def stored_values(cluster: SimulatedCluster) -> list[bytes]:
    """Return the distinct values that n3 has stored for the keys."""
    rows = [cluster.nodes["n3"].store.get(0, DATA + key) or b"" for key in KEYS]
    assert all(OLD in row or NEW in row for row in rows)
    return [value for value in (OLD, NEW) if any(value in row for row in rows)]


async def is_swept(cluster: SimulatedCluster, within: float) -> bool:
    """Wait until n3 has no inactive rows, and return True if that leaves one copy of the values."""
    store = cluster.nodes["n3"].store
    await cluster.until(lambda: not store.shards_with_inactive_rows, within)
    return store.size_bytes < (len(KEYS) + 1) * len(NEW)


@on_simulated_cluster(shards=2)
async def test_other_shards_are_flushed_between_the_steps(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await begin_snapshot(cluster, kv)
    follower = cluster.node("n3")
    await kv.put(ELSEWHERE, "1")
    await cluster.until(lambda: follower.replicas[1].machine.rows.version(ELSEWHERE))
    await follower.storage.flusher.flush()
    assert follower.env.store.get(1, DATA + ELSEWHERE) is not None
    assert stored_values(cluster) == [OLD]
    await cluster.until(lambda: follower.peers.snapshots.installed)
    assert stored_values(cluster) == [NEW]
    assert await is_swept(cluster, 1)


@on_simulated_cluster(shards=2)
async def test_restart_deletes_the_rows_of_an_interrupted_transfer(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await begin_snapshot(cluster, kv)
    cluster.nodes["n3"].kill("the test")
    await asyncio.sleep(2)
    cluster.cut_off("n3")
    cluster.nodes["n3"].start()
    assert await is_swept(cluster, 5)
    assert stored_values(cluster) == [OLD]
    cluster.network.heal()
    await cluster.until(lambda: cluster.node("n3").peers.snapshots.installed)
    assert stored_values(cluster) == [NEW]


@on_simulated_cluster(shards=2)
async def test_rows_of_an_abandoned_transfer_are_deleted(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await begin_snapshot(cluster, kv)
    cluster.cut_off("n3")
    assert await is_swept(cluster, STALLED_AFTER + 2)
    assert stored_values(cluster) == [OLD]


@on_simulated_cluster(shards=2)
async def test_next_transfer_does_not_inherit_the_rows_of_an_abandoned_one(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The new leader's snapshot lacks the keys, which have been deleted and collected in the meantime."""
    await begin_snapshot(cluster, kv)
    await cluster.transfer(0, "n2")
    cluster.cut_off("n3")
    store = cluster.nodes["n3"].store
    store.stage(0, [(DATA + b"deleted", store.get(0, DATA + KEYS[0]) or b"")])
    cluster.network.heal()
    await cluster.until(lambda: cluster.node("n3").peers.snapshots.installed, STALLED_AFTER / 2)
    assert (stored_values(cluster), store.get(0, DATA + b"deleted")) == ([NEW], None)


@on_simulated_cluster(shards=2)
async def test_removal_during_a_transfer_deletes_both_sides(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await begin_snapshot(cluster, kv)
    follower = cluster.node("n3")
    cluster.cut_off("n3")
    follower.membership.replica_manager.remove_replica(0)
    await cluster.until(lambda: follower.env.store.size_bytes < len(NEW), 5)


@on_simulated_cluster(shards=2)
async def test_staged_rows_do_not_make_the_node_full(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The node would reject the entries of its other shards, and need snapshots of those as well."""
    cluster.nodes["n3"].limit_disk(2 * (1 << 20) + 750_000)
    await begin_snapshot(cluster, kv)
    follower = cluster.node("n3")
    space = follower.storage.space
    await cluster.until(lambda: space.measured.usage.used_bytes > space.measured.capacity.limit_bytes)
    assert not space.is_full
    await cluster.until(lambda: follower.peers.snapshots.installed)


@on_simulated_cluster(shards=2)
async def test_snapshot_that_does_not_fit_stops_before_the_capacity(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The store's file would keep the space that it took from the reserve. The new rows alone fit."""
    sim = cluster.nodes["n3"]
    sim.limit_disk(2 * (1 << 20) + 560_000)
    await begin_snapshot(cluster, kv)
    follower = cluster.node("n3")
    await cluster.until(lambda: follower.peers.snapshots.installed)
    assert follower.peers.snapshots.not_installed
    assert not sim.store.refused_commits
    assert stored_values(cluster) == [NEW]


@on_simulated_cluster(shards=2)
async def test_snapshot_that_does_not_fit_is_retried_rarely_until_there_is_more_room(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    sim = cluster.nodes["n3"]
    sim.limit_disk(2 * (1 << 20) + 560_000)
    await write(cluster, kv, OLD)
    cluster.cut_off("n3")
    await write(cluster, kv, 2 * NEW)
    cluster.network.heal()
    follower = cluster.node("n3")
    # The first attempt makes the follower discard its old rows.
    await cluster.until(lambda: follower.peers.snapshots.not_installed == 6)
    await asyncio.sleep(PAUSE_MAX / 4)
    assert follower.peers.snapshots.not_installed == 6
    assert follower.storage.space.report.is_stuck
    sim.limit_disk(1 << 30)
    await cluster.until(lambda: follower.peers.snapshots.installed, 2)


@on_simulated_cluster(shards=2)
async def test_snapshot_stops_if_the_file_outgrows_the_capacity(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """While a backup pins the free pages, the file grows by much more than the bytes in use."""
    sim = cluster.nodes["n3"]
    await write(cluster, kv, OLD)
    space = cluster.node("n3").storage.space
    usage = sim.store.usage()._replace(file_bytes=space.measured.capacity.size_bytes)
    with patch.object(sim.store, "usage", lambda: usage):
        space.check_snapshot(0, 1 << 33, usage.file_bytes)
        with pytest.raises(OutOfSpace):
            space.check_snapshot(0, 1 << 33, usage.used_bytes)


@on_simulated_cluster(shards=2)
async def test_retained_segments_yield_to_a_step(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await begin_snapshot(cluster, kv)
    sim = cluster.nodes["n3"]
    sim.disk.preallocate(f"{RETAINED_PREFIX}1", 1 << 20)
    sim.store.free_bytes = lambda: 0 if sim.disk.usage().retained_bytes else 1 << 30
    snapshots = cluster.node("n3").peers.snapshots
    await cluster.until(lambda: snapshots.installed)
    assert (sim.store.refused_commits, snapshots.not_installed) == (1, 0)


@on_simulated_cluster(shards=2)
async def test_steps_grow_with_the_transaction_that_they_take_turns_with(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """With one small step for each long transaction, a large shard would take hours on a slow disk."""
    await begin_snapshot(cluster, kv)
    sim = cluster.nodes["n3"]
    follower = cluster.node("n3")
    await kv.put_many({b"{%s}%d" % (ELSEWHERE, number): b"" for number in range(40)})
    usage = sim.store.usage
    submit = follower.env.store_worker.submit
    thread = asyncio.Lock()

    async def commit_slowly(function: Any, *arguments: Any) -> Any:
        async with thread:
            await asyncio.sleep(4 if function == follower.storage.flusher._commit else 0)
            return await submit(function, *arguments)

    with (
        patch.object(sim.store, "usage", lambda: usage()._replace(page_bytes=4096)),
        patch.object(follower.env.store_worker, "submit", commit_slowly),
        patch.object(sim.store, "stage", wraps=sim.store.stage) as stage,
    ):
        await asyncio.sleep(0.5)
        await follower.storage.flusher.flush()
        staged_bytes = usage().inactive_bytes
        stage.reset_mock()
        await cluster.until(lambda: stage.called)
    assert stage.call_count == 1
    assert usage().inactive_bytes > staged_bytes + 3 * len(NEW)


@on_simulated_cluster(shards=2)
async def test_replica_that_stopped_at_a_corrupt_key_of_another_side_is_repaired(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The store does not report the shard as corrupt, because the row is not one of its own."""
    follower = cluster.node("n3")
    follower.replicas[0].machine.mark_corrupt(CorruptRow("a neighboring key is corrupt", shard=1))
    await kv.put(KEYS[0], "1")
    await cluster.until(lambda: follower.peers.scrubber.repaired)
    assert follower.replicas[0].machine.rows.version(KEYS[0])


@pytest.mark.interpreted
@on_simulated_cluster(shards=2)
async def test_failed_sync_of_a_step_is_fatal_although_its_rpc_was_cancelled(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Invariant 8."""
    await kv.put(KEYS[0], "1")
    follower = cluster.node("n3")
    (data,) = encode_chunks([(b"t" * 20, b"")], 100)
    term = follower.replicas[0].raft.term
    chunk = InstallSnapshotRequest(term=term, last_index=10_000, data=data, crc32c=crc32c(data))
    chunk.message.from_node = "n1"
    error = DiskFailed("cannot sync the store")

    def cancel_and_fail(*_: object) -> None:
        rpc.cancel()
        raise error

    with (
        patch.object(limits, "SNAPSHOT_STEP_SIZE_BYTES", 1),
        patch.object(follower.env.store, "stage", cancel_and_fail),
        patch.object(follower.storage.driver, "_on_fatal") as on_fatal,
    ):
        rpc = asyncio.ensure_future(follower.peers.snapshots.on_chunk(chunk))
        await cluster.until(lambda: on_fatal.called, 1)
    assert rpc.cancelled()
    on_fatal.assert_called_once_with(error)
    cluster.nodes["n3"].kill("the test")


@pytest.mark.interpreted
@on_simulated_cluster(shards=2)
async def test_node_stops_if_it_cannot_load_the_state_of_an_installed_snapshot(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """It would otherwise apply entries with the new rows, but with its old sessions and locks."""
    await begin_snapshot(cluster, kv)
    follower = cluster.node("n3")
    error = CorruptRow("a key next to the new rows is corrupt")
    scan = follower.env.store.scan

    def scan_or_fail(shard: int, start: bytes, *more: Any) -> Any:
        if (shard, start) == (0, WAITING):
            raise error
        return scan(shard, start, *more)

    with (
        patch.object(follower.env.store, "scan", scan_or_fail),
        patch.object(follower.storage.driver, "_on_fatal") as on_fatal,
    ):
        await cluster.until(lambda: on_fatal.called, 30)
    on_fatal.assert_called_once_with(error)
    cluster.nodes["n3"].kill("the test")


@on_simulated_cluster(shards=2)
async def test_sweep_is_not_paced_while_its_rows_take_the_reserve(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.nodes["n3"].limit_disk(2 * (1 << 20) + 750_000)
    await begin_snapshot(cluster, kv)
    storage = cluster.node("n3").storage
    is_urgent = storage.sweeper._is_urgent
    assert not is_urgent()
    await cluster.until(lambda: storage.space.wants_inactive_bytes and not storage.flusher.lock.locked())
    assert is_urgent()
