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
from kvnode.types import Entry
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


@on_simulated_cluster(shards=2)
async def test_salvage_that_stops_before_an_entry_equals_that_of_a_shorter_log(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The test stops before each entry of a transaction, and checks the report of what was left out."""
    await kv.txn().then(*(Put(key, "v") for key in KEYS)).commit()
    later = await kv.put(KEYS[1], "later")
    await asyncio.sleep(2)
    data_dir = kill_and_recover(cluster, "n2")
    log = data_dir.recovered.shard(1)
    whole = log.entries
    for length, entry in list(enumerate(whole))[1:]:
        log.entries = whole
        stopped = Salvage([data_dir], {1: entry.index})
        log.entries = whole[:length]
        shorter = Salvage([data_dir])
        assert contents(stopped.chunks()) == contents(shorter.chunks())
        (loss,) = set(stopped.header.losses) - set(shorter.header.losses)
        assert f"stopped before entry {entry.index} of shard 1 (term {entry.term}, command " in loss
        assert ("1 put" in loss) == (entry.index <= later.revision)


@on_simulated_cluster()
async def test_salvage_does_not_stop_before_an_entry_that_the_store_contains(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """That node has survived the entry, so it may have acknowledged later writes."""
    revision = (await kv.put("k", "old")).revision
    await asyncio.sleep(0.5)
    assert await cluster.node("n2").storage.flusher.flush()
    await kv.put("k", "new")
    await asyncio.sleep(0.5)
    data_dir = kill_and_recover(cluster, "n2")
    salvage = Salvage([data_dir], {0: revision})
    assert contents(salvage.chunks())[b"k"].value == b"new"
    assert "has no effect on n2, because its store contains" in salvage.header.losses[0]
    assert "because its log ends at" in Salvage([data_dir], {0: 999}).header.losses[0]
    with pytest.raises(UnusableDirectory, match="names shard 9, but"):
        Salvage([data_dir], {9: revision})


@on_simulated_cluster()
async def test_salvage_names_an_entry_that_violates_an_invariant(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The marker receives the entry too, which names it if the process is killed."""
    await kv.put("k", "v")
    await asyncio.sleep(0.5)
    data_dir = kill_and_recover(cluster, "n2")
    entries = data_dir.recovered.shard(0).entries
    entries.append(failing := Entry(entries[-1].index + 1, entries[-1].term, entries[-1].kind, b""))
    marked: list[tuple[int, int]] = []
    report = Salvage([data_dir], mark=lambda shard, index: marked.append((shard, index))).header.losses[0]
    assert f"entry {failing.index} of shard 0 (term {failing.term}, command unknown)" in report
    assert (0, failing.index) in marked
    assert contents(Salvage([data_dir], {0: failing.index}).chunks())[b"k"].value == b"v"


@on_simulated_cluster()
async def test_salvage_warns_if_it_leaves_out_committed_or_applied_writes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    first = (await kv.put("k", "first")).revision
    last = (await kv.put("k", "last")).revision
    await asyncio.sleep(0.5)
    assert await cluster.node("n3").storage.flusher.flush()
    flushed = kill_and_recover(cluster, "n3")
    await cluster.transfer(0, "n2")  # A new term records the commit index.
    data_dir = kill_and_recover(cluster, "n2")
    assert "are committed, so ACKNOWLEDGED WRITES" in Salvage([data_dir], {0: first}).header.losses[0]
    assert "WARNING" not in Salvage([data_dir], {0: last}).header.losses[0]
    assert "WARNING: a replica has applied" in Salvage([data_dir, flushed], {0: last}).header.losses[0]
