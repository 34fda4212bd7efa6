"""Tests that one shard serves requests that would otherwise need several (ADR 39)."""

from __future__ import annotations

from kvclient import AsyncClient, Get, Value
from kvnode.limits import VALUE_SIZE_BYTES_MAX
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster(nodes=1)
async def test_transaction_reads_two_of_the_largest_values(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    for key in "ab":
        await kv.put(key, bytes(VALUE_SIZE_BYTES_MAX))
    read = await kv.txn().then(Get("a"), Get("b")).commit()
    assert [len(item.value) for item in read.results if isinstance(item, Value)] == [VALUE_SIZE_BYTES_MAX] * 2
