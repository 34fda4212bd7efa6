"""Tests that a request without the SDK does not wait for a leader that has frozen (`routing.retries`)."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Put, errors
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.workloads.txn import spread

KEYS = spread(b"k", 2, 2)
PUTS = [{"put": {"key": key}} for key in KEYS]


async def request_id(cluster: SimulatedCluster) -> kv_pb2.RequestId:
    started = cluster.node("n2").core.clock.now()
    return kv_pb2.RequestId(session=bytes(range(16)), sequence=1, started=started)


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("Get", {"key": b"k"}),
        ("Range", {"prefix": b"k"}),
        ("Put", {"key": b"k"}),
        ("Increment", {"key": b"k"}),
        ("Txn", {"then": PUTS}),
        ("Grant", {"key": b"k", "ttl_ms": 60_000}),
        ("Leases", {}),
    ],
)
@on_simulated_cluster(shards=2)
async def test_repeatable_request_is_served_by_the_new_leader(
    cluster: SimulatedCluster, kv: AsyncClient, method: str, fields: dict[str, Any]
) -> None:
    await kv.put("other", "v")
    request = getattr(kv_pb2, f"{method}Request")(**fields)
    if "request" in request.DESCRIPTOR.fields_by_name:
        request.request.CopyFrom(await request_id(cluster))
    cluster.nodes["n1"].group.pause()  # type: ignore[union-attr]
    await asyncio.wait_for(getattr(cluster.stub("n2"), method)(request, timeout=25), 3)


@on_simulated_cluster()
async def test_write_without_a_request_id_is_not_repeated(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    stub = cluster.stub("n2")
    await stub.Increment(kv_pb2.IncrementRequest(key=b"k"), timeout=5)
    cluster.nodes["n1"].group.pause()  # type: ignore[union-attr]
    with pytest.raises(grpc.RpcError, match="may or may not take effect"):
        await asyncio.wait_for(stub.Increment(kv_pb2.IncrementRequest(key=b"k"), timeout=25), 3)
    assert (await stub.Get(kv_pb2.GetRequest(key=b"k"), timeout=5)).value == b"1"


@on_simulated_cluster()
async def test_request_whose_response_is_lost_for_good_is_not_repeated(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    stub = cluster.stub("n2")
    request = kv_pb2.IncrementRequest(key=b"k", request=await request_id(cluster))
    await stub.Increment(request, timeout=5)
    await asyncio.sleep(0.5)
    for name in cluster.nodes:
        cluster.node(name).replicas[0].machine.clients.discard_responses()
    with pytest.raises(grpc.RpcError, match="its response is not stored"):
        await asyncio.wait_for(stub.Increment(request, timeout=25), 0.5)


@on_simulated_cluster(shards=2)
async def test_uncontended_transaction_uses_its_whole_timeout_and_reports_no_conflict(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.node("n1").replicas[1].raft.commits_paused = True
    began = cluster.loop.now
    with pytest.raises((errors.DeadlineExceeded, errors.OutcomeUnknown)):
        await kv.txn().then(*(Put(key, "v") for key in KEYS)).commit(timeout=6)
    assert cluster.loop.now - began > 5
