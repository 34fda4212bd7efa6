"""Tests that a backlog of eventual writes takes bounded memory and event loop time (invariants 15 and 48)."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvclient.errors import Overloaded
from kvnode import limits, rules
from kvnode.shard.read import count_live
from kvnode.types import EVENTUAL
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.metrics.exposition import exposed, metrics_of, value
from tests.sim.workloads.txn import spread


async def put_until_overloaded(cluster: SimulatedCluster, key: bytes) -> int:
    """Return the number of eventual puts of 1,000 bytes that n3 accepts."""
    request = kv_pb2.PutRequest(key=key, value=bytes(1_000), consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    for accepted in range(50):
        try:
            await cluster.stub("n3").Put(request, timeout=2)
        except grpc.RpcError as error:
            if "waiting to be committed" not in str(error):
                raise
            return accepted
    pytest.fail("n3 has rejected no write")


@pytest.mark.parametrize(
    ("limit", "size", "queue"),
    [("PENDING_EVENTUAL_MAX", 12, "eventual"), ("PENDING_EVENTUAL_SIZE_BYTES_MAX", 13_000, "eventual_bytes")],
)
@on_simulated_cluster(shards=3)
async def test_backlog_of_a_node_is_limited_and_each_shard_keeps_its_share(
    cluster: SimulatedCluster,
    kv: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    limit: str,
    size: int,
    queue: str,
) -> None:
    """The first shard stops below the limit, because the rest is the reserve for other flows."""
    monkeypatch.setattr(limits, limit, size)
    keys = spread(b"k", 3, 3)
    replicas = cluster.node("n3").replicas.values()
    for _ in range(2):
        cluster.cut_off("n3")
        assert [await put_until_overloaded(cluster, key) for key in keys] == [11, 4, 4]
        shown = exposed(metrics_of(cluster.node("n3")).read())
        assert 1 < value(shown, "kvnode_queue_fill_ratio", queue=queue) < 2
        cluster.network.heal()
        await cluster.until(lambda: not any(replica.pending_writes.size for replica in replicas), 20)


@pytest.mark.parametrize(
    ("method", "fields", "keys"),
    [("Get", {"key": b"0"}, 1), ("Put", {"key": b"0"}, 1), ("Range", {"limit": 1}, 800)],
)
@on_simulated_cluster()
async def test_request_that_reads_the_backlog_is_charged_for_it(
    cluster: SimulatedCluster, kv: AsyncClient, method: str, fields: dict[str, Any], keys: int
) -> None:
    """The work queue would otherwise run thousands of such requests in one iteration."""
    cluster.cut_off("n3")
    stub = cluster.stub("n3")
    batch = kv_pb2.BatchRequest()
    for number in range(800):
        batch.operations.add(increment={"key": b"%d" % (number % keys), "consistency": EVENTUAL})
    await stub.Batch(batch, timeout=5)
    await asyncio.sleep(0.1)
    meter = cluster.node("n3").core.replica_set.meter
    before = meter.total
    request = getattr(kv_pb2, f"{method}Request")(consistency=EVENTUAL, **fields)
    await getattr(stub, method)(request, timeout=5)
    assert meter.total - before >= 100


@on_simulated_cluster()
async def test_backlog_of_a_key_is_limited_and_ends_a_step_of_a_range(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PENDING_EVENTUAL_PER_KEY_MAX", 10)
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 15)
    cluster.cut_off("n3")
    assert [await put_until_overloaded(cluster, key) for key in (b"a", b"b", b"c")] == [10, 10, 10]
    request = kv_pb2.RangeRequest(consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    page = await cluster.stub("n3").Range(request, timeout=2)
    assert [item.key for item in page.items] == [b"a", b"b"]
    assert page.next_page_token
    replica = cluster.node("n3").replicas[0]
    assert count_live(replica, b"a", None, True, 1_000) == (2, b"c")
    assert count_live(replica, b"c", None, True, 1_000) == (1, None)


@on_simulated_cluster()
async def test_client_tries_another_node_for_a_full_key_and_keeps_serving_other_keys(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PENDING_EVENTUAL_PER_KEY_MAX", 2)
    await kv.put("other", "v")
    for name in cluster.nodes:
        cluster.cut_off(name)
    for _ in range(3):
        await kv.increment("full", consistency="eventual")
    rejected = asyncio.gather(
        *(kv.increment("full", consistency="eventual") for _ in range(200)), return_exceptions=True
    )
    await asyncio.sleep(2)
    async with asyncio.timeout(1):
        await kv.put("other", "v", consistency="eventual")
    assert sum(isinstance(error, Overloaded) for error in await rejected) > 100


@on_simulated_cluster(nodes=1, shards=8)
async def test_shards_take_turns_in_sequencing_their_backlogs(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.node("n1")
    replicas = node.replicas.values()
    batch = kv_pb2.BatchRequest()
    for key in spread(b"k", 8, 8) * 100:
        batch.operations.add(increment={"key": key, "consistency": EVENTUAL})
    for replica in replicas:
        replica._sequencer.stop()
    await cluster.stub("n1").Batch(batch, timeout=5)
    monkeypatch.setattr(rules, "APPLY_WORK_MAX", 100)
    for replica in replicas:
        replica._sequencer.start()
        replica._sequencer.due = 0.0
        node.storage.driver.wake(replica.shard)
    before = sum(replica.raft.log.last_index for replica in replicas)
    await asyncio.sleep(0)
    assert 0 < sum(replica.raft.log.last_index for replica in replicas) - before <= 50
    await cluster.until(lambda: not any(replica.pending_writes.size for replica in replicas))
