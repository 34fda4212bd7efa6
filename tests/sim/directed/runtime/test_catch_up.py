"""Tests that lagging followers catch up from the WAL, and that its retained segments yield to other needs."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from functools import partial

import pytest

from kvapi.v1 import cluster_pb2
from kvclient import AsyncClient, OutcomeUnknown
from kvnode.storage.disk import RETAINED_PREFIX
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import cluster_service

MIB = 1 << 20
VALUE = b"v" * 100_000
on_cluster = partial(on_simulated_cluster, log_size_bytes=12 * MIB)
"""Each node has room for 2 MiB of committed entries and 6 MiB of applied ones."""


@pytest.fixture(autouse=True)
def _retention(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedCluster, "wal_retention_bytes", 64 * MIB)


def retained(cluster: SimulatedCluster, name: str) -> list[str]:
    return [file for file in cluster.nodes[name].disk.names() if file.startswith(RETAINED_PREFIX)]


async def write(cluster: SimulatedCluster, kv: AsyncClient, count: int, prefix: str = "key") -> None:
    """Write new keys, about ten for each segment, and flush all running nodes."""
    for number in range(count):
        await kv.put(f"{prefix}/{number}", VALUE)
    await asyncio.sleep(0.5)
    for sim in cluster.live():
        assert sim.group is not None
        assert await sim.group.create_task(cluster.node(sim.name).storage.flusher.flush(), name="flush")


async def leave_n3_behind(cluster: SimulatedCluster, kv: AsyncClient, count: int = 30) -> None:
    cluster.nodes["n3"].kill()
    await write(cluster, kv, count)
    assert retained(cluster, "n1")
    assert retained(cluster, "n2")


async def snapshots_to_catch_up(cluster: SimulatedCluster) -> int:
    """Start n3, wait until it has caught up, and return how many snapshots it has installed."""
    cluster.nodes["n3"].start()
    await cluster.until(
        lambda: all(
            replica.applied >= cluster.node("n2").replicas[shard].applied
            for shard, replica in cluster.node("n3").replicas.items()
        )
    )
    return cluster.node("n3").peers.snapshots.installed


@on_cluster()
async def test_healthy_cluster_retains_nothing(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await write(cluster, kv, 30)
    assert not any(retained(cluster, name) for name in cluster.nodes)


@on_cluster()
async def test_follower_catches_up_from_retained_segments_which_are_then_deleted(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await leave_n3_behind(cluster, kv)
    assert cluster.node("n1").storage.catch_up.entries_read == 0
    assert await snapshots_to_catch_up(cluster) == 0
    await cluster.until(lambda: not any(retained(cluster, name) for name in cluster.nodes))


@on_cluster()
async def test_successor_of_a_crashed_leader_serves_the_follower(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await leave_n3_behind(cluster, kv)
    assert retained(cluster, "n2")
    cluster.nodes["n1"].lose_power()
    assert await snapshots_to_catch_up(cluster) == 0
    assert cluster.node("n2").storage.catch_up.entries_read > 0


@on_cluster()
async def test_new_leader_reports_what_a_down_follower_has_missed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await write(cluster, kv, 20)
    last_index = cluster.node("n3").replicas[0].raft.log.last_index
    cluster.nodes["n3"].kill()
    await write(cluster, kv, 5)
    await cluster.transfer(0, "n2")
    await write(cluster, kv, 1)
    status = await cluster_service(cluster.node("n2")).status.status(cluster_pb2.StatusRequest())
    (shard,) = status.shards
    assert dict(shard.lag) == {"n1": 0, "n3": shard.last_index - last_index}


@on_cluster(shards=8)
async def test_shards_that_ask_together_share_the_reads_of_the_wal(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await leave_n3_behind(cluster, kv, 60)
    disk = cluster.nodes["n1"].disk
    read = disk.read
    blocks: list[tuple[str, int]] = []

    def read_and_count(name: str, offset: int, size_bytes: int) -> bytes:
        blocks.append((name, offset))
        return read(name, offset, size_bytes)

    monkeypatch.setattr(disk, "read", read_and_count)
    node = cluster.node("n1")
    for shard, replica in node.replicas.items():
        replica.raft.progress["n3"].next = replica.raft.log.offset  # These entries lie close together.
        node.storage.catch_up.want_window(shard, "n3")
    await asyncio.sleep(1)
    assert 0 < len(blocks) == len(set(blocks)) < len(node.replicas)
    assert await snapshots_to_catch_up(cluster) == 0


@on_cluster()
async def test_corrupt_retained_segment_leads_to_a_snapshot(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await leave_n3_behind(cluster, kv)
    cluster.nodes["n1"].disk.flip_bit(retained(cluster, "n1")[-1], 8 * 200_000)
    assert await snapshots_to_catch_up(cluster) == 1


@on_cluster()
async def test_follower_that_cannot_apply_receives_only_a_few_windows(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await leave_n3_behind(cluster, kv, 80)
    cluster.nodes["n3"].start()
    driver = cluster.node("n3").storage.driver
    replica = driver.replicas[0]
    driver.pause_applying(True)
    with monkeypatch.context() as patch:
        patch.setattr(cluster.node("n3").storage.flusher, "tick", lambda: None)
        await asyncio.sleep(5)
        assert MIB < replica.raft.log.size_bytes_after(replica.applied) <= 3 * MIB
    assert await snapshots_to_catch_up(cluster) == 0


@pytest.mark.parametrize("stalled", [("n3",), ("n2", "n3")])
@on_cluster(shards=4)
async def test_followers_with_stalled_stores_fall_behind_instead_of_collecting_entries(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, stalled: tuple[str, ...]
) -> None:
    replicas = cluster.node("n3").replicas.values()
    with monkeypatch.context() as patch:
        for name in stalled:
            patch.setattr(cluster.node(name).storage.flusher, "tick", lambda: None)
            cluster.node(name).storage.driver.pause_applying(True)
        with pytest.raises(OutcomeUnknown) if "n2" in stalled else nullcontext():
            for number in range(80):
                await kv.put(f"key/{number}", VALUE)
        assert 2 * MIB < sum(each.raft.log.size_bytes_after(each.applied) for each in replicas) < 4 * MIB
    await kv.put("last", VALUE, timeout=5)
    leaders = cluster.node("n1").replicas
    await cluster.until(lambda: all(each.applied == leaders[each.shard].applied for each in replicas), 10)
    assert cluster.node("n3").peers.snapshots.installed == 0


@on_cluster()
async def test_follower_that_awaits_a_repair_gets_a_snapshot(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await leave_n3_behind(cluster, kv, 80)
    cluster.nodes["n3"].start()
    cluster.node("n3").replicas[0].awaits_repair = True
    await cluster.until(lambda: cluster.node("n3").peers.snapshots.installed)


@on_cluster()
async def test_overwrites_trigger_a_flush_although_the_memtable_stays_small(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.node("n3")
    for _ in range(33):
        await kv.put("key", VALUE)
    await cluster.until(lambda: node.replicas[0].flushed, within=1.0)


@pytest.mark.parametrize("need", ["flush", "segment", "compaction", "none"])
@on_cluster()
async def test_retained_segments_yield_when_another_program_fills_the_disk(
    cluster: SimulatedCluster, kv: AsyncClient, need: str
) -> None:
    await leave_n3_behind(cluster, kv, 80)
    for number in range(5):
        await kv.put(f"unflushed/{number}", VALUE)
    sim = cluster.nodes["n1"]
    storage = cluster.node("n1").storage
    assert sim.group is not None
    sim.limit_disk(1024 * MIB)
    sim.limit_disk(1024 * MIB - sim.disk.free_bytes() + (4 * MIB if need == "compaction" else 0))
    if need == "flush":
        assert await sim.group.create_task(storage.flusher.flush(), name="flush")
    elif need == "segment":
        sim.disk.preallocate("log-spare", 2 * MIB)
    elif need == "compaction":
        sim.group.run(storage.compaction.compact)
    else:
        await cluster.until(lambda: len(retained(cluster, "n1")) <= 1, within=1.0)
    await kv.put("more", VALUE)
    assert not storage.space.is_full


@pytest.mark.parametrize(("restarted", "snapshots"), [(["n1"], 0), (["n1", "n2"], 1)])
@on_cluster()
async def test_follower_needs_a_snapshot_only_if_its_leader_has_restarted_meanwhile(
    cluster: SimulatedCluster, kv: AsyncClient, restarted: list[str], snapshots: int
) -> None:
    await leave_n3_behind(cluster, kv)
    await cluster.transfer(0, "n2")
    for name in restarted:
        cluster.nodes[name].kill()
        cluster.nodes[name].start()
        assert not retained(cluster, name)
    await kv.put("after", "the restarts")
    await cluster.transfer(0, "n2")
    assert await snapshots_to_catch_up(cluster) == snapshots
