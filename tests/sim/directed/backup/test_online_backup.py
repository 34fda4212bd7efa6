"""Tests online backups on a simulated cluster: their contents, lifetime and effect on writers."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress

import grpc
import pytest

from kvapi.v1 import backup_peer_pb2
from kvapi.v1.backup_pb2 import BeginBackupRequest, KeepBackupRequest, ReadBackupRequest, RecordBackupRequest
from kvclient import AsyncClient, Delete, Increment, Put
from kvnode.backup.coordinator import IDLE_MAX
from kvnode.backup.participant import BACKUPS_MAX, EVICTABLE_AFTER, SNAPSHOT_TTL
from kvnode.backup.shard_snapshot import SLICE_ROWS
from kvnode.errors import Unavailable
from kvnode.protocol.raft import leader
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.network import LinkQuality
from tests.sim.workloads.backups import backup_stub, contents, read_backup
from tests.sim.workloads.txn import spread


async def transfer_leadership(cluster: SimulatedCluster, shard: int, name: str) -> None:
    """Transfer the leadership of `shard` to the node `name`."""
    node = cluster.node(cluster.leader(shard).name)
    leader.start_transfer(node.replicas[shard].raft, name, cluster.loop.now)
    node.storage.driver.wake(shard)
    await asyncio.sleep(0.3)
    assert cluster.leader(shard).name == name


@on_simulated_cluster(shards=2)
async def test_backup_excludes_writes_and_flushes_after_it_began(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The backup has rows from both the store and the memtable, with the TTLs of keys and leases."""
    await kv.put_many({"flushed": "1", "deleted": "1"})
    await cluster.node("n1").storage.flusher.flush()
    await kv.delete("deleted")
    await kv.put("expires", "1", ttl=100)
    await kv.put("leased", "1", lease=kv.lease(20))
    stub = backup_stub(cluster, "n2")
    begun = await stub.BeginBackup(BeginBackupRequest())
    await kv.put_many(dict.fromkeys(("flushed", "deleted", "expires", "new"), "2"))
    await cluster.node("n1").storage.flusher.flush()
    chunks = list(await read_backup(stub, begun))
    assert {key: seen.value for key, seen in contents(chunks).items()} == {
        b"flushed": b"1",
        b"expires": b"1",
        b"leased": b"1",
    }
    ttls = {
        key: round(ttl / 1000) for chunk in chunks for key, ttl in zip(chunk.keys, chunk.ttls_ms, strict=True)
    }
    assert ttls == {b"flushed": 0, b"expires": 100, b"leased": 20}


