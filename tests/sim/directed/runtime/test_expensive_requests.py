"""Tests that expensive requests and entries take turns with the node's other work (invariant 48)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Put
from kvcommon.hashing import shard_of
from kvnode import limits, rules
from kvnode.codec.messages import KeyspaceChanges, KeyspaceRequest
from kvnode.etcd import encoding, handlers
from kvnode.runtime import flusher
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.directed.etcd.caller import ALL, PREFIX, Caller, EtcdError, create, shard_in
from tests.sim.workloads.txn import spread
from tests.support.keyspaces import put_op, range_op

VALUE = bytes(100_000)
READ_ALL = 500
"""The approximate work of reading the five values."""


@pytest.fixture(autouse=True)
def small_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "APPLY_WORK_MAX", 100)
    monkeypatch.setattr(limits, "REQUESTS_WORK_MAX", 100)


async def most_work_in_one_iteration(cluster: SimulatedCluster, calls: Awaitable[Any]) -> int:
    """Return the most work that n1 has done between the start of a scan and the next iteration."""
    node = cluster.node("n1")
    meter = node.core.replica_set.meter
    works = []

    def scan_and_measure(scan: Any, *bounds: Any) -> Any:
        before = meter.total
        node.loop.call_soon(lambda: works.append(meter.total - before))
        return scan(*bounds)

    for replica in node.replicas.values():
        replica.machine.rows.scan_rows = partial(scan_and_measure, replica.machine.rows.scan_rows)  # type: ignore[method-assign]
    await calls
    return max(works)


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1, shards=2)
async def test_writes_that_one_release_wakes_take_turns(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """A single node evaluates each write before it proposes it, and again when it applies it."""
    etcd = await create(cluster)
    for number in range(5):
        await etcd.put(b"%d" % number, VALUE)
    elsewhere = next(key for key in spread(b"k", 2, 2) if shard_of(key, 2) != shard_of(PREFIX, 2))
    withhold_decisions(cluster)
    await kv.txn().then(Put(elsewhere, "v"), Put(PREFIX + b"k", "v")).commit()
    expensive = [put_op(b"x"), range_op(**ALL, count_only=True)]
    calls = asyncio.gather(*(etcd.call("Txn", success=expensive) for _ in range(20)))
    assert await most_work_in_one_iteration(cluster, calls) < 5 * READ_ALL


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_ranges_of_a_batch_take_turns(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await kv.put_many({str(number): VALUE for number in range(5)})
    batch = kv_pb2.BatchRequest(operations=[{"range": {"keys_only": True}}] * 16)
    assert (
        await most_work_in_one_iteration(cluster, cluster.stub("n1").Batch(batch, timeout=5)) < 5 * READ_ALL
    )


@on_simulated_cluster(nodes=1)
async def test_applying_pauses_until_a_flush_has_taken_the_memtable(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flusher, "PAUSE_SIZE_BYTES_MIN", 0)
    flushes = cluster.node("n1").storage.flusher
    flushes.memtable_size_bytes_max = len(VALUE) // 4
    async with flushes.lock:
        await kv.put("large", VALUE)
        await asyncio.sleep(0.1)
        put = asyncio.ensure_future(kv.put("next", "v"))
        await asyncio.sleep(1)
        assert not put.done()
    await put


@on_simulated_cluster(nodes=1)
async def test_responses_that_are_serialized_in_slices_are_unchanged(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await create(cluster)
    for number in range(20):
        await etcd.put(b"%02d" % number, bytes(10 * number))
    nested = {"request_txn": {"success": [range_op(**ALL, limit=7), range_op(key=b"missing")]}}

    async def read() -> list[Any]:
        return [await etcd.list(limit=19), await etcd.call("Txn", success=[range_op(**ALL), nested])]

    whole = await read()
    monkeypatch.setattr(encoding, "SLICE_SIZE_BYTES", 150)
    assert await read() == whole


@on_simulated_cluster(nodes=1)
async def test_long_lists_of_leases_and_their_keys_take_turns(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handlers, "LISTED_PER_TURN", 3)
    etcd = await create(cluster)
    keys = [b"%02d" % number for number in range(10)]
    for lease, key in enumerate(keys, 1):
        await etcd.call("LeaseGrant", ID=lease, TTL=600)
        await etcd.put(key, lease=1)
    meter = cluster.node("n1").core.replica_set.meter
    before = meter.total
    assert [lease.ID for lease in (await etcd.call("LeaseLeases")).leases] == list(range(1, 11))
    assert (await etcd.call("LeaseTimeToLive", ID=1, keys=True)).keys == keys
    assert meter.total - before >= 20
    monkeypatch.setattr(limits, "KEYSPACE_LEASE_KEYS_LISTED_MAX", 9)
    with pytest.raises(EtcdError, match="more than 9 keys"):
        await etcd.call("LeaseTimeToLive", ID=1, keys=True)


@on_simulated_cluster()
async def test_concurrent_large_etcd_transactions_all_succeed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """They wait for their turns, also when they are forwarded, because etcd's clients do not repeat them."""
    await create(cluster)
    large = [
        {"request_txn": {"success": [put_op(b"%d/%d" % (i, j), b"") for j in range(96)]}} for i in range(32)
    ]
    follower = next(name for name in cluster.nodes if name != cluster.leader(shard_in(cluster)).name)
    callers = [Caller(cluster, name) for name in [follower] * 9 + list(cluster.nodes)]
    responses = await asyncio.gather(
        *(etcd.call("Txn", success=[put_op(b"k")], failure=large) for etcd in callers)
    )
    assert sorted(response.header.revision for response in responses) == list(range(2, 14))


