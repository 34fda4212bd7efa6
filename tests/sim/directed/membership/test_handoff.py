"""Tests that a node keeps a removed replica's eventual writes until they are sequenced (invariant 11)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any
from unittest.mock import Mock, patch

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient import AsyncClient
from kvnode import limits, rules
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.protocol.eventual.write import Write
from kvnode.shard.pending_rows import LOCAL, PendingWriteRows
from kvnode.shard.row_layout import DATA, after_prefix
from kvnode.storage.disk import OutOfSpace
from kvnode.types import Origin
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.workloads.membership import Operators
from tests.support.node_services import cluster_service

INCREMENT = kv_pb2.IncrementRequest(key=b"sum", by=1, consistency=kv_pb2.CONSISTENCY_EVENTUAL)


def restart(cluster: SimulatedCluster, name: str) -> None:
    cluster.nodes[name].lose_power()
    cluster.nodes[name].start()


def remove_replica(cluster: SimulatedCluster, name: str) -> None:
    group = cluster.nodes[name].group
    assert group is not None
    group.run(cluster.node(name).membership.replica_manager.remove_replica, 0)


async def drain(cluster: SimulatedCluster, name: str) -> None:
    request = cluster_pb2.ChangeMembersRequest(drain=cluster_pb2.DrainNode(name=name))
    assert await Operators(cluster, lambda: True).ask(request)
    await cluster.until(lambda: not cluster.node(name).replicas)


@asynccontextmanager
async def drained_with_pending_write(cluster: SimulatedCluster) -> AsyncIterator[str]:
    """Yield a drained node that has accepted two increments. The second stays pending during the block."""
    name = next(
        name for name in cluster.nodes if cluster.node(name).replicas and name != cluster.leader().name
    )
    await cluster.stub(name).Increment(INCREMENT, timeout=1)
    await asyncio.sleep(1)
    with patch.object(limits, "SEQUENCE_ENTRIES_IN_FLIGHT_MAX", 0):
        await cluster.stub(name).Increment(INCREMENT, timeout=1)
        await drain(cluster, name)
        yield name


async def assert_sum(kv: AsyncClient, expected: bytes) -> None:
    await kv.put("other", "v")
    await asyncio.sleep(5)
    item = await kv.get("sum")
    assert item is not None
    assert item.value == expected


@pytest.mark.parametrize("away_s", [0.5, 5])
@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_returned_replica_does_not_retire_its_pending_writes(
    cluster: SimulatedCluster, kv: AsyncClient, away_s: float
) -> None:
    """The replica must also become a voter without waiting for its write, which may need that voter."""
    spare = next(name for name in cluster.nodes if not cluster.node(name).replicas)
    async with drained_with_pending_write(cluster) as name:
        await asyncio.sleep(away_s)
        restart(cluster, name)
        request = cluster_pb2.ChangeMembersRequest(add=cluster_pb2.AddNode(name=name))
        assert await Operators(cluster, lambda: True).ask(request)
        await drain(cluster, spare)
        await asyncio.sleep(5)
        assert name in cluster.node(name).replicas[0].raft.voters
    await assert_sum(kv, b"2")


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_long_handoff_frees_the_log_and_the_keys(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """In a full cluster, the write may not be sequenced before that (invariant 31)."""
    async with drained_with_pending_write(cluster) as name:
        await asyncio.sleep(5)
        restart(cluster, name)
        node = cluster.node(name)
        await asyncio.sleep(5)
        replica = node.core.replica_set.stored[0]
        assert (replica.raft.log.last_index, replica.pending_writes.size) == (0, 1)
        assert node.env.store.get(0, DATA + b"sum") is None
    await assert_sum(kv, b"2")
    assert node.core.replica_set.is_empty
    assert not list(node.env.store.scan(0, b"", None))


@pytest.mark.parametrize("delay_s", [0.0, 0.05, 0.15, 0.25, 0.35, 0.45, 0.6, 1.0])
@on_simulated_cluster()
async def test_only_copy_of_a_write_survives_a_power_loss_during_the_removal(
    cluster: SimulatedCluster, kv: AsyncClient, delay_s: float
) -> None:
    """Each step of the removal takes 0.1 s."""
    cluster.cut_off("n3")
    await cluster.stub("n3").Increment(INCREMENT, timeout=1)
    with patch.object(cluster.loop, "_executor_latency_s_min", 0.1):
        remove_replica(cluster, "n3")
        await asyncio.sleep(delay_s)
        restart(cluster, "n3")
    cluster.network.heal()
    await assert_sum(kv, b"1")


@on_simulated_cluster()
async def test_corrupt_row_of_a_pending_write_is_rewritten_before_the_removal(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n3")
    cluster.cut_off("n3")
    for _ in range(3):
        await cluster.stub("n3").Increment(INCREMENT, timeout=1)
    await node.storage.flusher.flush()
    cluster.nodes["n3"].store.corrupt(0, next(iter(node.env.store.scan(0, LOCAL, None)))[0])
    remove_replica(cluster, "n3")
    await asyncio.sleep(10)
    assert node.replicas[0].pending_writes.size == 3
    cluster.network.heal()
    await assert_sum(kv, b"3")


@pytest.mark.interpreted
@on_simulated_cluster(nodes=2)
async def test_handoff_ends_if_the_only_peer_is_the_origin_of_a_write(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    with patch.object(limits, "SEQUENCE_ENTRIES_IN_FLIGHT_MAX", 0):
        for name in ("n1", "n2"):
            await cluster.stub(name).Increment(INCREMENT, timeout=1)
        await cluster.until(
            lambda: all(cluster.node(n).replicas[0].pending_writes.size == 2 for n in ("n1", "n2"))
        )
        assert await Operators(cluster, lambda: True).ask(cluster_pb2.ChangeMembersRequest(copies=1))
        await asyncio.sleep(5)
    await assert_sum(kv, b"2")
    assert sum(cluster.node(name).core.replica_set.is_empty for name in ("n1", "n2")) == 1


@pytest.mark.interpreted
@on_simulated_cluster()
async def test_removal_reads_a_backlog_in_steps(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Reading a full backlog at once would stall the node for longer than an election (invariant 49)."""
    node = cluster.node("n3")
    cluster.cut_off("n3")
    for _ in range(50):
        await cluster.stub("n3").Increment(INCREMENT, timeout=1)
    scan = node.env.store.scan
    steps: list[int] = []

    def scan_and_count(shard: int, start: bytes, *rest: Any) -> Iterator[tuple[bytes, bytes]]:
        steps.append(0)
        for row in scan(shard, start, *rest):
            steps[-1] += row[0].startswith(LOCAL)
            yield row

    # The simulator's own scans do not count.
    store = Mock(wraps=node.env.store, scan=scan_and_count, corrupt_shards={})
    with (
        patch.object(node.membership.replica_manager, "store", store),
        patch.object(node.core.replica_set, "_store", store),
        patch.object(rules, "APPLY_WORK_MAX", 10),
    ):
        remove_replica(cluster, "n3")
        await asyncio.sleep(5)
    assert max(steps) <= 10
    assert sum(steps) == node.replicas[0].pending_writes.size == 50
    cluster.network.heal()
    await assert_sum(kv, b"50")
    await node.storage.flusher.flush()
    assert not list(node.env.store.scan(0, LOCAL, after_prefix(LOCAL)))


