"""Tests that no operation fails while a cluster grows and shrinks under load."""

from __future__ import annotations

import asyncio
import os

from kvapi.v1 import kv_pb2
from kvctl.playground.cluster import Playground
from tests.integration.test_members import kvctl, wait_for_rebalance
from tests.support import downtime, harness
from tests.support.cluster import STABLE_LEADERS, start_cluster

SIZES = [int(size) for size in os.environ.get("KVNODE_TEST_SIZES", "3,5,1").split(",")]
"""The successive cluster sizes. `3,5,9,3,1` takes more than a minute on two cores."""
CALLERS = {"put": 4, "eventual": 2, "batch": 1, "txn": 1, "get": 1, "session": 1, "increment": 1}
"""The callers by operation, with one put per shard. The counter reveals a transaction that ran twice."""


def resize(cluster: Playground, size: int) -> None:
    """Add or remove nodes one at a time, and wait until the shards are rebalanced."""
    while len(cluster.names) < size:
        kvctl(cluster, "cluster", "add")
    if size < 3:
        kvctl(cluster, "node", "replication-factor", str(size), "--wait")
    while len(cluster.names) > size:
        kvctl(cluster, "cluster", "remove", cluster.names[-1])
    wait_for_rebalance(cluster)


async def watch_through_each_node(cluster: Playground) -> None:
    """Check that every node serves a watch of all shards. A node proxies the shards that it does not host."""
    prefix = f"relayed/{len(cluster.names)}/"
    keys = [f"{prefix}{number}".encode() for number in range(20)]
    request = kv_pb2.WatchRequest(
        prefix=prefix.encode(), snapshot=True, consistency=kv_pb2.CONSISTENCY_EVENTUAL
    )
    async with harness.connect(cluster) as client:
        await client.put_many(dict.fromkeys(keys, "v"))
    for address in cluster.endpoints:
        async with harness.connect_node(address) as node:
            call = node.kv.Watch(iter([request]), timeout=60)
            missing = set(keys)
            async for response in call:
                missing.difference_update(event.item.key for event in response.events)
                if not missing:
                    break
            assert not missing, address


async def test_cluster_grows_and_shrinks_under_load_without_errors() -> None:
    """Every operation is acknowledged and applied exactly once, and all replicas converge."""
    # A node that a busy machine stalls for a second would count as frozen, and its writes as unknown.
    timeouts = {name: value for name, value in STABLE_LEADERS.items() if ".timeout_ms_" in name}
    with start_cluster(nodes=1, shards=4, settings=timeouts) as cluster:
        async with harness.connect(cluster) as client:
            async with downtime.Load(client, cluster.shards, CALLERS, pause_s=0.03) as load:
                await load.progress()
                for size in SIZES:
                    await asyncio.to_thread(resize, cluster, size)
                    await load.progress()
                    if size > 3:  # With a replication factor of 3, some nodes now lack some shards.
                        await watch_through_each_node(cluster)
            record = load.record
            assert record.failed == []
            increments = record.succeeded["increment 0"]
            assert await load.counted() == [increments, increments]
            present = {item.key async for item in client.range(prefix="gaps/", keys_only=True, timeout=30)}
            assert not record.acknowledged - present
        await asyncio.to_thread(harness.await_agreement, cluster)
