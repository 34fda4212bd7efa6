"""Tests that a split ends, and loses nothing, whatever happens at its steps (invariant 42)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode.protocol.raft import leader
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.resharding.splitting import (
    KEYS,
    at_first,
    begin_split,
    counting,
    is_frozen,
    put_all,
    shard_counts,
    split,
    split_without_n3,
    until_handover,
    until_settled,
    until_split,
    until_voted,
    values,
)
from tests.sim.directed.steps import outcome
from tests.sim.machine import SimNode
from tests.sim.named_crash_points import HEARD, SENT, SPLIT_POINTS

COORDINATOR = "n1"
PARTICIPANT = "n3"
CRASHES = [
    *(
        (point, COORDINATOR if point.endswith((SENT, HEARD)) else PARTICIPANT, phase)
        for point in SPLIT_POINTS
        if point.startswith("SplitStep")
        for phase in ("copy", "drain", "vote")
    ),
    *(
        (point, victim, "vote" if "switch" in point else "copy")
        for point in SPLIT_POINTS
        if not point.startswith("SplitStep")
        for victim in (COORDINATOR, PARTICIPANT)
    ),
    ("after apply of cluster", COORDINATOR, "drain"),  # This map is the frozen one.
    ("after apply of cluster", COORDINATOR, "vote"),  # This map commits the split.
]


def phase_of(cluster: SimulatedCluster) -> str:
    """Return the step of the split at the coordinator, or an empty string before the split."""
    node = cluster.node(COORDINATOR)
    if node.map.split.is_frozen or node.map.splits:
        return "vote"
    if node.core.shard_map.is_draining:
        return "drain"
    return "copy" if node.map.HasField("split") else ""


@pytest.mark.slow
@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
@pytest.mark.parametrize(("point", "victim", "phase"), CRASHES)
@on_simulated_cluster()
async def test_split_ends_and_loses_no_write_after_a_crash(
    cluster: SimulatedCluster, kv: AsyncClient, point: str, victim: str, phase: str, power: bool
) -> None:
    def is_due(sim: SimNode, reached: str) -> bool:
        return (sim.name, reached) == (victim, point) and phase_of(cluster) == phase

    await kv.put_many(dict.fromkeys(KEYS, "0"))
    async with counting(kv, pause_s=0.4):
        crashed = at_first(cluster, is_due, lambda: cluster.crash_points.plan([point], power))
        await outcome(begin_split(cluster, 2))  # The crash may precede the response.
        await crashed
        await until_split(cluster, 2)
    assert cluster.crash_points.crashes == {point: 1}
    cluster.loop.unhandled[:] = [line for line in cluster.loop.unhandled if "PowerCut" not in line]
    await until_settled(cluster)


@on_simulated_cluster()
async def test_power_loss_of_all_nodes_during_the_switch_loses_nothing(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """One store has switched, no WAL knows of that, and the other nodes have lost their copies."""
    await put_all(cluster, b"before")

    def lose_power() -> None:
        for sim in cluster.nodes.values():
            if not sim.store.get(1, b"m"):
                sim.die("with the others", power=True)
        cluster.crash_points.plan(["after store switch for a split"], power=True)

    lost = at_first(cluster, lambda _, point: point == "after store switch for a split", lose_power)
    await begin_split(cluster, 2)
    await lost
    await until_split(cluster, 2)
    assert await values(kv) == dict.fromkeys(KEYS, b"before")


@on_simulated_cluster()
async def test_node_that_lost_its_copy_after_the_commit_makes_it_again(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The other nodes have moved on and flushed in the meantime, so the node also needs a snapshot."""
    await put_all(cluster, b"before")
    await split_without_n3(cluster, 2)
    cluster.nodes["n3"].lose_power()
    for value in ("after", "later"):
        await kv.put(KEYS[1], value)
        await asyncio.gather(*(cluster.node(name).storage.flusher.flush() for name in ("n1", "n2")))
    cluster.network.heal()
    cluster.nodes["n3"].start()
    await until_split(cluster, 2)
    await until_settled(cluster)
    cluster.nodes["n1"].kill()
    assert await values(kv) == dict.fromkeys(KEYS, b"before") | {KEYS[1]: b"later"}


