"""Tests nodes that start at an address that differs from the cluster map, on a simulated cluster."""

from __future__ import annotations

import asyncio
import copy

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import cluster_pb2, kv_pb2, members_pb2
from kvclient import AsyncClient, errors
from kvctl.health import evaluate_health
from kvnode.codec.messages import HeartbeatRequest
from kvnode.errors import InvalidRequest, StaleDataDir, Unavailable
from kvnode.peer.header import header_of
from kvnode.peer.transport import PeerUnreachable
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.workloads.membership import unfinished_change
from tests.support.node_services import cluster_service

OLD = {f"n{number}": f"127.0.0.1:{7400 + number}" for number in range(1, 6)}
NEW = {f"n{number}": f"127.0.0.2:{7400 + number}" for number in range(1, 6)}


def restart(cluster: SimulatedCluster, addresses: dict[str, str]) -> None:
    """Kill the nodes in `addresses`, and start each one at its given address."""
    for name in addresses:
        cluster.nodes[name].kill()
    cluster.move(addresses)
    for name in addresses:
        cluster.nodes[name].start()


async def settle(cluster: SimulatedCluster) -> None:
    """Wait until all nodes agree on a map with the current addresses and reach each other there."""
    await cluster.until(lambda: not unfinished_change(cluster))
    nodes = [cluster.node(sim.name) for sim in cluster.live()]
    links = [link for node in nodes for link in node.core.detector.reachability.links.values()]
    await cluster.until(lambda: not any(link.is_failing or link.other_address for link in links))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "addresses"),
    [
        (1, {"n1": NEW["n1"]}),
        (3, {"n1": NEW["n1"]}),
        (3, {name: NEW[name] for name in ("n1", "n2", "n3")}),
        (3, {"n1": OLD["n2"], "n2": OLD["n1"]}),
        (3, {"n1": OLD["n2"], "n2": OLD["n3"], "n3": OLD["n1"]}),
    ],
    ids=["alone", "one", "all", "two swap", "all rotate"],
)
def test_cluster_map_is_updated_when_nodes_change_address(nodes: int, addresses: dict[str, str]) -> None:
    """The nodes serve the data at the new addresses, and log both the mismatch and its resolution."""

    @on_simulated_cluster(nodes=nodes, shards=2)
    async def check(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        await kv.put("key", "before")
        with capture_logs() as logs:
            restart(cluster, addresses)
            await settle(cluster)
        async with await cluster.client("after") as after:
            assert (await after.get("key")).value == b"before"
        logged = [(line["log_level"], line.get("configured")) for line in logs if line.get("member") == "n1"]
        assert ("warning", addresses["n1"]) in logged
        assert ("info", None) in logged

    check()


@on_simulated_cluster(shards=3)
async def test_client_keeps_working_while_nodes_change_address_one_by_one(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Only the moving node's configuration is edited. In the end, all of the client's seeds are stale."""
    cluster.listed = {name: dict(cluster.network.addresses) for name in cluster.nodes}
    for name in cluster.nodes:
        restart(cluster, {name: NEW[name]})
        await settle(cluster)
        for number in range(12):
            await kv.put(f"key/{number}", name)
    assert (await kv.get("key/0")).value == b"n3"


@on_simulated_cluster(nodes=5, shards=5)
async def test_nodes_missing_from_other_configurations_move_with_the_cluster(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """n4 and n5 were added later. Each lists the first three nodes, but no other node lists them."""
    cluster.listed = {node: {name: NEW[name] for name in ("n1", "n2", "n3")} for node in cluster.nodes}
    restart(cluster, NEW)
    await settle(cluster)


@on_simulated_cluster()
async def test_restarted_node_finds_peers_that_moved_while_it_was_down(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The node's cluster map and configuration have only the old addresses of its peers."""
    cluster.listed = {"n3": dict(cluster.network.addresses)}
    cluster.nodes["n3"].kill()
    restart(cluster, {"n1": NEW["n1"], "n2": NEW["n2"]})
    await cluster.until(lambda: cluster.node("n1").map.epoch == 3)
    cluster.nodes["n3"].start()
    await settle(cluster)


@on_simulated_cluster()
async def test_stale_configuration_does_not_replace_a_working_address(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """n1 tries the configured address only while n2 is down, and sends no client's request to it.

    A relay stream carries no calls until a member of the cluster has answered its first message.
    """
    cluster.listed = {"n1": {**cluster.network.addresses, "n2": NEW["n2"]}}
    restart(cluster, {"n1": OLD["n1"]})
    node = cluster.node("n1")
    for _ in range(100):
        await asyncio.sleep(0.05)
        assert node.membership.addresses.of("n2") == OLD["n2"]
    cluster.nodes["n2"].kill()
    await cluster.until(lambda: node.membership.addresses.of("n2") == NEW["n2"])
    with pytest.raises(errors.Unavailable, match="is unreachable at its address in the cluster map"):
        node.peers.transport.watch("n2", lambda *_: None, lambda *_: None)
    outcome: asyncio.Future[object] = cluster.loop.create_future()
    put = kv_pb2.PutRequest(key=b"key").SerializeToString()
    node.peers.relay.call("n2", "Put", put, node.loop.time() + 1.0, outcome.set_result, hops=1)
    error = await outcome
    assert isinstance(error, PeerUnreachable)
    assert error.refused
    cluster.nodes["n2"].start()
    await settle(cluster)
    assert node.map.epoch == 1


@on_simulated_cluster()
async def test_unreachable_advertised_address_stays_out_of_the_cluster_map(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """n2 still listens at its old address, so peers call it there. `kvctl health` reports the mismatch."""
    restart(cluster, {"n2": NEW["n2"]})
    cluster.network.addresses["n2"] = OLD["n2"]
    await asyncio.sleep(10)
    service = cluster_service(cluster.node("n1"))
    assert cluster.node("n1").core.detector.routable("n2")
    problems = evaluate_health(await service.topology.topology(cluster_pb2.TopologyRequest()), {}).problems
    assert problems[0].startswith(f"n2 advertises {NEW['n2']}, but the cluster map has {OLD['n2']}")


def clone_heartbeat(cluster: SimulatedCluster, name: str, address: str) -> HeartbeatRequest:
    """Return the first heartbeat to n1 from a clone of the node `name` that starts at `address`."""
    node = cluster.node(name)
    request = HeartbeatRequest(address=address, lives=[*node.core.identity.marks, 12345])
    node.peers.headers.add_header("n1", request)
    header_of(request).from_incarnation += 1
    return request


@pytest.mark.parametrize("advertised", [NEW["n2"], OLD["n2"]])
@on_simulated_cluster()
async def test_clone_at_another_address_does_not_displace_the_running_member(
    cluster: SimulatedCluster, kv: AsyncClient, advertised: str
) -> None:
    """The cloned data directory is current, so its boot ids do not reveal it as a clone.

    The clone first gets a retryable error, and then an error that makes it exit.
    """
    request = clone_heartbeat(cluster, "n2", advertised)
    node = cluster.node("n1")
    with pytest.raises(Unavailable, match="once it is known to have stopped"):
        await node.peer_handler.handle(copy.copy(request))
    await asyncio.sleep(1)
    with pytest.raises(StaleDataDir, match=f"n2 runs at {OLD['n2']}"):
        await node.peer_handler.handle(request)
    await asyncio.sleep(5)
    assert node.core.detector.routable("n2")
    assert node.membership.addresses.of("n2") == OLD["n2"]


@on_simulated_cluster()
async def test_one_lost_heartbeat_does_not_admit_a_clone(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """n1 has received a message from the running member only a moment ago."""
    node = cluster.node("n1")
    cluster.cut_off("n2")
    await cluster.until(lambda: node.core.detector.reachability.links["n2"].is_failing)
    with pytest.raises(Unavailable):
        await node.peer_handler.handle(clone_heartbeat(cluster, "n2", NEW["n2"]))


@pytest.mark.parametrize(("name", "address"), [("n3", NEW["n3"]), ("n2", "no port")])
@on_simulated_cluster()
async def test_node_may_only_report_a_valid_address_of_its_own(
    cluster: SimulatedCluster, kv: AsyncClient, name: str, address: str
) -> None:
    """With TLS the sender's name is bound to its certificate, so no member can move another."""
    new_address = members_pb2.Admission(name=name, uid=cluster.node(name).core.identity.uid, address=address)
    with pytest.raises(InvalidRequest, match="new_address"):
        await cluster.node("n2").peers.transport.call(
            "n1", members_pb2.ChangeRequest(new_address=new_address), 1.0
        )


@on_simulated_cluster()
async def test_map_that_reaches_the_wrong_member_does_not_count_as_delivered(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """n2 answers at the address of n3, as it does while two nodes swap addresses."""
    node = cluster.node("n1")
    node.peers.transport.set_peers({"n2": OLD["n2"], "n3": OLD["n2"]})
    assert await node.membership.controller.exchange() == ["n3"]
