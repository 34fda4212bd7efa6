"""What is made of the disks that are left, and what is said about it."""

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
from tests.sim.workloads.backups import contents
from tests.sim.workloads.txn import spread

KEYS = sorted(spread(b"k", 2, 2), key=lambda key: shard_of(key, 2))


def remains(cluster: SimulatedCluster, name: str) -> SurvivingDataDir:
    """Of a node that is killed now."""
    machine = cluster.nodes[name]
    machine.kill()
    recovered = replay(Wal(machine.disk, cluster.config.storage.segment_size_bytes).recover())
    return SurvivingDataDir(recovered.identity, recovered.cluster_map, recovered, machine.store, {})


@on_simulated_cluster()
async def test_salvage_of_several_disks_takes_the_best_log(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """In whichever order they are given; none of another founding."""
    await kv.put("k", "old")
    await asyncio.sleep(0.5)
    behind = remains(cluster, "n3")
    await kv.put("k", "new")
    ahead = remains(cluster, "n2")
    for given, value in (([behind], b"old"), ([behind, ahead], b"new"), ([ahead, behind], b"new")):
        assert contents(Salvage(given).chunks())[b"k"].value == value
    behind.cluster_map.history += 1
    with pytest.raises(UnusableDirectory, match="different clusters"):
        Salvage([behind, ahead])


@on_simulated_cluster(shards=2)
async def test_transaction_whose_logs_end_anywhere_is_whole_absent_or_named(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Every pair of lengths of the two logs, and a shard that is lost altogether."""
    await kv.txn().then(*(Put(key, "v") for key in KEYS)).commit()
    await asyncio.sleep(2)
    left = remains(cluster, "n2")
    seen = set()
    logs = [left.recovered.shard(shard) for shard in (0, 1)]
    whole = [list(log.entries) for log in logs]
    for lengths in itertools.product(*(range(len(entries) + 1) for entries in whole)):
        for log, entries, length in zip(logs, whole, lengths, strict=True):
            log.entries = entries[:length]
        found = Salvage([left])
        keys = list(contents(found.chunks()))
        words = " ".join(found.header.losses)
        seen.add(len(keys))
        assert ("ALL ITS KEYS ARE LOST" in words) == (0 in lengths)
        assert ("missing in shard" in words) == (len(keys) == 1), (lengths, words)
        assert (
            len(keys) != 1
            or f"(keys: {keys[0].decode()!r}) and missing in shard {1 - KEYS.index(keys[0])}" in words
        )
    assert seen == {0, 1, 2}


async def flushed_remains(cluster: SimulatedCluster, kv: AsyncClient, name: str) -> SurvivingDataDir:
    """Return the remains of a node whose store has k=`name`, and whose log lacks the entry behind its store."""
    await kv.put("k", name)
    await asyncio.sleep(0.5)
    assert await cluster.node(name).storage.flusher.flush()
    for value in ("lost", "behind the gap"):
        await kv.put("k", value)
    await asyncio.sleep(0.5)
    left = remains(cluster, name)
    del left.recovered.shard(0).entries[:-1]
    return left


@on_simulated_cluster()
async def test_salvage_without_a_whole_log_takes_the_latest_flush(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The order of the directories does not matter, and the losses name each damaged log."""
    older = await flushed_remains(cluster, kv, "n3")
    newer = await flushed_remains(cluster, kv, "n2")
    for given in ([older, newer], [newer, older]):
        found = Salvage(given)
        assert contents(found.chunks())[b"k"].value == b"n2"
        assert sorted(found.header.losses[:3]) == [
            "Shard 0 of n2 cannot be replayed: it is corrupt.",
            "Shard 0 of n3 cannot be replayed: it is corrupt.",
            "Shard 0 was recovered only up to its last flush: ALL LATER WRITES ARE LOST.",
        ]
