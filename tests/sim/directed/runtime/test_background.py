"""What is done beside the callers' requests, and must not be felt by them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count
from typing import Any
from unittest.mock import patch

import pytest

from kvapi.v1.members_pb2 import ClusterMap
from kvclient import AsyncClient
from kvnode.protocol.placement.cluster_map import receivers
from kvnode.protocol.raft import leader
from kvnode.runtime.pacer import COUNTED_MAX, IDLE_AFTER, Pacer
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.store import YIELD_S
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster


def test_work_has_one_share_while_callers_are_served_and_else_all_the_time() -> None:
    """Slices of a millisecond, a share of a tenth."""
    now = 1.0
    served = 0
    background = Pacer(lambda: now, lambda: served, 0.1)
    assert background.pause(now - 0.001) == 0
    served += 1
    assert [background.pause(now - 0.001) for _ in range(2)] == pytest.approx([0.009, 0.019])
    assert background.pause(now - 60) == pytest.approx(0.019 + COUNTED_MAX * 10)
    now += IDLE_AFTER
    assert background.pause(now - 0.001) == 0


@pytest.mark.parametrize("is_urgent", [False, True])
def test_thread_rests_between_slices_unless_it_is_urgent(is_urgent: bool) -> None:
    """As when memory is full: then it only lets the event loop have the interpreter."""
    background = Pacer(count(1, 0.001).__next__, count().__next__, 0.1)
    with patch("time.sleep") as sleep:
        assert list(background.on_thread(range(100), lambda: is_urgent)) == list(range(100))
    assert (max(call.args[0] for call in sleep.call_args_list) == YIELD_S) == is_urgent


@on_simulated_cluster(shards=1)
async def test_peer_that_is_gone_is_not_sent_all_that_it_lacks_again_and_again(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """That took the leader more time with each write."""
    cluster.cut_off("n3")
    await kv.put_many({f"key/{number}": "1" for number in range(50)})
    await asyncio.sleep(10)
    transport = cluster.node("n1").peers.transport
    with patch.object(transport, "post", wraps=transport.post) as post:
        await asyncio.sleep(10)
    requests = [call.args[1] for call in post.call_args_list if call.args[0] == "n3"]
    assert {len(append.entries) for request in requests for append in getattr(request, "appends", ())} == {1}


@on_simulated_cluster(shards=2)
async def test_flush_that_finds_space_for_one_shard_keeps_the_other_in_memory_and_log(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Each has a transaction of its own."""
    written = {b"key/%d" % number: bytes(2_000) for number in range(50)}
    await kv.put_many(written)
    node = cluster.node("n1")
    node.storage.flusher.memtable_size_bytes = 256 * 1024
    commit = node.env.store.commit

    def only_the_first(rows: Any) -> None:
        if 1 in rows:
            raise OutOfSpace("full")
        commit(rows)

    with patch.object(node.env.store, "commit", only_the_first):
        assert not await node.storage.flusher.flush()
    assert [replica.flushed for replica in node.replicas.values()] == [node.replicas[0].applied, 0]
    assert await node.storage.flusher.flush()
    assert {key: (await kv.get(key)).value for key in written} == written


@on_simulated_cluster(shards=1)
async def test_node_that_receives_a_shard_is_given_no_leadership_meanwhile(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Callers would wait for it."""
    moving = ClusterMap(
        shards=[{"now": {"voters": ["n2"]}, "next": {"voters": ["n1", "n2"]}}, {"now": {"voters": ["n3"]}}]
    )
    assert receivers(moving) == ["n1"]
    preferred, other, _ = cluster.node("n1").replicas[0].raft.voters
    second = cluster.node(other).replicas[0]
    second.raft.settings = replace(second.raft.settings, rebalance_after=1.0)
    with patch("kvnode.peer.leader_balancer.receivers", return_value=[preferred]):
        leader.start_transfer(cluster.node("n1").replicas[0].raft, other, cluster.loop.now)
        cluster.node("n1").storage.driver.wake(0)
        await asyncio.sleep(10)
        assert second.is_leader
    await cluster.until(lambda: not second.is_leader)


@on_simulated_cluster()
async def test_snapshot_that_the_log_has_outrun_is_followed_by_one_at_full_speed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """At the same pace the shard would lack a copy for as long as its writers go on."""
    sender = cluster.node("n1")
    receiver = cluster.node("n3").peers.snapshots
    install = receiver._install
    sent = []
    installed = []

    async def outrun() -> None:
        await kv.put_many({"a": "1", "b": "2"})
        await sender.storage.flusher.flush()
        sender.replicas[0].raft.log.compact(sender.replicas[0].flushed)

    async def install_late(*arguments: Any) -> None:
        if not receiver.installed:
            await outrun()
        await install(*arguments)

    def on_loop(slices: Any, *, is_urgent: bool) -> Any:
        sent.append(is_urgent)
        return Pacer(float, int, 1).on_loop(slices)

    def on_thread(rows: Any, is_urgent: Any) -> Any:
        installed.append(is_urgent())
        return rows

    cluster.cut_off("n3")
    await outrun()
    with (
        patch.object(receiver, "_install", install_late),
        patch.object(sender.peers.snapshots._pacer, "on_loop", on_loop),
        patch.object(receiver._pacer, "on_thread", on_thread),
    ):
        cluster.network.heal()
        await cluster.until(lambda: receiver.installed == 2)
    assert (sent[0], sent[-1]) == tuple(installed) == (False, True)


@pytest.mark.slow
@on_in_memory_cluster
async def test_sign_of_life_costs_no_sync_of_its_own(nodes: InMemoryCluster) -> None:
    """It is written with the clock's bound: an idle node's disk is not woken twice as often, and a full one's reserve lasts."""
    driver = nodes.nodes["n1"].storage.driver
    await asyncio.sleep(5)
    before = driver.batches_written
    await asyncio.sleep(60)
    assert driver.batches_written - before < 40
