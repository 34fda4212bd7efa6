"""Tests building a backup from surviving data directories, and the losses that it reports."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from kvclient import AsyncClient, Put
from kvcommon.hashing import shard_of
from kvnode.backup.salvage import Salvage, SurvivingDataDir
from kvnode.errors import UnusableDirectory
from kvnode.runtime.wal_replay import replay
from kvnode.storage.wal import Wal
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.workloads.backups import contents
from tests.sim.workloads.txn import spread

KEYS = sorted(spread(b"k", 2, 2), key=lambda key: shard_of(key, 2))


def kill_and_recover(cluster: SimulatedCluster, name: str) -> SurvivingDataDir:
    """Kill a node and return its data directory."""
    machine = cluster.nodes[name]
    machine.kill()
    recovered = replay(Wal(machine.disk, cluster.config.storage.segment_size_bytes).recover())
    return SurvivingDataDir(recovered.identity, recovered.cluster_map, recovered, machine.store, {})


@on_simulated_cluster()
async def test_salvage_of_several_disks_uses_the_most_recent_log(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The order of the directories does not matter. Directories of different generations are rejected."""
    await kv.put("k", "old")
    await asyncio.sleep(0.5)
    behind = kill_and_recover(cluster, "n3")
    await kv.put("k", "new")
    ahead = kill_and_recover(cluster, "n2")
    for data_dirs, value in (([behind], b"old"), ([behind, ahead], b"new"), ([ahead, behind], b"new")):
        assert contents(Salvage(data_dirs).chunks())[b"k"].value == value
    behind.cluster_map.history += 1
    with pytest.raises(UnusableDirectory, match="different clusters"):
        Salvage([behind, ahead])


@on_simulated_cluster(shards=2)
async def test_salvaged_transaction_is_complete_absent_or_reported_as_partial(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The test tries every pair of lengths of the two shards' logs, including the loss of a whole shard."""
    await kv.txn().then(*(Put(key, "v") for key in KEYS)).commit()
    await asyncio.sleep(2)
    data_dir = kill_and_recover(cluster, "n2")
    seen = set()
    logs = [data_dir.recovered.shard(shard) for shard in (0, 1)]
    whole = [list(log.entries) for log in logs]
    for lengths in itertools.product(*(range(len(entries) + 1) for entries in whole)):
        for log, entries, length in zip(logs, whole, lengths, strict=True):
            log.entries = entries[:length]
        salvage = Salvage([data_dir])
        keys = list(contents(salvage.chunks()))
        report = " ".join(salvage.header.losses)
        seen.add(len(keys))
        assert ("ALL ITS KEYS ARE LOST" in report) == (0 in lengths)
        assert ("missing in shard" in report) == (len(keys) == 1), (lengths, report)
        assert (
            len(keys) != 1
            or f"(keys: {keys[0].decode()!r}) and missing in shard {1 - KEYS.index(keys[0])}" in report
        )
    assert seen == {0, 1, 2}


@on_simulated_cluster(shards=2)
async def test_salvage_commits_an_acknowledged_transaction_without_a_decision(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    withhold_decisions(cluster)
    await kv.txn().then(*(Put(key, "v") for key in KEYS)).commit()
    await asyncio.sleep(0.2)
    assert sorted(contents(Salvage([kill_and_recover(cluster, "n2")]).chunks())) == sorted(KEYS)


async def data_dir_with_log_gap(cluster: SimulatedCluster, kv: AsyncClient, name: str) -> SurvivingDataDir:
    """Return the data directory of a node whose store has k=`name` and whose log has a gap after that."""
    await kv.put("k", name)
    await asyncio.sleep(0.5)
    assert await cluster.node(name).storage.flusher.flush()
    for value in ("lost", "behind the gap"):
        await kv.put("k", value)
    await asyncio.sleep(0.5)
    data_dir = kill_and_recover(cluster, name)
    del data_dir.recovered.shard(0).entries[:-1]
    return data_dir


@on_simulated_cluster()
async def test_salvage_without_a_complete_log_uses_the_latest_flush(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The order of the directories does not matter, and the losses list each corrupt log."""
    older = await data_dir_with_log_gap(cluster, kv, "n3")
    newer = await data_dir_with_log_gap(cluster, kv, "n2")
    for data_dirs in ([older, newer], [newer, older]):
        salvage = Salvage(data_dirs)
        assert contents(salvage.chunks())[b"k"].value == b"n2"
        assert sorted(salvage.header.losses[:3]) == [
            "Shard 0 of n2 cannot be replayed: it is corrupt.",
            "Shard 0 of n3 cannot be replayed: it is corrupt.",
            "Shard 0 was recovered only up to its last flush: ALL LATER WRITES ARE LOST.",
        ]


@on_simulated_cluster()
async def test_salvage_reports_that_a_corrupt_link_loses_several_keys(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("k", "v")
    data_dir = kill_and_recover(cluster, "n3")
    for row, is_link in ((b"d" * 4000, False), (b"d" * 509, True)):
        losses = Salvage([data_dir._replace(corrupt_rows={0: {row: None}})]).header.losses
        assert any("several long keys" in loss for loss in losses) == is_link
        assert max(map(len, losses)) < 500
