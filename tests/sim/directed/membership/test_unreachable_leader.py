"""Tests a node that can call its peers but accepts no inbound calls, on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import cluster_pb2
from kvclient import AsyncClient
from kvctl.health import evaluate_health
from kvnode.errors import InvalidRequest
from kvnode.protocol.raft import leader
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import cluster_service


def terms(cluster: SimulatedCluster) -> list[int]:
    """Return the term of shard 0 on each live node that has a replica of it."""
    nodes = [cluster.node(sim.name) for sim in cluster.live()]
    return [node.replicas[0].raft.term for node in nodes if 0 in node.replicas]


@on_simulated_cluster(shards=3)
async def test_unreachable_leader_transfers_leadership_once_and_is_reported(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The other two nodes serve clients without further elections.

    The logs and `kvctl health` name the unreachable address.
    """
    with capture_logs() as logs:
        cluster.network.set_callable("n1", False)
        await cluster.until(
            lambda: not any(replica.is_leader for replica in cluster.node("n1").replicas.values())
        )
    for number in range(12):
        await kv.put(f"key/{number}", "x")
    before = terms(cluster)
    await asyncio.sleep(12)
    assert terms(cluster) == before
    reports = [(line["log_level"], line["address"]) for line in logs if "firewall" in line["event"]]
    assert sorted(reports) == [
        ("error", "127.0.0.1:7401"),
        ("warning", "127.0.0.1:7401"),
        ("warning", "127.0.0.1:7401"),
    ]
    services = {name: cluster_service(cluster.node(name)) for name in ("n2", "n3")}
    answers = {
        name: await service.status.status(cluster_pb2.StatusRequest()) for name, service in services.items()
    }
    problems = evaluate_health(
        await services["n2"].topology.topology(cluster_pb2.TopologyRequest()), answers
    ).problems
    assert problems[0].startswith("n1 is running, but n2, n3 cannot reach it at 127.0.0.1:7401")


@on_simulated_cluster()
async def test_unreachable_node_gets_no_leadership_until_it_is_reachable(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """An idle leader has no failed append to warn it, but must still reject the transfer."""
    cluster.network.set_callable("n2", False)
    detector = cluster.node("n1").core.detector
    await cluster.until(lambda: not detector.healthy("n2"))
    assert not detector.routable("n2")
    request = cluster_pb2.TransferLeadershipRequest(shard=0, to="n2")
    with pytest.raises(InvalidRequest, match=r"n2, which is not reachable at 127\.0\.0\.1:7402"):
        await cluster_service(cluster.node("n1")).shards.transfer_leadership(request)
    cluster.network.set_callable("n2", True)
    await cluster.until(lambda: detector.healthy("n2"))
    assert (await cluster_service(cluster.node("n1")).shards.transfer_leadership(request)).leader == "n2"


@on_simulated_cluster()
async def test_unreachable_node_lets_the_others_campaign_first(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The node's log is up to date, and as the preferred leader it has the shortest election timeout."""
    preferred = cluster.node("n1").replicas[0].raft.voters[0]
    cluster.network.set_callable(preferred, False)
    raft = cluster.node(preferred).replicas[0].raft
    await cluster.until(lambda: raft.is_unreachable and not raft.leader)
    campaigns = 0
    for _ in range(10):
        raft.on_time(raft.deadline)
        campaigns += bool(raft.out_send)
        raft.out_send.clear()
    assert campaigns == 2


@on_simulated_cluster()
async def test_unreachable_leader_stays_if_the_followers_cannot_reach_each_other(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Neither follower could win an election, so a transfer would only interrupt the shard."""
    before = terms(cluster)
    cluster.network.partition(["n2"], ["n3"])
    cluster.network.set_callable("n1", False)
    await asyncio.sleep(10)
    assert (terms(cluster), cluster.leader().name) == (before, "n1")


@pytest.mark.parametrize("nodes", [2, 3])
def test_unreachable_node_leads_if_the_majority_needs_it(nodes: int) -> None:
    """With two voters, or with the third one down, no other node can lead, even after a restart."""

    @on_simulated_cluster(nodes=nodes)
    async def check(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        for sim in cluster.nodes.values():
            sim.kill()
        cluster.network.set_callable("n1", False)
        cluster.nodes["n1"].start()
        cluster.nodes["n2"].start()
        await cluster.until(lambda: cluster.node("n1").replicas[0].is_leader)
        before = terms(cluster)
        await asyncio.sleep(10)
        assert (terms(cluster)[0], cluster.leader().name) == (before[0], "n1")

    check()


@on_simulated_cluster()
async def test_unreachable_node_eventually_leads_if_the_others_do_not_campaign(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Both other nodes are shutting down, which the unreachable node cannot see."""
    raft = cluster.node("n1").replicas[0].raft
    for name in ("n2", "n3"):
        cluster.node(name).replicas[0].raft.on_leaving(cluster.loop.now)
    cluster.network.set_callable("n1", False)
    await cluster.until(lambda: raft.is_unreachable)
    raft.step_down(cluster.loop.now)
    await cluster.until(
        lambda: cluster.node("n1").replicas[0].is_leader and leader.has_committed_in_term(raft)
    )


@on_simulated_cluster()
async def test_restart_and_brief_block_are_not_reported_as_unreachable(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Neither a node's downtime nor 1.5 s without inbound calls counts as being unreachable."""
    with capture_logs() as logs:
        cluster.nodes["n2"].kill()
        await asyncio.sleep(10)
        cluster.network.set_callable("n2", False)
        cluster.nodes["n2"].start()
        await asyncio.sleep(1.5)
        cluster.network.set_callable("n2", True)
        await asyncio.sleep(10)
    assert not [line for line in logs if "firewall" in line["event"]]
