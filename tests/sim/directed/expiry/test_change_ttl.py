"""Tests the operations that change a key's TTL without its value (invariant 19), on a simulated cluster."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Expire, Increment, Put, errors
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster

OTHER_SHARDS = [Put(f"other/{number}", "") for number in range(8)]


def rounded(result: Any) -> float | None:
    """Return the remaining TTL of a result, rounded to ten seconds."""
    return None if result.ttl_remaining is None else round(result.ttl_remaining, -1)


@on_simulated_cluster()
async def test_expire_sets_touch_extends_and_persist_removes_the_ttl(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("k", "value")
    for change, expected in (
        (lambda: kv.touch("k", 100), None),
        (lambda: kv.expire("k", 200), 200),
        (lambda: kv.touch("k", 100), 200),
        (lambda: kv.touch("k", 300), 300),
        (lambda: kv.expire("k", 10), 10),
        (lambda: kv.persist("k"), None),
        (lambda: kv.persist("k"), None),
    ):
        assert await change() is True
        assert rounded(await kv.get("k")) == expected
    await asyncio.sleep(12)
    assert (await kv.get("k")).text == "value"
    await kv.expire("k", 1)
    await asyncio.sleep(2)
    assert await kv.get("k") is None


@on_simulated_cluster()
async def test_missing_and_deleted_keys_are_not_created(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await kv.put("deleted", "1")
    await kv.delete("deleted")
    for key in ("missing", "deleted"):
        assert [await kv.expire(key, 5), await kv.touch(key, 5), await kv.persist(key)] == [False] * 3
    assert await kv.count() == 0


@on_simulated_cluster()
async def test_change_is_one_entry_without_the_value(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    revision = (await kv.put("k", bytes(100_000))).revision
    await kv.expire("k", 100)
    assert cluster.leader().node.replicas[0].raft.log.size_bytes_after(revision) < 1_000
    found = await kv.get("k")
    assert (found.value, found.version) == (bytes(100_000), 2)


@on_simulated_cluster()
async def test_touch_keeps_a_lease_and_expire_and_persist_detach_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with kv.lease(10) as lease:
        for key in ("touched", "expiring", "persistent"):
            await kv.put(key, "1", lease=lease)
        await kv.touch("touched", 100)
        await kv.expire("expiring", 100)
        await kv.persist("persistent")
    assert {item.key: rounded(item) async for item in kv.range()} == {b"expiring": 100, b"persistent": None}


@pytest.mark.parametrize("others", [[], OTHER_SHARDS], ids=["one shard", "two phases"])
@on_simulated_cluster(shards=2)
async def test_expire_in_a_transaction(cluster: SimulatedCluster, kv: AsyncClient, others: list[Put]) -> None:
    await kv.put_many({"{k}a": "1", "{k}b": "2"}, ttl=500)
    changes = (Expire("{k}a", 100), Expire("{k}b", None), Expire("{k}c", 100))
    assert (await kv.txn().then(*changes, *others).commit()).results[:3] == (True, True, False)
    found = {item.key: (item.text, rounded(item)) async for item in kv.range(prefix="{k}")}
    assert found == {b"{k}a": ("1", 100), b"{k}b": ("2", None)}


@on_simulated_cluster()
async def test_transaction_rewrites_a_bounded_size(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await kv.put_many(dict.fromkeys("abc", bytes(1_300_000)))
    with pytest.raises(errors.InvalidArgument, match="change fewer keys"):
        await kv.txn().then(*(Expire(key, 100) for key in "abc")).commit()
    assert (await kv.get("a")).ttl_remaining is None


@pytest.mark.parametrize(
    "fields",
    [
        {"keep_value": True, "value": b"x"},
        {"keep_value": True, "keep_ttl": True},
        {"keep_value": True, "if_revision": 1},
        {"keep_value": True, "consistency": kv_pb2.CONSISTENCY_EVENTUAL},
        {"keep_value": True, "extend_only": True},
        {"extend_only": True, "ttl_ms": 1_000},
    ],
)
@on_simulated_cluster(nodes=1)
async def test_contradictory_request_changes_nothing(
    cluster: SimulatedCluster, kv: AsyncClient, fields: dict[str, Any]
) -> None:
    revision = (await kv.put("k", "value")).revision
    with pytest.raises(grpc.RpcError) as raised:
        await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"k", **fields), timeout=5)
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    with pytest.raises(errors.InvalidArgument, match="persist"):
        await kv.expire("k", None)  # type: ignore[arg-type]
    assert (await kv.get("k")).revision == revision


@on_simulated_cluster(shards=2)
async def test_increment_reports_the_remaining_ttl(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    assert rounded(await kv.increment("n")) is None
    assert rounded(await kv.increment("n", ttl=100)) == 100
    await asyncio.sleep(10)
    assert rounded(await kv.increment("n", ttl=100)) == 90
    assert rounded(await kv.increment("n", ttl=500, keep_ttl=False, max=0)) == 90
    assert rounded((await kv.txn().then(Increment("n"), *OTHER_SHARDS).commit()).results[0]) == 90
    assert rounded(await kv.increment("n", ttl=500, keep_ttl=False)) == 500
    assert rounded(await kv.increment("n", keep_ttl=False)) is None
