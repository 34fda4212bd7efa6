"""Tests that background work, such as flushes and snapshots, does not slow down client requests."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count, pairwise
from typing import Any
from unittest.mock import patch

import pytest

from kvapi.v1.members_pb2 import ClusterMap
from kvclient import AsyncClient
from kvnode.protocol.placement.cluster_map import receivers
from kvnode.protocol.raft import leader
from kvnode.runtime import flusher
from kvnode.runtime.pacer import COUNTED_MAX, IDLE_AFTER, Pacer
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.io_budget import IoBudget
from kvnode.storage.store import YIELD_S
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster


def test_pacer_limits_work_to_its_share_only_while_requests_are_served() -> None:
    """Each slice of work takes 1 ms, and the share is 10%."""
    now = 1.0
    served = 0
    pacer = Pacer(lambda: now, lambda: served, 0.1)
    assert pacer.pause(now - 0.001) == 0
    served += 1
    assert [pacer.pause(now - 0.001) for _ in range(2)] == pytest.approx([0.009, 0.019])
    assert pacer.pause(now - 60) == pytest.approx(0.019 + COUNTED_MAX * 10)
    now += IDLE_AFTER
    assert pacer.pause(now - 0.001) == 0


def test_pacer_charges_a_wait_for_the_disk_to_the_io_budget() -> None:
    budget = IoBudget()
    pacer = Pacer(float, count().__next__, 1.0, budget)
    assert pacer.pause(-1.0) <= COUNTED_MAX
    for duration in (0.001, 0.1):
        budget.on_wal_sync(duration)
    assert pacer.pause(-1.0) > 4 * COUNTED_MAX


@on_simulated_cluster(shards=8)
async def test_writes_slow_down_evenly_while_the_flushes_fall_behind(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the throttle, the writes would stop for most of each flush, which takes seconds."""
    monkeypatch.setattr(flusher, "PAUSE_SIZE_BYTES_MIN", 4 << 20)
    for name in cluster.nodes:
        node = cluster.node(name)
        node.storage.flusher.memtable_size_bytes_max = 1 << 20
        worker = node.core.env.store_worker

        async def slowly(*call: Any, submit: Any = worker.submit) -> Any:
            await asyncio.sleep(0.5)
            return await submit(*call)

        monkeypatch.setattr(worker, "submit", slowly)
    now = cluster.loop.time
    times = [now()]

    async def write(writer: int) -> None:
        while now() < times[0] + 20:
            await kv.put(f"{writer}/{len(times)}", bytes(16_000))
            times.append(now())
            await asyncio.sleep(0.03)

    await asyncio.gather(*map(write, range(8)))
    assert max(later - earlier for earlier, later in pairwise(times)) < 1.0
    assert "write_throttle" in {stage for _, _, stage in cluster.node("n1").core.telemetry.recorder.latency}


@pytest.mark.parametrize(("write_s", "is_degraded"), [(0.001, True), (0.015, False)])
@on_simulated_cluster()
async def test_throttled_node_is_degraded_only_beside_fast_disks(
    cluster: SimulatedCluster, kv: AsyncClient, write_s: float, is_degraded: bool
) -> None:
    """Equal disks at their limit take turns at being throttled, which must not move the leaderships."""
    drivers = [cluster.node(name).storage.driver for name in cluster.nodes]
    for _ in range(100):
        for driver in drivers:
            driver.batches_written += 5
            driver.time_writing += 5 * write_s
        drivers[0].time_throttled += 5 * 0.2
        await asyncio.sleep(0.1)
    assert (cluster.node("n1").core.detector.degradation.cause is not None) == is_degraded


@pytest.mark.parametrize("is_urgent", [False, True])
def test_thread_sleeps_between_slices_unless_the_work_is_urgent(is_urgent: bool) -> None:
    """Urgent work, such as flushing a full memtable, only yields the GIL to the event loop."""
    pacer = Pacer(count(1, 0.001).__next__, count().__next__, 0.1)
    with patch("time.sleep") as sleep:
        assert list(pacer.on_thread(range(100), lambda: is_urgent)) == list(range(100))
    assert (max(call.args[0] for call in sleep.call_args_list) == YIELD_S) == is_urgent


