"""Tests that the client combines concurrent operations into batch RPCs."""

from __future__ import annotations

import asyncio
import socket

import pytest

import kvclient
from kvclient import errors
from tests.support.fake_cluster import FakeCluster, Fault
from tests.support.fake_network import on_fake_network


async def occupy_rpc_slots(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> tuple[asyncio.Event, list[asyncio.Task[object]]]:
    """Fill both RPC slots for strong writes on the only node. They stall until the returned event is set."""
    node = cluster.nodes["n1"]
    event = asyncio.Event()
    node.faults.extend(Fault(stall=event) for _ in range(2))
    tasks: list[asyncio.Task[object]] = [
        asyncio.create_task(kv.put(f"busy{number}", "x")) for number in range(2)
    ]
    while node.calls["Put"] < 2:
        await asyncio.sleep(0.001)
    return event, tasks


async def test_operations_queued_for_a_busy_node_are_sent_as_one_batch() -> None:
    """Puts and deletes queue while two RPCs are in flight, and keep their order in the batch."""
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        event, busy = await occupy_rpc_slots(cluster, kv)
        writes = [asyncio.create_task(kv.put(f"k{number}", str(number))) for number in range(20)]
        deletes = [asyncio.create_task(kv.delete(f"k{number}")) for number in range(20)]
        for _ in range(5):
            await asyncio.sleep(0)
        event.set()
        assert len(await asyncio.gather(*writes)) == 20
        deleted = await asyncio.gather(*deletes)
        await asyncio.gather(*busy)
        assert all(result.found for result in deleted)
        assert cluster.nodes["n1"].batch_sizes == [40]
        assert (cluster.calls("Put"), cluster.calls("Delete")) == (2, 0)


async def test_sequential_operations_are_not_batched() -> None:
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        for _ in range(5):
            await kv.get("k")
        assert (cluster.calls("Get"), cluster.calls("Batch")) == (5, 0)


@on_fake_network
async def test_operation_that_times_out_in_the_queue_is_definite_and_never_sent() -> None:
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        event, busy = await occupy_rpc_slots(cluster, kv)
        short_deadline = asyncio.create_task(kv.put("k", "v", timeout=0.01))
        long_deadline = asyncio.create_task(kv.put("p", "v"))
        with pytest.raises(errors.DeadlineExceeded) as caught:
            await short_deadline
        assert caught.value.definite
        event.set()
        await long_deadline
        await asyncio.gather(*busy)
        assert await kv.get("k") is None


@on_fake_network
async def test_short_deadline_does_not_affect_other_operations_in_the_batch() -> None:
    """One write times out after it was sent, so its outcome is unknown. The other write succeeds."""
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        event, busy = await occupy_rpc_slots(cluster, kv)
        held = asyncio.Event()
        cluster.nodes["n1"].faults.extend(Fault(stall=held) for _ in range(4))
        short_deadline = asyncio.create_task(kv.put("h", "v", timeout=0.15))
        long_deadline = asyncio.create_task(kv.put("p", "v"))
        for _ in range(5):
            await asyncio.sleep(0)
        event.set()
        with pytest.raises(errors.OutcomeUnknown):
            await short_deadline
        held.set()
        assert (await long_deadline).revision > 0
        await asyncio.gather(*busy)


async def test_write_that_times_out_before_its_connection_is_ready_is_definite() -> None:
    """The port accepts the connection, but nothing answers the HTTP/2 preface."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        cluster = FakeCluster(nodes=1)
        cluster.nodes["n1"].port = silent.getsockname()[1]
        kv = kvclient.connect(f"{cluster.uri}&transport=kvwire")
        kv._context.router.load(cluster.topology(), 0.0)
        with pytest.raises(errors.KvError) as caught:
            await kv.put("k", "v", consistency="eventual", timeout=0.1)
        await kv.close()
    assert caught.value.definite


async def test_large_values_are_split_into_batches_within_the_size_limit() -> None:
    """Six queued values of 400 KiB need several RPCs, because a proxy may reject requests over 1 MiB."""
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        event, busy = await occupy_rpc_slots(cluster, kv)
        value = b"v" * 400 * 1024
        writes = [asyncio.create_task(kv.put(f"k{number}", value)) for number in range(6)]
        for _ in range(5):
            await asyncio.sleep(0)
        event.set()
        await asyncio.gather(*writes, *busy)
        assert max(cluster.nodes["n1"].batch_sizes) == 2
        values = await asyncio.gather(*(kv.get(f"k{number}") for number in range(6)))
        assert all(found is not None and found.value == value for found in values)


async def test_batch_over_the_operation_limit_is_split_into_several_rpcs() -> None:
    """The RPCs grow with the adaptive concurrency limit, up to the protocol's 1,024 operations."""
    async with (
        FakeCluster(nodes=1) as cluster,
        kvclient.connect(f"kv://{cluster.endpoints}?timeout=600") as kv,
    ):
        batch = kv.batch()
        for number in range(2_500):
            batch.put(f"k{number}", b"")
        assert len(await batch.run(timeout=60)) == 2_500
        assert cluster.nodes["n1"].batch_sizes == [256, 512, 1_024, 708]
