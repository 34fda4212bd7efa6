"""Tests that a batch's writes share a log entry, and otherwise behave like separate writes."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Get
from kvnode import limits
from kvnode.codec.messages import Command
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster, on_small_cluster
from tests.sim.directed.kvclient.test_independence import key_in, locked

MIB = 1024 * 1024


def put(key: str, value: bytes = b"v", **fields: Any) -> kv_pb2.BatchOperation:
    return kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=key.encode(), value=value, **fields))


def delete(key: str) -> kv_pb2.BatchOperation:
    return kv_pb2.BatchOperation(delete=kv_pb2.DeleteRequest(key=key.encode()))


async def send(
    cluster: SimulatedCluster, node: str, operations: list[kv_pb2.BatchOperation], timeout: float = 5.0
) -> list[kv_pb2.BatchResult]:
    response = await cluster.stub(node).Batch(kv_pb2.BatchRequest(operations=operations), timeout=timeout)
    return list(response.results)


def request_id(cluster: SimulatedCluster, client: bytes, sequence: int) -> kv_pb2.RequestId:
    started = cluster.node("n1").replicas[0].clock()
    return kv_pb2.RequestId(session=client * 16, sequence=sequence, started=started)


async def value_of(kv: AsyncClient, key: str) -> bytes | None:
    found = await kv.get(key)
    return None if found is None else found.value


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["at the leader", "forwarded"])
@on_simulated_cluster(shards=2)
async def test_batch_takes_one_entry_for_each_shard(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    keys = [f"{key_in(number % 2, 2)}{number}" for number in range(16)]
    logs = [replica.raft.log for replica in cluster.node("n1").replicas.values()]
    before = [log.last_index for log in logs]
    results = await send(cluster, node, [put(key, key.encode()) for key in keys])
    assert [log.last_index - 1 for log in logs] == before
    for key, result in zip(keys, results, strict=True):
        found = await kv.get(key)
        assert found is not None
        assert (found.value, found.revision) == (key.encode(), result.put.revision)
    results = await send(cluster, node, [delete(keys[0]), delete(keys[0] + "?"), delete(keys[2])])
    assert [result.delete.found for result in results] == [True, False, True]
    assert await kv.count(prefix=key_in(0, 2)) == 6


@pytest.mark.parametrize("node", ["n1", "n2"])
@on_simulated_cluster()
async def test_writes_of_one_key_keep_their_order_and_their_own_revisions(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    results = await send(cluster, node, [put("a", b"1"), put("b"), put("a", b"2"), put("c"), put("a", b"3")])
    assert results[0].put.revision < results[2].put.revision < results[4].put.revision
    assert await value_of(kv, "a") == b"3"


@pytest.mark.parametrize("node", ["n1", "n2"])
@on_simulated_cluster()
async def test_writes_enter_the_log_in_the_order_of_their_batch(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    operations = [put("a"), put("b"), put("ready", if_revision=0), put("c"), delete("d"), put("e"), put("f")]
    results = await send(cluster, node, operations)
    revisions = [result.put.revision or result.delete.revision for result in results]
    assert [revision - revisions[0] for revision in revisions] == [0, 0, 1, 2, 3, 4, 4]


@on_simulated_cluster()
async def test_entry_has_the_writes_of_one_session(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    clients = [b"a", b"a", b"b", b"b"]
    operations = [put(str(at), request=request_id(cluster, name, at + 1)) for at, name in enumerate(clients)]
    first, second, third, fourth = (result.put.revision for result in await send(cluster, "n1", operations))
    assert first == second != third == fourth


@on_simulated_cluster()
async def test_retry_executes_only_the_new_writes(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    a, b, c = (put(key, b"1", request=request_id(cluster, b"s", at + 1)) for at, key in enumerate("abc"))
    [first, _] = await send(cluster, "n1", [a, b])
    await kv.put_many({"a": "2", "b": "2"})
    again, _, new = await send(cluster, "n1", [a, b, c])
    [alone] = await send(cluster, "n1", [a])
    assert again.put.revision == alone.put.revision == first.put.revision < new.put.revision
    assert [await value_of(kv, key) for key in "abc"] == [b"2", b"2", b"1"]


@pytest.mark.parametrize("node", ["n1", "n2"])
@on_simulated_cluster(shards=2)
async def test_locked_or_invalid_write_fails_alone(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    tag = key_in(0, 2)
    operations = [put(tag + "a"), put(tag + "locked"), put(tag + "b", ttl_ms=1 << 62), put(tag + "c")]
    async with locked(cluster, kv, Get(tag + "locked")):
        results = await send(cluster, node, operations, timeout=0.5)
    assert [result.WhichOneof("result") for result in results] == ["put", "error", "error", "put"]
    assert [await value_of(kv, tag + name) for name in ("a", "locked", "b", "c")] == [b"v", None, None, b"v"]


@on_simulated_cluster()
async def test_writes_continue_separately_if_their_old_values_are_too_much_work(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    keys = [str(number) for number in range(7)]
    for key in keys:
        await kv.put(key, bytes(limits.VALUE_SIZE_BYTES_MAX))
    revisions = [result.put.revision for result in await send(cluster, "n1", [put(key) for key in keys])]
    assert revisions[0] == revisions[1] < revisions[-1]
    assert [await value_of(kv, key) for key in keys] == [b"v"] * len(keys)


@pytest.mark.parametrize("has_ids", [False, True])
@on_simulated_cluster()
async def test_lost_response_is_repeated_only_with_request_ids(
    cluster: SimulatedCluster, kv: AsyncClient, has_ids: bool
) -> None:
    """The leader dies when the follower that has forwarded the writes has their entry."""
    ids = [request_id(cluster, b"s", at + 1) if has_ids else None for at in range(3)]
    log = cluster.node("n2").replicas[0].raft.log
    sent = asyncio.create_task(send(cluster, "n2", [put(str(at), request=ids[at]) for at in range(3)]))
    while Command.decode(log.entry(log.last_index).data).batch is None:
        await asyncio.sleep(0.000_01)
    cluster.nodes["n1"].kill()
    assert [result.error.reason for result in await sent] == ["" if has_ids else "OUTCOME_UNKNOWN"] * 3
    if has_ids:
        assert [found and found.version for found in (await kv.get_many(["0", "1", "2"])).values()] == [1] * 3


@on_small_cluster()
async def test_entries_fit_into_a_flush_of_the_smallest_follower(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The leader has a large disk. A follower that cannot flush an entry could apply no delete after it."""
    cluster.nodes["n1"].limit_disk(1024 * MIB)
    cluster.nodes["n2"].limit_disk(10 * MIB)
    await asyncio.sleep(2.0)
    measured = cluster.node("n2").storage.space.measured
    rows_max = measured.flush_size_bytes_max() // measured.usage.page_bytes
    results = await send(cluster, "n1", [put(f"k/{number}") for number in range(3 * rows_max)])
    assert 1 < max(Counter(result.put.revision for result in results).values()) <= rows_max
    log = cluster.node("n1").replicas[0].raft.log
    before = log.last_index
    assert await kv.delete_prefix("k/") == 3 * rows_max
    assert log.last_index - before >= 3
