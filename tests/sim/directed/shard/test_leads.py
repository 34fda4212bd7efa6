"""What a leader's heartbeat says of itself."""

from __future__ import annotations

from dataclasses import replace

from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster(shards=1)
async def test_leader_that_takes_a_lease_never_releases_its_followers(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """They could elect another while it still serves reads."""
    replica = cluster.node("n1").replicas[0]
    for has_lease in (True, False):
        replica.raft.settings = replace(replica.raft.settings, leader_lease=has_lease)
        assert replica.lead("n2", cluster.loop.now).without_lease != has_lease
