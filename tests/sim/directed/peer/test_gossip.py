"""Checks that `Cluster.Status` reports what a node can learn only through gossip."""

from __future__ import annotations

import asyncio

from kvapi.v1.cluster_pb2 import GossipedPeer, StatusRequest
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_FAILED
from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import cluster_service

SPREAD_S = 10
"""Enough virtual time to detect a fault and to run several rounds of gossip."""


async def gossiped(cluster: SimulatedCluster, name: str) -> dict[str, GossipedPeer]:
    status = await cluster_service(cluster.node(name)).status.status(StatusRequest())
    return dict(status.gossiped_peers)


@on_simulated_cluster()
async def test_suspicion_spreads_and_is_refuted_after_healing(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Both n1 and n2 suspect n3. They can name the same member only if one has learned it from the other."""
    await asyncio.sleep(SPREAD_S)
    cluster.cut_off("n3")
    await asyncio.sleep(SPREAD_S)
    report = await gossiped(cluster, "n1")
    assert report in [{"n3": GossipedPeer(suspected_by=name)} for name in ("n1", "n2")]
    assert await gossiped(cluster, "n2") == report
    cluster.network.heal()
    await asyncio.sleep(SPREAD_S)
    assert [await gossiped(cluster, name) for name in cluster.nodes] == [{}, {}, {}]


@on_simulated_cluster()
async def test_state_and_refutation_pass_around_a_broken_link_but_change_no_route(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """n2 never hears from n3 again, so the refutation reaches it only through n1."""
    await asyncio.sleep(SPREAD_S)
    cluster.cut_off("n3")
    await asyncio.sleep(SPREAD_S)
    assert (await gossiped(cluster, "n2"))["n3"].suspected_by
    cluster.network.heal("n1", "n3")
    cluster.network.heal("n3", "n1")
    await asyncio.sleep(2 * SPREAD_S)
    assert await gossiped(cluster, "n2") == {"n3": GossipedPeer(state=NODE_STATE_ACTIVE)}
    detector = cluster.node("n2").core.detector
    assert (detector.state("n3"), detector.routable("n3")) == (NODE_STATE_FAILED, False)
    cluster.network.heal()
    await asyncio.sleep(SPREAD_S)
    assert await gossiped(cluster, "n2") == {}


@on_simulated_cluster()
async def test_member_that_has_shut_down_is_neither_suspected_nor_reported_as_active(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await asyncio.sleep(SPREAD_S)
    await cluster.nodes["n3"].stop()
    await asyncio.sleep(SPREAD_S)
    assert await gossiped(cluster, "n2") == {}
