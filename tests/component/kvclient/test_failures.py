"""Tests redirects, retries and unknown outcomes when nodes fail."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

import kvclient
from kvclient import errors
from tests.support.fake_cluster import NO_LEADER, OVERLOADED, FakeCluster, FakeNode, Fault, Refusal
from tests.support.fake_network import on_fake_network

pytestmark = pytest.mark.usefixtures("each_transport")


async def wait_until_disconnected(kv: kvclient.AsyncClient, node: str) -> None:
    """Wait until the client has noticed that its connection to a stopped node is down.

    Before that, a write could be lost on the connection and have an unknown outcome.
    """
    while kv._context.executor.pool.connections[node].channel.get_state() is grpc.ChannelConnectivity.READY:
        await asyncio.sleep(0.001)


async def test_client_learns_the_new_leader_from_a_forwarded_response(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    old = cluster.leader_of("k")
    new = next(node for node in cluster.nodes.values() if node is not old)
    cluster.elect(cluster.shard_of("k"), new.name)
    await kv.put("k", "1")
    await kv.put("k", "2")
    assert (old.calls["Put"], new.calls["Put"]) == (1, 1)


async def test_client_ignores_another_cluster_at_an_advertised_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Behind a forwarded port, a node's loopback address can belong to a cluster on the client's host."""
    async with FakeCluster(nodes=1) as ours, FakeCluster(nodes=1) as theirs:
        other_node = theirs.nodes["n1"]
        for uid, cluster in (("ours", ours), ("theirs", theirs)):
            topology = cluster.topology()
            topology.members[0].uid = uid
            topology.members[0].address = other_node.address
            monkeypatch.setattr(cluster, "topology", lambda topology=topology: topology)
        async with kvclient.connect(ours.uri) as kv:
            # The second probe shows that the client has handled the response to the first.
            while other_node.calls["Topology"] < 2 and not other_node.calls["Put"]:
                await kv.put("k", "v")
        assert other_node.calls["Put"] == 0

        opened: list[str] = []

        def refuse(channel: object, node: str, *_: object) -> None:
            opened.append(node)
            raise errors.Unavailable("the tunnel is down")

        monkeypatch.setattr("kvclient._backend.async_.WatchStream", refuse)
        async with kvclient.connect(ours.uri) as kv:
            await kv.get("k")
            with pytest.raises(errors.KvError):
                await kv.watch("k", timeout=0.6).open()
        assert set(opened) == {ours.nodes["n1"].address}, "a watch tries only the forwarded port"