@on_simulated_cluster(shards=2)
async def test_backup_contains_a_transaction_completely_or_not_at_all(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Backups run back to back while transactions put, increment and delete keys on two leaders.

    Each backup must equal a committed state, including its revisions.
    """
    await transfer_leadership(cluster, 1, "n2")
    stub = backup_stub(cluster, "n3")
    (a, b, c, d) = spread(b"k", 4, 2)
    states = [{}]

    async def write() -> None:
        for number in range(30):
            rest = (Delete(c), Put(d, "x")) if number % 2 else (Put(c, "x"), Delete(d))
            await kv.txn().then(Increment(a), Increment(b), *rest).commit()
            states.append(
                {item.key: (item.value, item.revision, item.version) async for item in kv.range(prefix="k")}
            )

    writer = asyncio.create_task(write())
    backups = []
    while not writer.done():
        backups.append(contents(await read_backup(stub, await stub.BeginBackup(BeginBackupRequest()))))
    await writer
    assert len(backups) > 20
    assert [backup for backup in backups if backup not in states] == []


@pytest.mark.parametrize("commits_early", [False, True])
@pytest.mark.parametrize("is_full", [False, True])
@on_simulated_cluster(shards=2)
async def test_backup_contains_an_acknowledged_transaction_without_a_decision(
    cluster: SimulatedCluster, kv: AsyncClient, is_full: bool, commits_early: bool
) -> None:
    withhold_decisions(cluster, commits_early)
    keys = spread(b"k", 2, 2)
    await kv.txn().then(*(Put(key, "v") for key in keys)).commit()
    await asyncio.sleep(0.1)
    for name in cluster.nodes:
        cluster.node(name).storage.driver.out_of_space = is_full
    stub = backup_stub(cluster, "n3")
    backup = contents(await read_backup(stub, await stub.BeginBackup(BeginBackupRequest())))
    assert sorted(backup) == sorted(keys)


@on_simulated_cluster(shards=2)
async def test_leader_does_not_report_commits_that_no_snapshot_needs(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Each shard keeps the last early commit of each anchor, so their number grows quadratically."""
    await kv.txn().then(*(Put(key, "v") for key in spread(b"k", 2, 2))).commit()
    await asyncio.sleep(1)
    replicas = cluster.node("n1").replicas
    (shard,) = (each for each, replica in replicas.items() if replica.machine.transactions.early_commits)
    handlers = cluster.node(cluster.leader(shard).name).serving.backup_participant.handlers
    pause = backup_peer_pb2.PauseCommitsRequest(backup_id=1, hold_ms=50)
    paused = await handlers[type(pause)](pause)
    resume = backup_peer_pb2.ResumeCommitsRequest(backup_id=1, unresolved=paused.unresolved)
    resumed = await handlers[type(resume)](resume)
    assert (shard in resumed.applied, list(resumed.commits)) == (True, [])


@on_simulated_cluster()
async def test_unreleased_commit_pause_expires_and_aborts_the_backup(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A write is delayed only for the 50 ms of the pause."""
    handlers = cluster.node("n1").serving.backup_participant.handlers
    await handlers[backup_peer_pb2.PauseCommitsRequest](
        backup_peer_pb2.PauseCommitsRequest(backup_id=1, hold_ms=50)
    )
    began = cluster.loop.now
    await kv.put("k", "v")
    assert 0.05 <= cluster.loop.now - began < 0.06
    with pytest.raises(Exception, match="resumed commits before"):
        await handlers[backup_peer_pb2.ResumeCommitsRequest](
            backup_peer_pb2.ResumeCommitsRequest(backup_id=1)
        )


@on_simulated_cluster()
async def test_commit_pause_hides_writes_on_every_replica_and_allows_reads(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """If the write were visible, a write that depends on it could be in the backup without it."""
    await cluster.node("n1").serving.backup_participant.handlers[backup_peer_pb2.PauseCommitsRequest](
        backup_peer_pb2.PauseCommitsRequest(backup_id=1, hold_ms=300)
    )
    writing = asyncio.create_task(kv.put("k", "v"))
    await asyncio.sleep(0.25)
    assert await kv.get("k") is None
    assert not any(cluster.node(name).replicas[0].machine.rows.keys for name in cluster.nodes)
    await writing


@on_simulated_cluster()
async def test_partitioned_leader_cannot_begin_a_backup(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Another leader may have been elected and committed newer writes."""
    cluster.cut_off("n1")
    with pytest.raises(grpc.RpcError):
        await backup_stub(cluster, "n1").BeginBackup(BeginBackupRequest())
    await cluster.until(lambda: not cluster.node("n1").serving.backup_participant, within=0.1)


@pytest.mark.slow
@on_simulated_cluster()
async def test_backup_stays_open_while_it_is_read_and_expires_when_idle(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The client may request a chunk again, but may not skip one."""
    await kv.put("k", "v")
    stub = backup_stub(cluster, "n2")
    request = ReadBackupRequest(backup=(await stub.BeginBackup(BeginBackupRequest())).backup)
    await asyncio.sleep(SNAPSHOT_TTL + 1)
    assert [(await stub.ReadBackup(request)).chunk.keys for _ in range(2)] == [[b"k"]] * 2
    with pytest.raises(grpc.RpcError, match="next chunk"):
        await stub.ReadBackup(ReadBackupRequest(backup=request.backup, number=2))
    await asyncio.sleep(IDLE_MAX + 1)
    assert not cluster.node("n1").serving.backup_participant
    with pytest.raises(grpc.RpcError, match="Start a new backup"):
        await stub.ReadBackup(request)


@on_simulated_cluster()
async def test_new_backup_evicts_only_an_idle_backup(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Reads and keepalives both protect a backup, even if they arrive through a follower."""
    await kv.put("k", "v")
    stub = backup_stub(cluster, "n2")
    backups = [(await stub.BeginBackup(BeginBackupRequest())).backup for _ in range(BACKUPS_MAX)]
    reading, *beating, silent = backups
    with pytest.raises(grpc.RpcError, match="backups run"):
        await stub.BeginBackup(BeginBackupRequest())
    await asyncio.sleep(EVICTABLE_AFTER)
    await stub.ReadBackup(ReadBackupRequest(backup=reading))
    for backup in beating:
        await stub.KeepBackup(KeepBackupRequest(backup=backup))
    await backup_stub(cluster, "n3").BeginBackup(BeginBackupRequest())
    with pytest.raises(grpc.RpcError, match="backups run"):
        await stub.BeginBackup(BeginBackupRequest())
    with pytest.raises(grpc.RpcError, match="evicted"):
        await stub.ReadBackup(ReadBackupRequest(backup=silent))
    for backup in (reading, *beating):
        assert (await stub.ReadBackup(ReadBackupRequest(backup=backup))).chunk.keys == [b"k"]


@on_simulated_cluster()
async def test_missing_row_fails_the_backup_and_triggers_a_repair(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A checksum cannot detect a missing row, but the shard's key count can."""
    await kv.put_many({"a": "1", "b": "1"})
    await cluster.node("n1").storage.flusher.flush()
    cluster.nodes["n1"].store.commit({0: [(b"da", None)]})
    stub = backup_stub(cluster, "n2")
    with pytest.raises(grpc.RpcError, match="1 keys are missing"):
        await read_backup(stub, await stub.BeginBackup(BeginBackupRequest()))
    await cluster.until(lambda: cluster.nodes["n1"].store.get(0, b"da"))


@on_simulated_cluster()
async def test_new_leader_rejects_a_backup_until_it_has_committed_in_its_term(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The new leader has the acknowledged entry, but does not yet know that it is committed."""
    await kv.put("k", "v")
    cluster.nodes["n1"].kill()
    while not (
        leaders := [cluster.node(name) for name in ("n2", "n3") if cluster.node(name).replicas[0].is_leader]
    ):
        await asyncio.sleep(0.0001)
    assert not leaders[0].replicas[0].machine.rows.keys
    with pytest.raises(Unavailable, match="cannot back up shard 0"):
        await leaders[0].serving.backups.begin(BeginBackupRequest())


@on_simulated_cluster(nodes=1)
async def test_backup_during_a_flush_includes_the_rows_being_flushed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The rows are frozen in the memtable and not yet in the store."""
    await kv.put("k", "v")
    node = cluster.node("n1")
    flushing = asyncio.ensure_future(node.storage.flusher.flush())
    while not node.core.replica_set.tables[0]._frozen:
        await asyncio.sleep(0)
    begun = await node.serving.backups.begin(BeginBackupRequest())
    await flushing
    assert list(contents(await read_backup(backup_stub(cluster, "n1"), begun))) == [b"k"]


@pytest.mark.parametrize("leased_key", ["a", "k100", "z"])
@on_simulated_cluster(nodes=1)
async def test_backup_records_the_lease_of_one_key_among_many(
    cluster: SimulatedCluster, kv: AsyncClient, leased_key: str
) -> None:
    """A chunk is assembled from several slices of rows, and only one slice has a lease."""
    await kv.put_many({f"k{number:03}": "v" for number in range(3 * SLICE_ROWS)})
    await kv.put(leased_key, "v", lease=kv.lease(20))
    stub = backup_stub(cluster, "n1")
    (chunk,) = await read_backup(stub, await stub.BeginBackup(BeginBackupRequest()))
    assert [key for key, lease in zip(chunk.keys, chunk.leases, strict=True) if lease] == [
        leased_key.encode()
    ]


@on_simulated_cluster(shards=1)
async def test_recorded_time_reaches_all_nodes_and_neither_falls_nor_lies_in_the_future(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    stub = backup_stub(cluster, "n2")
    header = (await stub.BeginBackup(BeginBackupRequest())).header

    async def record(taken_ms: int, generation: int = header.generation) -> set[int]:
        await stub.RecordBackup(RecordBackupRequest(generation=generation, taken_ms=taken_ms))
        await asyncio.sleep(2)
        return recorded()

    def recorded() -> set[int]:
        return {cluster.node(name).map.last_backup_s for name in ("n1", "n2", "n3")}

    with pytest.raises(grpc.RpcError, match="another cluster or generation"):
        await record(header.taken_ms, header.generation ^ 1)
    assert recorded() == {0}
    assert await record(header.taken_ms) == {header.taken_ms // 1000}
    epoch = cluster.node("n1").map.epoch
    assert await record(header.taken_ms - 5000) == {header.taken_ms // 1000}
    assert cluster.node("n1").map.epoch == epoch
    await transfer_leadership(cluster, 0, "n3")
    (latest,) = await record(2**64 - 1)
    assert 0 < latest - header.taken_ms // 1000 < 60


@on_simulated_cluster(shards=1)
async def test_reader_cannot_flood_the_cluster_map_with_rising_backup_times(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Each second since 1970 is a later time than the one before it."""
    stub = backup_stub(cluster, "n2")
    header = (await stub.BeginBackup(BeginBackupRequest())).header
    node = cluster.node(cluster.leader(0).name)
    epoch = node.map.epoch
    for second in range(1, 100):
        with suppress(grpc.RpcError):
            await stub.RecordBackup(RecordBackupRequest(generation=header.generation, taken_ms=second * 1000))
    assert node.map.epoch - epoch == 20
    await asyncio.sleep(30)
    await stub.RecordBackup(RecordBackupRequest(generation=header.generation, taken_ms=header.taken_ms))
    assert node.map.last_backup_s == header.taken_ms // 1000


@on_simulated_cluster(shards=2)
async def test_default_pause_suffices_between_regions(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await transfer_leadership(cluster, 1, "n2")
    await kv.put("k", "v")
    for source, target in itertools.permutations(cluster.nodes, 2):
        cluster.network.set_quality(LinkQuality(latency_s_min=0.07), source, target)
    stub = backup_stub(cluster, "n3")
    assert list(contents(await read_backup(stub, await stub.BeginBackup(BeginBackupRequest())))) == [b"k"]