async def iterations_with_work(cluster: SimulatedCluster, calls: Awaitable[Any]) -> int:
    """Return the number of iterations in which n1 has used up its budget for waiting requests."""
    queue = cluster.node("n1").kv.services.scheduler
    resume_next = queue._on_iteration
    full = []

    def resume_and_count() -> None:
        resume_next()
        full.append(not queue.has_work_budget)

    queue._on_iteration = resume_and_count  # type: ignore[method-assign]
    await calls
    return sum(full)


def large_token(shards: int) -> bytes:
    """Return a session token of about 1 kB that any replica satisfies."""
    positions = [{"shard": number % shards, "hlc": 1} for number in range(100)]
    return kv_pb2.SessionToken(positions=positions).SerializeToString()


@pytest.mark.interpreted
@pytest.mark.parametrize("kind", ["get", "put"])
@on_simulated_cluster(nodes=1)
async def test_operations_with_large_session_tokens_take_turns(
    cluster: SimulatedCluster, kv: AsyncClient, kind: str
) -> None:
    batch = kv_pb2.BatchRequest(operations=[{kind: {"key": b"k", "session": large_token(1)}}] * 10)
    call = asyncio.ensure_future(cluster.stub("n1").Batch(batch, timeout=5))
    assert await iterations_with_work(cluster, call) >= 18  # Each has a turn for its start and its response.
    assert {result.WhichOneof("result") for result in call.result().results} == {kind}


@on_simulated_cluster(nodes=1, shards=4)
async def test_range_returns_a_large_session_token_only_once(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    request = kv_pb2.RangeRequest(consistency=kv_pb2.CONSISTENCY_SESSION, session=large_token(100))
    response = await cluster.stub("n1").Range(request, timeout=5)
    tokens = [kv_pb2.SessionToken.FromString(served.session) for served in response.served]
    assert [len(token.positions) for token in tokens] == [1, 1, 1, 100]


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_requests_for_a_large_revision_take_turns(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    etcd = await create(cluster)
    revision = await etcd.put(b"k", VALUE)
    changes = KeyspaceChanges(key=b"k", start_revision=revision)
    calls = asyncio.gather(*(etcd.request(KeyspaceRequest(changes=changes)) for _ in range(10)))
    assert await iterations_with_work(cluster, calls) >= 9
    assert {response.changes.events[0].kv.value for response in calls.result()} == {VALUE}