@asynccontextmanager
async def removed_with_the_only_copy(cluster: SimulatedCluster) -> AsyncIterator[str]:
    """Yield a node that is being removed. Its peers accept its put of "sum" only after the block."""
    name = next(
        name for name in cluster.nodes if cluster.node(name).replicas and name != cluster.leader().name
    )
    with patch.object(PendingWrites, "on_batch", return_value=[]):
        put = kv_pb2.PutRequest(key=b"sum", value=b"1", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
        await cluster.stub(name).Put(put, timeout=1)
        await remove(cluster, name)
        await cluster.until(lambda: not cluster.node(name).replicas)
        yield name


async def remove(cluster: SimulatedCluster, name: str, **options: Any) -> None:
    request = cluster_pb2.ChangeMembersRequest(remove=cluster_pb2.RemoveNode(name=name, **options))
    assert await Operators(cluster, lambda: True).ask(request)


async def list_nodes(cluster: SimulatedCluster, through: str = "") -> cluster_pb2.NodesResponse:
    node = cluster.node(through or cluster.leader().name)
    return await cluster_service(node).members.nodes(cluster_pb2.NodesRequest())


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_node_that_restarts_during_its_removal_finishes_its_handoff(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with removed_with_the_only_copy(cluster) as name:
        cluster.nodes[name].lose_power()
        await asyncio.sleep(5)
        await remove(cluster, name)  # A repeated request must not discard the writes.
        await asyncio.sleep(5)
        assert f"kvctl node remove {name} --lost" in (await list_nodes(cluster)).waits_for
        cluster.nodes[name].start()
    await assert_sum(kv, b"1")
    assert len((await list_nodes(cluster)).nodes) == 3


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_removal_of_a_dead_node_ends_once_it_is_declared_lost(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with removed_with_the_only_copy(cluster) as name:
        cluster.nodes[name].lose_power()
        await remove(cluster, name, lost=True)
        await asyncio.sleep(5)
        assert len((await list_nodes(cluster)).nodes) == 3


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_tombstones_are_kept_until_a_handoff_ends(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Forgetting the tombstone of any key would quarantine the pending put."""
    async with removed_with_the_only_copy(cluster):
        await kv.put("unrelated", "v")
        await kv.delete("unrelated")
        await asyncio.sleep(5)
    await assert_sum(kv, b"1")
    await cluster.until(
        lambda: not cluster.node(cluster.leader().name).replicas[0].machine.rows.archive.count
    )


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_shard_is_listed_as_leaving_until_its_handoff_ends(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async def leaving() -> list[list[str]]:
        await asyncio.sleep(5)
        lists = [await list_nodes(cluster, through) for through in cluster.nodes]
        return [[node.member.name for node in each.nodes if node.leaving] for each in lists]

    async with drained_with_pending_write(cluster) as name:
        assert await leaving() == [[name]] * 4
        status = await cluster_service(cluster.node(name)).status.status(cluster_pb2.StatusRequest())
        assert status.handoff_eventual == 1
    assert await leaving() == [[]] * 4


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_restarted_leader_archives_tombstones_for_a_drained_node_that_is_down(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with drained_with_pending_write(cluster) as name:
        cluster.nodes[name].lose_power()
    await asyncio.sleep(5)
    warnings = (await list_nodes(cluster)).warnings
    for sim in cluster.live():
        sim.kill("the test")
        sim.start()
    await kv.delete("unrelated")
    await asyncio.sleep(10)
    rows = cluster.node(cluster.leader().name).replicas[0].machine.rows
    assert (rows.tombstones, rows.archive.count) == (0, 1)
    assert any(f"{name} is down" in warning for warning in warnings)


@on_simulated_cluster()
async def test_row_that_turns_corrupt_after_its_verification_is_rewritten(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n3")
    store = cluster.nodes["n3"].store
    cluster.cut_off("n3")
    for _ in range(3):
        await cluster.stub("n3").Increment(INCREMENT, timeout=1)

    async def corrupt_a_row(shard: int) -> None:
        store.corrupt(shard, next(iter(store.scan(shard, LOCAL, None)))[0])
        store.corrupt_shards[shard] = "a scrub has found the row"
        await asyncio.sleep(0.2)

    with patch.object(node.storage.sweeper, "clear", corrupt_a_row):
        remove_replica(cluster, "n3")
        await asyncio.sleep(5)
    await node.storage.flusher.flush()
    assert len(list(store.scan(0, LOCAL, after_prefix(LOCAL)))) == 3


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_row_that_turns_corrupt_during_a_long_handoff_is_rewritten(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with drained_with_pending_write(cluster) as name:
        await asyncio.sleep(5)
        store = cluster.nodes[name].store
        store.corrupt(0, next(iter(store.scan(0, LOCAL, None)))[0])
        store.corrupt_shards[0] = "a scrub has found the row"
        await asyncio.sleep(5)
        assert not store.corrupt_shards
        restart(cluster, name)
    await assert_sum(kv, b"2")


@pytest.mark.parametrize("cause", ["removal", "repair"])
@pytest.mark.interpreted
@on_simulated_cluster()
async def test_corrupt_only_copy_is_durable_again_without_a_flush(
    cluster: SimulatedCluster, kv: AsyncClient, cause: str
) -> None:
    """A switch deletes the corrupt row. The store has no room for a flush, and then the power fails."""
    name = next(name for name in cluster.nodes if name != cluster.leader().name)
    node = cluster.node(name)
    store = cluster.nodes[name].store

    async def corrupt_a_row(shard: int) -> None:
        store.corrupt(shard, next(iter(store.scan(shard, LOCAL, None)))[0])
        store.corrupt_shards[shard] = "a scrub has found the row"
        patches.enter_context(patch.object(store, "commit", side_effect=OutOfSpace("full")))

    with ExitStack() as patches:
        patches.enter_context(patch.object(PendingWrites, "on_batch", return_value=[]))
        for _ in range(3):
            await cluster.stub(name).Increment(INCREMENT, timeout=1)
        if cause == "removal":
            patches.enter_context(patch.object(node.storage.sweeper, "clear", corrupt_a_row))
            remove_replica(cluster, name)
            await cluster.until(lambda: 0 in node.replicas)
        else:
            await node.storage.flusher.flush()
            await corrupt_a_row(0)
            await cluster.until(lambda: not store.corrupt_shards)
        assert len(list(store.scan(0, LOCAL, after_prefix(LOCAL)))) == 3
        restart(cluster, name)
    await assert_sum(kv, b"3")


def test_row_that_is_found_corrupt_during_a_flush_is_rewritten_by_the_next() -> None:
    writes = [Write(Origin("n1", 1), 1, 1, 0, b"k", 1)]
    rows = PendingWriteRows()
    first = rows.due(writes)
    rows.on_flushed()
    assert not rows.due(writes)
    rows.on_corrupt()
    rows.on_flushed()
    assert rows.due(writes) == first