async def test_not_leader_error_redirects_the_put_to_the_leader(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    cluster.forwards = False
    old = cluster.leader_of("k")
    new = next(node for node in cluster.nodes.values() if node is not old)
    cluster.elect(cluster.shard_of("k"), new.name)
    result = await kv.put("k", "1")
    assert result.served.node == new.name
    assert (old.calls["Put"], new.calls["Put"]) == (1, 1)


@pytest.mark.parametrize(
    "refusal", [NO_LEADER, OVERLOADED, Refusal(grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE")]
)
async def test_put_is_retried_after_a_definite_transient_error(
    cluster: FakeCluster, kv: kvclient.AsyncClient, refusal: Refusal
) -> None:
    for node in cluster.nodes.values():
        node.refusals.append((lambda kind, key: kind == "put", refusal))
    result = await kv.put("k", "v")
    value = await kv.get("k")
    assert value is not None
    assert (value.revision, value.version) == (result.revision, 1)
    assert cluster.calls("Put") > 1


async def test_get_with_lost_response_is_retried_on_another_node(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    await kv.put("k", "v")
    leader = cluster.leader_of("k")
    leader.faults.append(Fault(lose_response=True))
    value = await kv.get("k")
    assert value is not None
    assert cluster.calls("Get") == 2
    assert leader.calls["Get"] == 1


@on_fake_network
async def test_put_that_times_out_in_flight_is_outcome_unknown(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    event = asyncio.Event()
    for node in cluster.nodes.values():
        node.faults.extend(Fault(stall=event) for _ in range(4))
    with pytest.raises(errors.OutcomeUnknown) as caught:
        await kv.put("k", "v", timeout=0.05)
    assert isinstance(caught.value.cause, errors.DeadlineExceeded)
    event.set()


@on_fake_network
async def test_get_that_times_out_is_a_definite_deadline_exceeded(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    event = asyncio.Event()
    for node in cluster.nodes.values():
        node.faults.extend(Fault(stall=event) for _ in range(3))
    with pytest.raises(errors.DeadlineExceeded) as caught:
        await kv.get("k", timeout=0.05)
    assert caught.value.definite
    event.set()


@on_fake_network
async def test_get_from_a_stalled_node_is_retried_on_another_before_the_deadline(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    await kv.put("k", "v")
    event = asyncio.Event()
    cluster.leader_of("k").faults.append(Fault(stall=event))
    assert await kv.get("k", timeout=0.6) is not None
    event.set()


async def test_put_while_the_leader_is_down_succeeds_on_the_next_leader(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """A refused connection is a definite failure, so the client retries and the write is applied once."""
    await kv.put("k", "1")
    shard = cluster.shard_of("k")
    old = cluster.leader_of("k")
    await old.stop()
    await wait_until_disconnected(kv, old.address)
    write = asyncio.create_task(kv.put("k", "2"))
    others = [node for node in cluster.nodes.values() if node is not old]
    while not any(node.calls["Put"] for node in others) and not write.done():
        await asyncio.sleep(0)
    cluster.elect(shard, others[0].name)
    result = await write
    assert result.served.node == others[0].name
    value = await kv.get("k")
    assert value is not None
    assert (value.text, value.version) == ("2", 2)


@on_fake_network
async def test_client_uses_a_restarted_node_again(cluster: FakeCluster, kv: kvclient.AsyncClient) -> None:
    await kv.put("k", "1")
    leader = cluster.leader_of("k")
    await leader.stop()
    await wait_until_disconnected(kv, leader.address)
    # The error is NO_LEADER or a connection failure, depending on which node was tried last.
    with pytest.raises(errors.Unavailable) as caught:
        await kv.put("k", "2", timeout=0.5)
    assert caught.value.definite
    assert caught.value.attempts > 1
    await leader.start()
    served = leader.calls["Put"]
    deadline = asyncio.get_running_loop().time() + 5
    while leader.calls["Put"] == served:
        await kv.put("k", "3")
        assert asyncio.get_running_loop().time() < deadline


async def test_batch_retries_only_the_rejected_operations(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    for node in cluster.nodes.values():
        node.refusals.append((lambda kind, key: key == b"k3", NO_LEADER))
    batch = kv.batch()
    for number in range(6):
        batch.put(f"k{number}", "v")
    results = await batch.run()
    assert all(isinstance(result, kvclient.PutResult) for result in results)
    assert [item.version async for item in kv.range(prefix="k")] == [1] * 6


async def test_lost_batch_response_leaves_only_eventual_writes_unknown(cluster: FakeCluster) -> None:
    """The client retries the reads and the strong writes of the batch."""
    async with FakeCluster(nodes=1) as single, kvclient.connect(single.uri) as kv:
        node = single.nodes["n1"]
        node.faults.append(Fault(lose_response=True))
        batch = kv.batch().get("a").put("b", "v").put("c", "v", consistency="eventual")
        read, written, eventual = await batch.run()
        assert read is None
        assert isinstance(written, kvclient.PutResult)
        assert isinstance(eventual, errors.OutcomeUnknown)
        assert node.batch_sizes == [3, 2]
        value = await kv.get("b")
        assert value is not None
        assert value.version == 1


async def test_close_fails_operations_in_flight_and_in_the_queue(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """Sent writes raise OutcomeUnknown and queued writes raise ClientClosed. None is cancelled."""
    leader = cluster.leader_of("k")
    leader.faults.extend(Fault(stall=asyncio.Event()) for _ in range(2))
    tasks = [asyncio.create_task(kv.put("k", str(number))) for number in range(4)]
    while leader.calls["Put"] < 2:
        await asyncio.sleep(0)
    await kv.close()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    kinds = [type(result) for result in results]
    assert kinds == [errors.OutcomeUnknown] * 2 + [errors.ClientClosed] * 2


async def test_concurrent_failures_share_a_cluster_map_refresh(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    before = cluster.calls("Topology")
    for node in cluster.nodes.values():
        node.refusals.extend((lambda kind, key: True, NO_LEADER) for _ in range(10))
    await asyncio.gather(*(kv.put(f"k{number}", "v") for number in range(30)))
    assert 1 <= cluster.calls("Topology") - before <= 3
    assert kv._context.router.map is not None


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_client_that_fails_fast_recovers_with_its_cluster(
    cluster: FakeCluster, is_blocking: bool
) -> None:
    uri = f"kv://{cluster.endpoints}/app?timeout=60&fail_fast=true"
    async with kvclient.connect(uri) as kv:
        blocking = kvclient.connect_sync(uri)

        async def get() -> kvclient.Value | None:
            return await (asyncio.to_thread(blocking.get, "k") if is_blocking else kv.get("k"))

        try:
            await kv.put("k", "v")
            await get()
            for node in cluster.nodes.values():
                await node.stop()
            with pytest.raises(errors.Unavailable, match="fail_fast"):
                await get()
            for node in cluster.nodes.values():
                await node.start()
            while isinstance(
                found := (await asyncio.gather(get(), return_exceptions=True))[0], errors.Unavailable
            ):
                await asyncio.sleep(0.01)
            assert found.text == "v"
        finally:
            await asyncio.to_thread(blocking.close)


@on_fake_network
async def test_open_uses_its_whole_timeout_for_a_slow_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """One request for the map gets only a second, which a pause of either process can use up."""
    topology = FakeNode.Topology
    delays = [5.0, 5.0]

    async def respond_slowly(*arguments: Any) -> Any:
        await asyncio.sleep(delays.pop() if delays else 0)
        return await topology(*arguments)

    monkeypatch.setattr(FakeNode, "Topology", respond_slowly)
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri):
        assert not delays


@on_fake_network
async def test_open_with_fail_fast_gives_a_silent_node_one_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    async def stay_silent(*arguments: Any) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(FakeNode, "Topology", stay_silent)
    async with FakeCluster(nodes=1) as cluster:
        kv = kvclient.connect(f"{cluster.uri}&fail_fast=true")
        with pytest.raises(errors.KvError):
            await asyncio.wait_for(kv.open(), 1.5)
        await kv.close()