@on_simulated_cluster(shards=1)
async def test_leader_probes_an_unreachable_follower_with_single_entries(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Resending the whole backlog would cost the leader more time after every write."""
    cluster.cut_off("n3")
    await kv.put_many({f"key/{number}": "1" for number in range(50)})
    await asyncio.sleep(10)
    transport = cluster.node("n1").peers.transport
    with patch.object(transport, "post", wraps=transport.post) as post:
        await asyncio.sleep(10)
    requests = [call.args[1] for call in post.call_args_list if call.args[0] == "n3"]
    assert {len(append.entries) for request in requests for append in getattr(request, "appends", ())} == {1}


@on_simulated_cluster(shards=2)
async def test_flush_with_space_for_one_shard_keeps_the_other_in_memtable_and_wal(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Each shard is flushed in its own store transaction."""
    written = {b"key/%d" % number: bytes(2_000) for number in range(50)}
    await kv.put_many(written)
    node = cluster.node("n1")
    node.storage.flusher.memtable_size_bytes_max = 256 * 1024
    commit = node.env.store.commit

    def commit_only_shard_0(rows: Any) -> None:
        if 1 in rows:
            raise OutOfSpace("full")
        commit(rows)

    with patch.object(node.env.store, "commit", commit_only_shard_0):
        assert not await node.storage.flusher.flush()
    assert [replica.flushed for replica in node.replicas.values()] == [node.replicas[0].applied, 0]
    assert await node.storage.flusher.flush()
    assert {key: (await kv.get(key)).value for key in written} == written


@on_simulated_cluster(shards=1)
async def test_node_receiving_a_replica_gets_no_leadership_until_the_move_completes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The node is busy with the move, so it would delay client requests."""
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
async def test_snapshot_overtaken_by_log_compaction_is_followed_by_an_unpaced_one(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """With another paced snapshot, the shard would lack a replica for as long as the writes continue."""
    sender = cluster.node("n1")
    receiver = cluster.node("n3").peers.snapshots
    install = receiver._install
    sent = []
    installed = []

    async def write_and_compact() -> None:
        await kv.put_many({"a": "1", "b": "2"})
        await sender.storage.flusher.flush()
        sender.replicas[0].raft.log.compact(sender.replicas[0].flushed)

    async def install_late(*arguments: Any) -> None:
        if not receiver.installed:
            await write_and_compact()
        await install(*arguments)

    def on_loop(slices: Any, *, is_urgent: bool) -> Any:
        sent.append(is_urgent)
        return Pacer(float, int, 1).on_loop(slices)

    def on_thread(rows: Any, is_urgent: Any) -> Any:
        installed.append(is_urgent())
        return rows

    cluster.cut_off("n3")
    await write_and_compact()
    with (
        patch.object(receiver, "_install", install_late),
        patch.object(sender.peers.snapshots.pacer, "on_loop", on_loop),
        patch.object(receiver.pacer, "on_thread", on_thread),
    ):
        cluster.network.heal()
        await cluster.until(lambda: receiver.installed == 2)
    assert (sent[0], sent[-1]) == (installed[0], installed[-1]) == (False, True)


@pytest.mark.slow
@on_in_memory_cluster
async def test_alive_record_needs_no_fsync_of_its_own(nodes: InMemoryCluster) -> None:
    """The record is written together with the clock's upper bound.

    This saves an idle node's disk from twice as many writes, and preserves the reserve of a full disk.
    """
    driver = nodes.nodes["n1"].storage.driver
    await asyncio.sleep(5)
    before = driver.batches_written
    await asyncio.sleep(60)
    assert driver.batches_written - before < 40
