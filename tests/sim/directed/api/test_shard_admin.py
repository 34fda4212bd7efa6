"""Tests of `Cluster.TransferLeadership` on a follower, and while the leadership is changing."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import cluster_pb2
from kvclient import AsyncClient
from kvnode.errors import NoLeader, NotLeader
from kvnode.server import _shard_admin
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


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
