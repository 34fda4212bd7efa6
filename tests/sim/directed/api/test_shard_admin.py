"""Tests of the transfers that an operator requests during a change of leadership, or on slow disks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient import AsyncClient
from kvnode.errors import NoLeader, NotLeader
from kvnode.server import _shard_admin
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.steps import outcome, remove


def transfer(
    cluster: SimulatedCluster, at: str, to: str
) -> asyncio.Task[cluster_pb2.TransferLeadershipResponse]:
    group = cluster.nodes[at].group
    assert group is not None
    request = cluster_pb2.TransferLeadershipRequest(shard=0, to=to)
    return group.create_task(_shard_admin(cluster.node(at)).transfer_leadership(request))


def leader_first(cluster: SimulatedCluster) -> list[str]:
    return sorted(cluster.nodes, key=lambda name: name != cluster.leader().name)


@on_simulated_cluster()
async def test_request_during_another_transfer_names_the_new_leader(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    old, new, other = leader_first(cluster)
    first = transfer(cluster, old, new)
    with pytest.raises(NotLeader, match=f"{old} is not the leader; send the request to {new} at "):
        await transfer(cluster, old, other)
    assert (await first).leader == new


@on_simulated_cluster()
async def test_node_without_a_leader_waits_for_one_for_a_bounded_time(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    leader, follower, _ = leader_first(cluster)
    cluster.cut_off(follower)
    await cluster.until(lambda: not cluster.node(follower).replicas[0].raft.leader)
    with pytest.raises(NoLeader, match=f"shard 0 has no leader known to {follower}"):
        await transfer(cluster, follower, follower)
    cluster.network.heal()
    with pytest.raises(NotLeader, match=f"send the request to {leader}"):
        await transfer(cluster, follower, follower)


@on_simulated_cluster()
async def test_transfer_without_a_known_successor_fails(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    old, new, _ = leader_first(cluster)
    cluster.cut_off(old)
    await outcome(cluster.stub(old).Put(kv_pb2.PutRequest(key=b"k"), timeout=0.1))
    with pytest.raises(NoLeader, match=f"{new} has not taken over yet"):
        await transfer(cluster, old, new)


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_removed_leader_accepts_writes_between_failed_transfers(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    raft = cluster.node(cluster.leader().name).replicas[0].raft
    with monkeypatch.context() as patch:
        patch.setattr("kvnode.protocol.raft.leader._maybe_send_timeout_now", lambda *_: None)
        removal = asyncio.create_task(remove(cluster, raft.me))
        await cluster.until(lambda: raft.transfer and raft.configuration.outgoing)
        await asyncio.sleep(1.5 * raft.settings.election_timeout_max)
        assert (raft.leader, raft.transfer) == (raft.me, None)
    await removal


@asynccontextmanager
async def busy_slow_disks(cluster: SimulatedCluster) -> AsyncIterator[None]:
    """Write at a constant rate, so that a follower is always at least one sync of 0.3 s behind."""
    puts: list[asyncio.Future[str]] = []
    stub = cluster.stub(cluster.leader().name)

    async def write() -> None:
        while True:
            puts.append(asyncio.ensure_future(outcome(stub.Put(kv_pb2.PutRequest(key=b"k"), timeout=5))))
            await asyncio.sleep(0.05)

    cluster.loop._executor_latency_s_min = 0.3
    writer = asyncio.create_task(write())
    try:
        await asyncio.sleep(2)
        yield
    finally:
        writer.cancel()
    await asyncio.gather(*puts)


@on_simulated_cluster()
async def test_transfer_succeeds_on_busy_slow_disks(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with busy_slow_disks(cluster):
        old, new, _ = leader_first(cluster)
        assert (await transfer(cluster, old, new)).leader == new


@on_simulated_cluster(nodes=4)
async def test_leader_can_be_removed_on_busy_slow_disks(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with busy_slow_disks(cluster):
        await remove(cluster, cluster.leader().name)
