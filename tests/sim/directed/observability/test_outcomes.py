"""Tests whether a cancelled request is counted as a timeout or as a cancellation by the client."""

from __future__ import annotations

import asyncio
from typing import Any

from kvapi.v1 import kv_pb2
from kvnode.runtime.request_context import time_to_serve
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster
from tests.support.node_services import serve

DEADLINE_S = 0.4
"""A timeout that expires before the partitioned leader steps down."""
NEAR_DEADLINE_S = time_to_serve(DEADLINE_S) - 0.01
"""The time just before the node would fail the request itself."""
KEY = b"a"
STRONG = kv_pb2.CONSISTENCY_STRONG


async def outcomes(
    nodes: InMemoryCluster, request: Any, cancelled_after: float
) -> dict[tuple[str, int, str], int]:
    """Cancel a request to the partitioned leader of `KEY`, and return that node's outcome counters."""
    node = nodes.leader(nodes.nodes["n1"].core.shard_map.shard_of(KEY))
    nodes.cut_off |= set(nodes.nodes)
    serving = asyncio.ensure_future(serve(node.kv, request, DEADLINE_S))
    await asyncio.sleep(cancelled_after)
    serving.cancel()
    await asyncio.wait([serving])
    assert serving.cancelled()
    return node.core.telemetry.recorder.outcomes


@on_in_memory_cluster
async def test_cancellation_near_the_deadline_counts_as_deadline_exceeded(nodes: InMemoryCluster) -> None:
    """The timers of the transport and the client fire a few milliseconds off the handler's deadline."""
    found = await outcomes(nodes, kv_pb2.PutRequest(key=KEY, value=b"b"), NEAR_DEADLINE_S)
    assert found == {("put", STRONG, "DEADLINE_EXCEEDED"): 1}


@on_in_memory_cluster
async def test_cancellation_long_before_the_deadline_counts_as_cancelled(nodes: InMemoryCluster) -> None:
    """A client that cancels its request does not indicate a failure of the cluster."""
    found = await outcomes(nodes, kv_pb2.PutRequest(key=KEY, value=b"b"), DEADLINE_S / 2)
    assert found == {("put", STRONG, "CANCELLED"): 1}


@on_in_memory_cluster
async def test_cancelled_batch_counts_each_operation(nodes: InMemoryCluster) -> None:
    """The SDK batches most operations, so a batch's timeout must count for each unfinished operation."""
    puts = [kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=KEY, value=b"b")) for _ in range(3)]
    found = await outcomes(nodes, kv_pb2.BatchRequest(operations=puts), NEAR_DEADLINE_S)
    assert found == {("batch", 0, "DEADLINE_EXCEEDED"): 1, ("put", STRONG, "DEADLINE_EXCEEDED"): 3}
