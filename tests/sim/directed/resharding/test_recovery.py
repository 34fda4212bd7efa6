"""Tests that backups, salvage and `force-new-cluster` omit no shard, on either side of a split."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvapi.v1.backup_pb2 import BeginBackupRequest
from kvclient import AsyncClient
from kvnode.backup.salvage import Salvage, SurvivingDataDir
from kvnode.membership.unsafe_recovery import force_new_cluster, read_survivor
from kvnode.runtime.wal_replay import replay
from kvnode.storage.wal import Wal
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.resharding.splitting import (
    KEYS,
    at_first,
    begin_split,
    n3_switching_late,
    put_all,
    repeating,
    split,
    split_without_n3,
    until_handover,
    until_settled,
    until_split,
    values,
)
from tests.sim.directed.steps import outcome
from tests.sim.restores import Backup, in_cluster, in_restored_cluster, take_backup
from tests.sim.trace_hash import checker_disabled
from tests.sim.workloads.backups import backup_stub, contents, read_backup

OLD = dict.fromkeys(KEYS, b"old")
NEW = dict.fromkeys(KEYS, b"new")


def values_in(backup: Backup | Salvage) -> dict[bytes, bytes]:
    """Return the values in a backup."""
    chunks = backup.chunks() if isinstance(backup, Salvage) else backup.chunks
    return {key: seen.value for key, seen in contents(chunks).items()}


def open_wal(cluster: SimulatedCluster, name: str) -> Wal:
    """Open the WAL of a node that is down."""
    return Wal(cluster.nodes[name].disk, cluster.config.storage.segment_size_bytes)


def data_dir_of(cluster: SimulatedCluster, name: str) -> SurvivingDataDir:
    """Kill a node, and read its data directory as `kvnode salvage` does."""
    sim = cluster.nodes[name]
    sim.kill()
    recovered = replay(open_wal(cluster, name).recover())
    recovered.follow_store(sim.store)
    return SurvivingDataDir(recovered.identity, recovered.cluster_map, recovered, sim.store, {})


async def stop_at(cluster: SimulatedCluster, point: str) -> None:
    """Begin a split into four shards, and stop all nodes permanently when n2 reaches a crash point."""

    def stop() -> None:
        for name in ("n1", "n3"):
            cluster.nodes[name].kill()
        cluster.crash_points.plan([point], power=False)

    stopped = at_first(cluster, lambda sim, reached: (sim.name, reached) == ("n2", point), stop)
    await outcome(begin_split(cluster, 4))
    await stopped
    cluster.loop.unhandled.clear()


POINTS = [
    "after store staging for a split",
    "before store switch for a split",
    "after store switch for a split",
]


@on_simulated_cluster(shards=2)
async def test_every_backup_during_a_split_is_complete_or_fails(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await put_all(cluster, b"old")
    shards = []

    async def back_up() -> None:
        with suppress(grpc.RpcError):
            backup = await take_backup(cluster, "n3")
            assert values_in(backup) == OLD
            shards.append(len(backup.header.cut))

    await back_up()
    async with repeating(back_up, pause_s=0.05):
        await until_handover(cluster, 4)
        await back_up()
        await until_split(cluster, 4)
    assert (shards[0], shards[-1]) == (2, 4)


@on_simulated_cluster()
async def test_backup_that_began_before_a_split_is_read_completely_after_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await put_all(cluster, b"old")
    await cluster.node("n1").storage.flusher.flush()
    stub = backup_stub(cluster, "n2")
    begun = await stub.BeginBackup(BeginBackupRequest(), timeout=5)
    await split(cluster, 2)
    await put_all(cluster, b"new")
    await cluster.until(lambda: not cluster.nodes["n1"].store.shards_with_inactive_rows)
    file = await read_backup(stub, begun)
    assert values_in(Backup(file.header, list(file))) == OLD


@on_simulated_cluster()
async def test_backup_through_a_node_that_has_not_switched_omits_no_child(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with n3_switching_late(cluster, 2):
        await put_all(cluster, b"new")
        assert await outcome(take_backup(cluster, "n3")) == "UNAVAILABLE"
        assert values_in(await take_backup(cluster, "n1")) == NEW
    await until_settled(cluster)
    assert values_in(await take_backup(cluster, "n3")) == NEW


def test_backup_of_a_split_cluster_restores_its_keys_and_a_copied_lease() -> None:
    """The restored cluster has no splits, and the keys of all children live for the TTL of their lease."""

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
        async with kv.lease(30) as lease:
            for key in KEYS:
                await kv.put(key, "old", lease=lease)
            await split(cluster, 4)
            return await take_backup(cluster)

    async def after(cluster: SimulatedCluster) -> None:
        async with await cluster.client() as kv:
            assert (await values(kv), len(cluster.node("n1").map.splits)) == (OLD, 0)
            await asyncio.sleep(25)
            assert await kv.count() == 4
            await asyncio.sleep(10)
            assert await kv.count() == 0

    in_restored_cluster(in_cluster(before), after, shards=2)


@on_simulated_cluster()
async def test_salvage_prefers_the_directory_that_has_switched_and_names_the_other(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await put_all(cluster, b"old")
    await split_without_n3(cluster, 2)
    await put_all(cluster, b"new")
    behind = data_dir_of(cluster, "n3")
    ahead = data_dir_of(cluster, "n2")
    assert values_in(Salvage([behind])) == OLD
    for data_dirs in ([behind, ahead], [ahead, behind]):
        salvage = Salvage(data_dirs)
        assert values_in(salvage) == NEW
        assert "n3 is from before the last split" in " ".join(salvage.header.losses)


@pytest.mark.parametrize("point", POINTS)
@on_simulated_cluster(shards=2)
async def test_salvage_of_a_node_that_stopped_within_a_split_has_all_keys(
    cluster: SimulatedCluster, kv: AsyncClient, point: str
) -> None:
    await put_all(cluster, b"old")
    await stop_at(cluster, point)
    assert values_in(Salvage([data_dir_of(cluster, "n2")])) == OLD


@pytest.mark.parametrize("point", POINTS)
def test_node_that_stopped_within_a_split_becomes_a_cluster_with_all_keys(point: str) -> None:
    """The new cluster takes writes, and can be split itself."""

    @on_simulated_cluster(shards=2)
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        await put_all(cluster, b"old")
        await stop_at(cluster, point)
        sim = cluster.nodes["n2"]
        wal = open_wal(cluster, "n2")
        force_new_cluster(read_survivor(wal, sim.store, "data"), wal, sim.store, 8, sim.wall_ms(), False)
        wal.close()
        sim.start()
        stub = cluster.stub("n2")
        found = await stub.Range(kv_pb2.RangeRequest(prefix=b"k"), timeout=10)
        assert {item.key: item.value for item in found.items} == OLD
        await put_all(cluster, b"new", "n2")
        await begin_split(cluster, 8, "n2")
        await cluster.until(lambda: len(cluster.node("n2").map.shards) == 8)
        found = await stub.Range(kv_pb2.RangeRequest(prefix=b"k"), timeout=10)
        assert {item.key: item.value for item in found.items} == NEW

    with checker_disabled():  # It cannot follow a log that the recovery has extended.
        test()
