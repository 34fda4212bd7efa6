"""Tests that the work for one batch is bounded, however much its reads would return."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import pairwise
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode import limits
from kvnode.routing import range_read
from kvnode.routing.responses import Responses
from kvnode.runtime.request_context import RequestContext
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import dispatch

pytestmark = pytest.mark.interpreted

LARGE_SIZE_BYTES = 100_000
FITTING = limits.BATCH_RESPONSE_SIZE_BYTES_MAX // LARGE_SIZE_BYTES
"""The number of large values that fit into one response."""


def record_calls(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[None]:
    """Wrap a function, and return a list that grows with each call of it."""
    calls: list[None] = []
    function = getattr(owner, name)

    def recorded(*arguments: Any) -> Any:
        calls.append(None)
        return function(*arguments)

    monkeypatch.setattr(owner, name, recorded)
    return calls


async def run_batch(cluster: SimulatedCluster, name: str, operations: list[Any]) -> Counter[str]:
    """Send a batch to a node, and count its results by their error's reason or "OK"."""
    node = cluster.node(name)
    request = kv_pb2.BatchRequest(operations=operations)
    response = await dispatch(node.kv, request, RequestContext(node.loop.time() + 5))
    return Counter(result.error.reason or "OK" for result in response.results)


@pytest.mark.parametrize("consistency", [kv_pb2.CONSISTENCY_STRONG, kv_pb2.CONSISTENCY_EVENTUAL])
@pytest.mark.parametrize("is_forwarded", [False, True])
@on_simulated_cluster(nodes=4)
async def test_full_batch_stops_reading_but_still_writes(
    cluster: SimulatedCluster,
    kv: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    consistency: kv_pb2.Consistency,
    is_forwarded: bool,
) -> None:
    await kv.put("large", bytes(LARGE_SIZE_BYTES))
    await asyncio.sleep(1)
    name = next(n for n in ("n1", "n2", "n3", "n4") if (0 not in cluster.node(n).replicas) == is_forwarded)
    reads = record_calls(monkeypatch, Responses, "get")
    get = kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=b"large", consistency=consistency))
    put = kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=b"written"))
    outcomes = await run_batch(cluster, name, [*1_000 * [get], put])
    assert outcomes == {"OK": FITTING + 1, "OVERLOADED": 1_000 - FITTING}
    assert len(reads) <= FITTING + 1 + (limits.BATCH_FORWARDED_GETS_MAX if is_forwarded else 0)
    assert (await kv.get("written")) is not None


@on_simulated_cluster(nodes=4)
async def test_all_small_forwarded_gets_of_a_batch_succeed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    name = next(n for n in ("n1", "n2", "n3", "n4") if 0 not in cluster.node(n).replicas)
    get = kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=b"k"))
    assert await run_batch(cluster, name, 1_024 * [get]) == {"OK": 1_024}


@pytest.mark.parametrize("consistency", [kv_pb2.CONSISTENCY_STRONG, kv_pb2.CONSISTENCY_EVENTUAL])
@on_simulated_cluster()
async def test_batch_reads_few_ranges_in_one_loop_iteration(
    cluster: SimulatedCluster,
    kv: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    consistency: kv_pb2.Consistency,
) -> None:
    pages = record_calls(monkeypatch, range_read, "read_page")
    totals = [0]
    read_page = range_read.read_page

    def read_and_mark(*arguments: Any) -> Any:
        cluster.loop.call_soon(lambda: totals.append(len(pages)))
        return read_page(*arguments)

    monkeypatch.setattr(range_read, "read_page", read_and_mark)
    scan = kv_pb2.BatchOperation(range=kv_pb2.RangeRequest(consistency=consistency))
    assert await run_batch(cluster, "n1", 200 * [scan]) == {"OK": 200}
    await asyncio.sleep(0)
    assert totals[-1] == 200
    assert max(after - before for before, after in pairwise(totals)) <= limits.BATCH_RANGES_MAX
