"""A cluster that grows and shrinks under load: no operation fails."""

from __future__ import annotations

import asyncio
import os

from kvapi.v1 import kv_pb2
from kvctl.playground.cluster import Playground
from tests.integration.test_members import await_rest, kvctl
from tests.support import downtime, harness
from tests.support.cluster import start_cluster

SIZES = [int(size) for size in os.environ.get("KVNODE_TEST_SIZES", "3,5,1").split(",")]
"""Numbers of nodes, one after the other. `3,5,9,3,1` takes more than a minute on two cores."""
CALLERS = {"put": 4, "eventual": 2, "batch": 1, "txn": 1, "get": 1, "session": 1, "increment": 1}
"""A put for each shard. One counter, which one caller increments, shows whether a transaction was executed twice."""


def resize(cluster: Playground, size: int) -> None:
    """Adds or removes nodes, one after the other, and waits until all shards are where they belong."""
    while len(cluster.names) < size:
        kvctl(cluster, "cluster", "add")
    if size < 3:
        kvctl(cluster, "node", "replication-factor", str(size), "--wait")
    while len(cluster.names) > size:
        kvctl(cluster, "cluster", "remove", cluster.names[-1])
    await_rest(cluster)


async def watch_through_each_node(cluster: Playground) -> None:
    """Check that every node serves a watch of all shards. A node relays the shards that it does not hold."""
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


async def test_cluster_grows_and_shrinks_under_load_and_nobody_notices() -> None:
    """Every operation of the SDK is acknowledged, nothing is lost or done twice, and in the end all replicas agree."""
    with start_cluster(nodes=1, shards=4, nodes_max=max(SIZES)) as cluster:
        async with harness.connect(cluster) as client:
            async with downtime.Load(client, cluster.shards, CALLERS, pause_s=0.03) as load:
                await load.progress()
                for size in SIZES:
                    await asyncio.to_thread(resize, cluster, size)
                    await load.progress()
                    if size > 3:  # With three copies, some nodes now lack some shards.
                        await watch_through_each_node(cluster)
            record = load.record
            assert record.failed == []
            increments = record.succeeded["increment 0"]
            assert await load.counted() == [increments, increments]
            present = {item.key async for item in client.range(prefix="gaps/", keys_only=True, timeout=30)}
            assert not record.acknowledged - present
        await asyncio.to_thread(harness.await_agreement, cluster)