@pytest.mark.parametrize("shard", [0, 1])
@on_simulated_cluster(shards=2)
async def test_leadership_transfer_during_the_handover_loses_no_write(
    cluster: SimulatedCluster, kv: AsyncClient, shard: int
) -> None:
    """TiKV had this fault (issue 12410). A transfer of shard 0 also replaces the coordinator."""
    async with counting(kv, pause_s=0.1):
        await until_handover(cluster, 4)
        raft = cluster.node("n1").replicas[shard].raft
        leader.start_transfer(raft, "n2", cluster.loop.now)
        cluster.node("n1").storage.driver.wake(shard)
        assert raft.transfer is not None
        await until_split(cluster, 4)


@on_simulated_cluster(shards=2)
async def test_leader_that_has_not_switched_serves_no_stale_read(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The old leader's read index and its lease precede the split (TiKV issue 1682)."""
    await cluster.transfer(1, "n3")
    await put_all(cluster, b"old")
    raft = cluster.node("n3").replicas[1].raft
    raft.settings = replace(raft.settings, leader_lease=True)
    await split_without_n3(cluster, 4)
    await cluster.stub("n1").Put(kv_pb2.PutRequest(key=KEYS[1], value=b"new"), timeout=5)
    assert cluster.node("n3").replicas[1].is_leader
    read = cluster.stub("n3").Get(kv_pb2.GetRequest(key=KEYS[1]), timeout=10)
    await asyncio.sleep(0.1)
    cluster.network.heal()
    assert (await read).value == b"new"


@on_simulated_cluster()
async def test_parent_that_holds_an_election_after_its_votes_stays_below_the_terms_of_its_children(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Otherwise the parent and its first child would have different leaders for one shard number and term."""
    await put_all(cluster, b"old")
    await until_voted(cluster, 2)
    late = [cluster.node("n2"), cluster.node("n3")]
    async with late[0].storage.flusher.lock, late[1].storage.flusher.lock:
        await cluster.until(lambda: any(node.replicas[0].is_leader for node in late))
        assert shard_counts(cluster) == [2, 1, 1]
        assert late[0].replicas[0].raft.term < cluster.node("n1").map.splits[0].first_term
    await until_split(cluster, 2)
    assert await values(kv) == dict.fromkeys(KEYS, b"old")


@on_simulated_cluster()
async def test_split_ends_under_continuous_writes(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The writers never pause, so the copy is never up to date by itself (ScyllaDB issue 20054)."""
    async with counting(kv, pause_s=0.0):
        await split(cluster, 4)


@on_simulated_cluster()
async def test_copy_follows_the_writes_and_deletes_of_later_flushes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await put_all(cluster, b"copied")
    await begin_split(cluster, 4)
    cluster.cut_off("n3")
    await cluster.until(lambda: len(cluster.nodes["n1"].store.shards_with_inactive_rows) == 4)
    await kv.put(KEYS[1], "changed", ttl=100)
    await kv.delete(KEYS[2])
    await cluster.node("n1").storage.flusher.flush()
    await kv.delete(KEYS[3])
    cluster.network.heal()
    await until_split(cluster, 4)
    assert await values(kv) == {KEYS[0]: b"copied", KEYS[1]: b"changed"}
    assert [cluster.node("n1").replicas[shard].machine.rows.keys for shard in range(4)] == [1, 1, 0, 0]


@on_simulated_cluster()
async def test_two_splits_in_a_row_survive_a_restart(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with counting(kv, pause_s=0.2):
        await split(cluster, 2)
        await split(cluster, 4)
        for sim in cluster.nodes.values():
            sim.lose_power()
            sim.start()
    assert shard_counts(cluster) == [4, 4, 4]


@on_simulated_cluster(nodes=5)
async def test_children_spread_to_the_nodes_that_had_no_replica(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    def replica_counts() -> list[int]:
        return sorted(len(cluster.node(name).replicas) for name in cluster.nodes)

    assert replica_counts() == [0, 0, 1, 1, 1]
    async with counting(kv, pause_s=0.3):
        await split(cluster, 4)
        await cluster.until(lambda: replica_counts() == [2, 2, 2, 3, 3])
    await until_settled(cluster)


@on_simulated_cluster()
async def test_node_that_fails_before_its_vote_thaws_the_map(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await until_handover(cluster, 2)
    cluster.nodes["n3"].kill()
    await kv.put("k", "v")
    assert (shard_counts(cluster), is_frozen(cluster.nodes["n1"])) == ([1, 1, 0], False)
