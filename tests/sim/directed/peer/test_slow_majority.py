"""Checks that a cluster works while all of its disks are slow, but not so slow that they count as hung."""

from __future__ import annotations

import pytest

from kvclient import AsyncClient, Put
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@pytest.mark.parametrize(("sync_s", "timeout", "count"), [(0.5, 5, 20), (0.7, 30, 30)])
@on_simulated_cluster(shards=3)
async def test_transactions_commit_although_votes_take_longer_than_the_push_timeout(
    cluster: SimulatedCluster, kv: AsyncClient, sync_s: float, timeout: float, count: int
) -> None:
    """A vote waits for two syncs. The series is long enough for the mean hold time to adapt to that.

    Only the second series includes a flush, during which disks as slow as these count as hung.
    """
    await cluster.transfer(1, "n2")
    cluster.loop._executor_latency_s_min = sync_s
    for number in range(count):
        writes = [Put(f"key/{number}/{part}", "v") for part in range(6)]
        assert await kv.txn().then(*writes).commit(timeout=timeout)


@pytest.mark.parametrize(("sync_s", "election_timeout_ms"), [(0.6, 800), (1.5, 4000)])
@on_simulated_cluster()
async def test_leader_is_elected_if_a_sync_is_shorter_than_the_election_timeout(
    cluster: SimulatedCluster, kv: AsyncClient, sync_s: float, election_timeout_ms: int
) -> None:
    timeouts = {"timeout_ms_min": election_timeout_ms, "timeout_ms_max": 2 * election_timeout_ms}
    election = cluster.config.election.model_copy(update=timeouts)
    cluster.config = cluster.config.model_copy(update={"election": election})
    cluster.loop._executor_latency_s_min = sync_s
    for sim in cluster.nodes.values():
        sim.kill()
        sim.start()
    await kv.put("key", "v", timeout=60)
