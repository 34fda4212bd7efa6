"""Tests that requests, responses and watches stay within a small memory budget (invariant 15)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, AsyncWatch, errors
from kvnode import limits
from kvnode.environment import Environment
from kvnode.errors import Overloaded
from kvnode.memory_budget import MIB, SIZE_BYTES_MIN
from kvnode.runtime.response_memory import Claim
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import EtcdError, create
from tests.sim.workloads.keyspaces import delay_slices


@pytest.fixture(autouse=True)
def _smallest_budget() -> Iterator[None]:
    with patch("tests.sim.machine.Environment", partial(Environment, memory_bytes=SIZE_BYTES_MIN)):
        yield


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["leader", "follower"])
@on_simulated_cluster()
async def test_large_requests_above_the_budget_are_rejected_until_earlier_ones_end(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    stub = cluster.stub(node)
    put = kv_pb2.PutRequest(key=b"k", value=bytes(MIB), consistency=kv_pb2.CONSISTENCY_STRONG)
    cluster.cut_off("n1")
    admitted = [asyncio.ensure_future(stub.Put(put, timeout=0.5)) for _ in range(5)]
    await cluster.until(lambda: cluster.node(node).kv.in_flight == len(admitted))
    with pytest.raises(grpc.RpcError, match=r"node\.memory_bytes"):
        await stub.Put(put, timeout=0.5)
    await stub.Get(kv_pb2.GetRequest(key=b"small", consistency=kv_pb2.CONSISTENCY_EVENTUAL), timeout=0.1)
    await asyncio.gather(*admitted, return_exceptions=True)
    await cluster.until(lambda: not cluster.node(node).kv.admission.large_bytes.total, within=1.0)


@on_simulated_cluster(nodes=1)
async def test_reserves_for_unread_responses_end_at_the_budget(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n1")
    for user in map(str, range(100)):
        Claim(node.kv.responses, user, user).grow(MIB)
    assert node.kv.responses.total <= node.core.memory.responses_with_reserves_bytes + MIB


@on_simulated_cluster(nodes=1)
async def test_watches_are_limited_by_the_budget(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    watches = cluster.node("n1").serving.watches
    watches.check_limits(800, 0, "", is_resumed=False)
    watches.count_watches(2_000, 0, "")
    with pytest.raises(Overloaded):
        watches.check_limits(1, 0, "", is_resumed=True)


async def fill_with_watches(kv: AsyncClient, stack: AsyncExitStack) -> list[AsyncWatch[Any]]:
    """Open watches of the prefix "k" until every node refuses another."""
    watches = []
    with suppress(errors.Overloaded):
        while True:
            watches.append(await stack.enter_async_context(kv.watch(prefix="k", timeout=2)))
    assert watches
    return watches


@on_simulated_cluster()
async def test_watches_at_their_limit_survive_a_failed_node_and_leave_room_for_locks(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCHES_MAX", 24)
    async with AsyncExitStack() as stack:
        watches = await fill_with_watches(kv, stack)
        cluster.nodes["n3"].kill()
        await kv.put("k", "v")
        assert all([await watch.next(10) for watch in watches])

        async def use_lock() -> None:
            async with kv.lock("lock", wait_timeout=10):
                await asyncio.sleep(0.1)

        await asyncio.gather(use_lock(), use_lock())


@on_simulated_cluster(nodes=1)
async def test_client_warns_about_a_refused_watch(
    cluster: SimulatedCluster,
    kv: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(limits, "WATCHES_MAX", 8)
    async with AsyncExitStack() as stack:
        await fill_with_watches(kv, stack)
    assert caplog.text.count("receives no changes until a node accepts it") == 1
    assert "node.memory_bytes" in caplog.text


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_large_reads_of_a_keyspace_wait_without_holding_memory(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    for key in (b"a", b"b", b"c"):
        await etcd.put(key, bytes(MIB))
    # Computation takes no virtual time, so the reads overlap only if each slice is delayed.
    service: Any = cluster.node("n1").kv
    large_reads = delay_slices(service, 0.01)
    lists = [asyncio.ensure_future(etcd.list()) for _ in range(12)]
    await cluster.until(lambda: service.in_flight == len(lists))
    assert sum(read.size_bytes for read in large_reads._reads) < 7 * MIB
    assert [len(response.kvs) for response in await asyncio.gather(*lists)] == [3] * len(lists)


@pytest.mark.slow
@on_simulated_cluster(nodes=1)
async def test_range_above_the_budget_names_the_setting(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    etcd = await create(cluster)
    for number in range(23):
        await etcd.put(b"%d" % number, bytes(MIB))
    with pytest.raises(EtcdError, match=r"node\.memory_bytes"):
        await etcd.list()


@on_simulated_cluster(nodes=1, shards=8)
async def test_partial_results_of_a_read_across_shards_wait_for_room(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Each shard returns a whole page, although the response has only one and needs no room."""
    await kv.put_many({f"key/{number}": bytes(20_000) for number in range(40)})
    unread = Claim(cluster.node("n1").kv.responses, "", "other")
    unread.set(100 * MIB)
    request = kv_pb2.TxnRequest(then=[{"range": {"prefix": b"key/", "limit": 1}}])
    read = asyncio.ensure_future(cluster.stub("n1").Txn(request, timeout=20))
    await asyncio.sleep(1)
    assert not read.done()
    unread.release()
    assert len((await read).results[0].range.items) == 1
