"""Tests keyspaces in backups, restores, salvages and forced clusters (invariant 25)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1.backup_pb2 import BackupChunk, BeginBackupRequest
from kvapi.v1.keyspaces_pb2 import KeyspaceCreate, KeyspaceImport
from kvclient import AsyncClient, Put
from kvcommon.backup_format import is_well_formed
from kvcommon.hashing import shard_of
from kvnode.backup.salvage import Salvage, SurvivingDataDir
from kvnode.membership.unsafe_recovery import force_new_cluster, read_survivor
from kvnode.runtime.wal_replay import replay
from kvnode.storage.wal import Wal
from tests.sim.cluster import SimulatedCluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.directed.etcd.caller import (
    ALL,
    COMPACTED,
    PREFIX,
    Caller,
    EtcdError,
    create,
    history_rows,
    keyspace_on,
)
from tests.sim.machine import EPOCH_MS
from tests.sim.restores import Backup, in_cluster, in_restored_cluster, take_backup
from tests.sim.trace_hash import checker_disabled
from tests.sim.workloads.backups import backup_stub, contents, read_backup
from tests.sim.workloads.txn import spread

YEAR_S = 365 * 86_400


async def filled(cluster: SimulatedCluster) -> Caller:
    """Create a keyspace with an overwritten, a deleted and a leased key, and a lease without keys."""
    etcd = await create(cluster, age_ms=123_000)
    await etcd.change(set_limits={"txn_operations_max": 300})
    await etcd.call("LeaseGrant", ID=7, TTL=30)
    await etcd.call("LeaseGrant", ID=-8, TTL=YEAR_S)
    for key in (b"a", b"gone", b"a"):
        await etcd.put(key)
    await etcd.put(b"leased", lease=7)
    await etcd.call("DeleteRange", key=b"gone")
    return etcd


async def salvaged(cluster: SimulatedCluster) -> Backup:
    """Kill n1, and salvage its data directory."""
    machine = cluster.nodes["n1"]
    machine.kill()
    found = replay(Wal(machine.disk, cluster.config.storage.segment_size_bytes).recover())
    salvage = Salvage([SurvivingDataDir(found.identity, found.cluster_map, found, machine.store, {})])
    return Backup(salvage.header, list(salvage.chunks()))


async def check_new_generation(etcd: Caller, saved: Any, lost_revision: int) -> None:
    """Check that the keys of the range response `saved` are back, and that no revision is reused."""
    listed = await etcd.list()
    revision = listed.header.revision
    assert list(listed.kvs) == list(saved.kvs)
    assert lost_revision < revision < 10**14
    assert listed.header.cluster_id != saved.header.cluster_id
    for old in (saved.header.revision, lost_revision + 1):
        with pytest.raises(EtcdError, match=COMPACTED):
            await etcd.list(revision=old)
        assert (await (await etcd.watch(start_revision=old)).next()).compact_revision == revision
    watches = [await etcd.watch(start_revision=start) for start in (revision, revision + 1)]
    assert await etcd.put(b"a", b"new") == revision + 1
    for watch in (*watches, await etcd.watch(start_revision=revision)):
        assert await watch.revisions(revision + 1) == [revision + 1]
    assert list((await etcd.list(revision=revision)).kvs) == list(saved.kvs)


@pytest.mark.parametrize(("take", "shards"), [(take_backup, 2), (take_backup, 5), (salvaged, 3)])
def test_restore_keeps_keys_and_leases_and_reuses_no_revision(take: Any, shards: int) -> None:
    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Any:
        await kv.put_many({f"{start}{number}": "native" for start in "az" for number in range(150)})
        saved = await (await filled(cluster)).list()
        return saved, keyspace_on(cluster).info, await take(cluster)

    saved, info, backup = in_cluster(before, shards=2)

    async def after(cluster: SimulatedCluster) -> None:
        etcd = Caller(cluster)
        restored = keyspace_on(cluster).info
        assert (restored.retention, restored.keys, restored.size_bytes) == (
            info.retention,
            2,
            info.size_bytes,
        )
        assert restored.request_limits == info.request_limits
        assert not history_rows(cluster)
        await check_new_generation(etcd, saved, saved.header.revision + 1_000_000)
        renewals = etcd.stream("LeaseKeepAlive")
        assert [await renewals.renew(lease) for lease in (7, -8)] == [30, YEAR_S]
        await asyncio.sleep(32)
        assert [item.key for item in (await etcd.list()).kvs] == [b"a"]
        assert [lease.ID for lease in (await etcd.call("LeaseLeases")).leases] == [-8]

    in_restored_cluster(backup, after, shards=shards)


def test_backup_lists_many_leases_in_several_chunks() -> None:
    ids = list(range(1, 601))

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
        etcd = await create(cluster)
        for first in range(0, len(ids), 50):
            await asyncio.gather(*(etcd.call("LeaseGrant", ID=lease, TTL=60) for lease in ids[first:][:50]))
        return await salvaged(cluster)

    backup = in_cluster(before)
    assert sum(bool(chunk.keyspaces) for chunk in backup.chunks) > 1

    async def after(cluster: SimulatedCluster) -> None:
        assert sorted(lease.ID for lease in (await Caller(cluster).call("LeaseLeases")).leases) == ids

    in_restored_cluster(backup, after)


def test_restored_leases_can_be_renewed_before_the_other_nodes_have_joined() -> None:
    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
        await filled(cluster)
        return await take_backup(cluster)

    async def after(cluster: SimulatedCluster) -> None:
        await asyncio.sleep(10)  # The node first checks that no other node was restored.
        etcd = Caller(cluster)
        renewals = etcd.stream("LeaseKeepAlive")
        for _ in range(2):
            assert await renewals.renew(7) == 30
            await asyncio.sleep(20)
        assert (await etcd.list()).count == 2

    in_restored_cluster(in_cluster(before), after, nodes=3)


@pytest.mark.parametrize(
    ("prefix", "names", "keys"),
    [(b"etcd/", ["apps", "other"], 2), (PREFIX, ["apps"], 2), (PREFIX + b"l", ["apps"], 1), (b"f", [], 0)],
)
def test_backup_of_a_prefix_has_the_keyspaces_that_overlap_it(
    prefix: bytes, names: list[str], keys: int
) -> None:
    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
        await filled(cluster)
        await (await create(cluster, name="other")).call("LeaseGrant", ID=9, TTL=30)
        stub = backup_stub(cluster, "n1")
        file = await read_backup(stub, await stub.BeginBackup(BeginBackupRequest(prefix=prefix), timeout=5))
        return Backup(file.header, list(file))

    async def after(cluster: SimulatedCluster) -> None:
        machine = cluster.node("n1").replicas[0].machine
        assert sorted(machine.keyspaces.by_name) == names
        assert len(machine.expiry.leases.active) == 2 * ("apps" in names) + ("other" in names)
        assert sum(keyspace.info.keys for keyspace in machine.keyspaces.by_name.values()) == keys

    in_restored_cluster(in_cluster(before), after)


def test_prepared_transaction_gets_a_revision_that_the_lost_cluster_never_issued() -> None:
    elsewhere = next(key for key in spread(b"k", 2, 2) if shard_of(key, 2) != shard_of(PREFIX, 2))

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
        await (await create(cluster)).put(b"old")
        withhold_decisions(cluster)
        await (
            kv.txn()
            .then(*(Put(key, "txn") for key in (PREFIX + b"old", PREFIX + b"new", elsewhere)))
            .commit()
        )
        assert keyspace_on(cluster).info.revision == 2
        return await take_backup(cluster)

    async def after(cluster: SimulatedCluster) -> None:
        listed = await Caller(cluster).list()
        revision = listed.header.revision - 1
        assert revision > 1_000_000
        assert list(listed.kvs) == [
            pb.EtcdKeyValue(
                key=b"new", value=b"txn", create_revision=revision, mod_revision=revision, version=1
            ),
            pb.EtcdKeyValue(key=b"old", value=b"txn", create_revision=2, mod_revision=revision, version=2),
        ]

    in_restored_cluster(in_cluster(before, shards=2), after)


def test_backup_leaves_out_a_keyspace_that_is_being_dropped() -> None:
    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        await kv.put(PREFIX, "the prefix itself is not in the keyspace")
        await (await filled(cluster)).change(drop={})
        backup = await take_backup(cluster)
        assert keyspace_on(cluster).info.keys == 2
        assert list(contents(backup.chunks)) == [PREFIX]
        assert not any(chunk.keyspaces for chunk in backup.chunks)

    in_cluster(before)


def test_restored_migration_continues_and_skips_revisions_when_it_is_promoted() -> None:
    """The lost cluster may have promoted the keyspace after the backup."""
    copied = pb.EtcdKeyValue(key=b"a", value=b"v", create_revision=5, mod_revision=9, version=3, lease=7)
    changed = pb.EtcdKeyValue(key=b"b", value=b"v", create_revision=41, mod_revision=41, version=1)

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Any:
        etcd = Caller(cluster)
        await etcd.change(create=KeyspaceCreate(following=True))
        await etcd.change(importing=True, lease_grant={"ID": 7, "TTL": 10})
        await etcd.change(copy=KeyspaceImport(keys=[copied], revision=40))
        return await take_backup(cluster)

    async def after(cluster: SimulatedCluster) -> None:
        etcd = Caller(cluster)
        with pytest.raises(EtcdError, match="still copying"):
            await etcd.list()
        await asyncio.sleep(12)  # The lease's TTL starts only with the promotion.
        await etcd.change(copy=KeyspaceImport(events=[pb.EtcdEvent(kv=changed)], revision=41, promote=True))
        saved = pb.EtcdRangeResponse(header={"revision": 41}, kvs=[copied, changed])
        await check_new_generation(etcd, saved, 1_000_000)

    in_restored_cluster(in_cluster(before), after)


def test_older_backup_of_a_migrated_keyspace_gives_no_head_start() -> None:
    """etcd's revision is ahead of the clock's count, and the newer backup is restored after the older one."""
    migrated_at = 10**13

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> list[Backup]:
        etcd = Caller(cluster)
        await etcd.change(create=KeyspaceCreate(following=True))
        await etcd.change(copy=KeyspaceImport(revision=migrated_at))
        await etcd.change(copy=KeyspaceImport(promote=True))
        older = await take_backup(cluster)
        await asyncio.sleep(10)
        return [older, await take_backup(cluster)]

    async def after(cluster: SimulatedCluster) -> int:
        assert keyspace_on(cluster).info.promoted_revision == migrated_at
        return int((await Caller(cluster).list()).header.revision)

    older, newer = (in_restored_cluster(backup, after) for backup in in_cluster(before))
    assert migrated_at < older == newer


def test_backup_without_keyspaces_restores_their_keys_as_native_keys() -> None:
    """Earlier releases wrote neither the keyspaces nor their columns."""

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
        await filled(cluster)
        return await take_backup(cluster)

    backup = in_cluster(before)
    for chunk in backup.chunks:
        for field in ("keyspaces", "keyspace_revisions", "keyspace_create_revisions"):
            chunk.ClearField(field)

    async def after(cluster: SimulatedCluster) -> None:
        async with await cluster.client() as kv:
            assert [item.key async for item in kv.range(prefix="")] == [PREFIX + b"a", PREFIX + b"leased"]

    in_restored_cluster(backup, after)


@pytest.mark.parametrize(
    "chunk", [BackupChunk(keyspace_revisions=[1]), BackupChunk(keyspaces=[{"info": {"name": "a}b"}}])]
)
def test_chunk_that_cannot_be_restored_fails_verification(chunk: BackupChunk) -> None:
    assert not is_well_formed(chunk)


def test_forced_cluster_reuses_no_revision_and_deletes_the_old_history() -> None:
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        etcd = await filled(cluster)
        saved = await etcd.list()
        await asyncio.sleep(0.5)
        survivor = cluster.nodes["n3"]
        survivor.kill()
        lost = [await etcd.put(b"lost") for _ in range(3)]
        for name in ("n1", "n2"):
            cluster.nodes[name].kill()
        wal = Wal(survivor.disk, cluster.config.storage.segment_size_bytes)
        found = read_survivor(wal, survivor.store, "data")
        force_new_cluster(found, wal, survivor.store, 8, EPOCH_MS + int(cluster.loop.now * 1000), False)
        wal.close()
        survivor.start()
        etcd = Caller(cluster, "n3")
        await check_new_generation(etcd, saved, lost[-1])
        await etcd.call("DeleteRange", **ALL)
        await cluster.until(lambda: len(history_rows(cluster, "n3")) == 3, within=5)
        await etcd.call("Compact", revision=await etcd.put(b"last"))
        await cluster.until(lambda: len(history_rows(cluster, "n3")) == 1, within=5)
        assert await etcd.stream("LeaseKeepAlive").renew(7) == 30

    with checker_disabled():  # The recovery loses committed entries on purpose.
        in_cluster(test, nodes=3)
