"""Tests the leader lease flag in a shard leader's heartbeat."""

from __future__ import annotations

from dataclasses import replace

from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster(shards=1)
async def test_leader_with_a_lease_never_releases_its_followers(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Released followers could elect another leader while this one still serves reads."""
    replica = cluster.node("n1").replicas[0]
    for has_lease in (True, False):
        replica.raft.settings = replace(replica.raft.settings, leader_lease=has_lease)
        assert replica.make_heartbeat("n2", cluster.loop.now).without_lease != has_lease
