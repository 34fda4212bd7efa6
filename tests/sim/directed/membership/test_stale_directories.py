"""Tests that a data directory is rejected exactly if there is proof that it is stale (invariant 52).

The simulator reports a violation if it is an intact node that stops.
"""

from __future__ import annotations

import asyncio

import pytest

from kvclient import AsyncClient
from kvnode.peer.incoming_snapshot import IncomingSnapshot
from kvnode.protocol.raft.follower import has_lost_entry
from kvnode.protocol.raft.progress import Mode
from kvnode.runtime.incarnations import BOOT_IDS_MAX
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directories import copy_directory
from tests.sim.machine import SimNode


async def crash_loop(sim: SimNode, lifetime_s: float) -> None:
    """Restart the node until it has dropped all of its present boot ids, and leave it running."""
    for _ in range(BOOT_IDS_MAX + 3):
        sim.lose_power()
        sim.start()
        if lifetime_s:
            await asyncio.sleep(lifetime_s)


async def replicate(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Write a key, and wait until n3 has acknowledged it."""
    await kv.put("key", "value")
    raft = cluster.node(cluster.leader().name).replicas[0].raft
    await cluster.until(lambda: raft.progress["n3"].match == raft.log.last_index)


@pytest.mark.slow
@pytest.mark.parametrize(("away", "lifetime_s"), [("", 0), ("n3", 0.05), ("n2", 0.002), ("n2", 0.3)])
@on_simulated_cluster()
async def test_intact_node_rejoins_after_a_crash_loop(
    cluster: SimulatedCluster, kv: AsyncClient, away: str, lifetime_s: float
) -> None:
    await replicate(cluster, kv)
    if away:
        cluster.cut_off(away)
    await crash_loop(cluster.nodes["n3"], lifetime_s)
    cluster.network.heal()
    n3 = cluster.node("n3")
    links = [cluster.node(name).core.detector.reachability.links["n3"] for name in ("n1", "n2")]
    await cluster.until(lambda: all(link.incarnation == n3.me.incarnation for link in links))
    await kv.put("key", "after")


@pytest.mark.slow
@on_simulated_cluster()
async def test_crash_loop_does_not_hide_a_stale_copy(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The peers restart too, so no leader remembers what n3 has acknowledged."""
    n3 = cluster.nodes["n3"]
    copy = copy_directory(n3)
    n3.kill()
    n3.start()
    await asyncio.sleep(3)
    for sim in cluster.nodes.values():
        sim.kill()
    n3.lose_disk(copy)
    await crash_loop(n3, 0.01)
    for sim in cluster.nodes.values():
        sim.start()
    await cluster.until(lambda: n3.damage, within=5)


@on_simulated_cluster()
async def test_copy_that_lacks_acknowledged_entries_stops_and_never_starts_again(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    n3 = cluster.nodes["n3"]
    await replicate(cluster, kv)
    copy = copy_directory(n3)
    await replicate(cluster, kv)
    n3.lose_disk(copy)
    n3.start()
    await cluster.until(lambda: not n3.up, within=5)
    await kv.put("key", "after")
    n3.lose_power()
    n3.damage = ""
    n3.start()
    assert not n3.up
    assert n3.damage == "a stale data directory"


@on_simulated_cluster()
async def test_late_heartbeat_proves_nothing_after_the_shard_has_left_and_returned(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await replicate(cluster, kv)
    late = cluster.node("n1").replicas[0].make_heartbeat("n3", cluster.loop.now)
    cluster.cut_off("n3")
    cluster.node("n3").membership.replica_manager.remove_replica(0)
    await cluster.until(lambda: 0 in cluster.node("n3").replicas)
    cluster.nodes["n3"].lose_power()
    cluster.nodes["n3"].start()
    raft = cluster.node("n3").replicas[0].raft
    assert raft.log.last_index < late.match
    assert not has_lost_entry(raft, late)
    late.commit = late.match = late.match + 1
    assert has_lost_entry(raft, late)


@on_simulated_cluster()
async def test_snapshot_is_not_acknowledged_if_its_replica_is_removed_during_the_switch(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The floor is the end of the old log, so the node would lack the snapshot when the shard returns."""
    node = cluster.node("n3")
    await replicate(cluster, kv)
    cluster.cut_off("n3")
    for number in range(20):
        await kv.put("key", str(number))
    await cluster.node("n1").storage.flusher.flush()
    discard = node.peers.snapshots._discard

    def remove_after_switch(incoming: IncomingSnapshot) -> None:
        monkeypatch.undo()
        node.membership.replica_manager.remove_replica(0)
        discard(incoming)

    monkeypatch.setattr(node.peers.snapshots, "_discard", remove_after_switch)
    progress = cluster.node("n1").replicas[0].raft.progress["n3"]
    progress.mode = Mode.SNAPSHOT
    cluster.network.heal()
    await cluster.node("n1").peers.snapshots.send("n3", 0)
    assert progress.match <= node.core.replica_set.floors[0][1]
    await replicate(cluster, kv)


@on_simulated_cluster()
async def test_acceptance_is_announced_only_once_it_is_durable(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.cut_off("n3")
    cluster.nodes["n3"].kill()
    cluster.nodes["n3"].start()
    standing = cluster.node("n3").peers.heartbeats._standing
    standing.on_accepted()
    assert standing.accepted < standing.incarnation
    await cluster.until(lambda: standing.accepted == standing.incarnation)
    cluster.nodes["n3"].lose_power()
    cluster.nodes["n3"].start()
    assert cluster.node("n3").peers.heartbeats._standing.accepted == standing.accepted
