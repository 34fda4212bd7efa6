"""Tests `pop`, `delete_many` and `delete_prefix` on a simulated cluster."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Delete, Put, errors
from kvcommon.hashing import shard_of
from kvnode import limits, rules
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster

REQUEST_ID = kv_pb2.RequestId(session=b"c" * 16, sequence=1)


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DELETE_PREFIX_KEYS_MAX", 4)


async def keys_of(kv: AsyncClient) -> list[bytes]:
    return [item.key async for item in kv.range()]


@on_simulated_cluster()
async def test_only_one_concurrent_pop_gets_the_value(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    revision = (await kv.put("k", "", ttl=100)).revision
    [popped] = [
        value for value in await asyncio.gather(*(kv.pop("k") for _ in range(10))) if value is not None
    ]
    assert (popped.key, popped.value, popped.revision) == (b"k", b"", revision)
    assert popped.served.node == cluster.leader().name
    assert await keys_of(kv) == []


@on_simulated_cluster()
async def test_retries_at_a_new_leader_get_the_first_result_and_delete_nothing(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("k", "first")
    now = (await kv.put("p/1", "first")).served.hlc
    pop = kv_pb2.DeleteRequest(key_text="k", previous=True, text=True, request=REQUEST_ID)
    page = kv_pb2.DeletePrefixRequest(prefix=b"p/", paged=True, request=REQUEST_ID)
    page.request.sequence = 2
    pop.request.started = page.request.started = now
    for name in ("n1", "n2", "n3"):
        await cluster.transfer(0, name)
        assert (await cluster.stub(name).Delete(pop, timeout=5)).previous.value_text == "first"
        assert (await cluster.stub(name).DeletePrefix(page, timeout=5)).deleted == 1
        assert await keys_of(kv) == ([] if name == "n1" else [b"k", b"p/1", b"p/2"])
        await kv.put_many(dict.fromkeys(("k", "p/1", "p/2"), "later"))


@on_simulated_cluster(shards=2)
async def test_each_key_is_counted_once_while_leaders_are_cut_off(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Pops, transactions and two deletions of the prefix compete for the same keys."""
    keys = [f"p/{number:03}" for number in range(200)]
    await kv.put_many(dict.fromkeys(keys, "1"))

    async def pop_all() -> int:
        return sum([await kv.pop(key, timeout=60) is not None for key in reversed(keys)])

    async def delete_in_pairs() -> int:
        deleted = 0
        for pair in zip(keys[:100], keys[100:], strict=True):
            with suppress(errors.Conflict):
                deleted += sum(
                    map(bool, (await kv.txn().then(*map(Delete, pair)).commit(timeout=60)).results)
                )
        return deleted

    prefixes = [kv.delete_prefix("p/", timeout=60) for _ in range(2)]
    deleters = asyncio.gather(pop_all(), delete_in_pairs(), *prefixes)
    for shard in (0, 1, 0, 1):
        await asyncio.sleep(0.01)
        cluster.cut_off(cluster.leader(shard).name)
        await asyncio.sleep(3)
        cluster.network.heal()
    counts = await deleters
    assert sum(counts) == len(keys)
    assert await keys_of(kv) == []


@on_simulated_cluster(shards=3)
async def test_delete_many_counts_the_keys_that_existed(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await kv.put_many(dict.fromkeys("abcd", "1"))
    assert await kv.delete_many(key for key in ("a", b"a", "b", "c", "missing")) == 3
    assert await kv.delete_many([]) == 0
    assert await keys_of(kv) == [b"d"]


@pytest.mark.parametrize("prefix", [b"p/", b"{tag}/", b"p\xff"])
@on_simulated_cluster(shards=3)
async def test_prefix_is_deleted_in_pages_and_watches_see_every_key(
    cluster: SimulatedCluster, kv: AsyncClient, prefix: bytes
) -> None:
    keys = [prefix, *(prefix + b"%d" % number for number in range(29))]
    neighbors = sorted({prefix[:-1], b"p0", b"q", b"{tag}0"})
    await kv.put_many(dict.fromkeys(keys + neighbors, "1"), ttl=100)
    progress: list[int] = []
    async with kv.watch(prefix="") as changes:
        assert await kv.delete_prefix(prefix, on_progress=progress.append) == 30
        assert {(await changes.next()).key for _ in keys} == set(keys)
    assert max(later - earlier for earlier, later in zip([0, *progress], progress, strict=False)) == 4
    assert await keys_of(kv) == neighbors
    assert await kv.delete_prefix(prefix) == 0


@on_simulated_cluster()
async def test_pages_end_after_a_bounded_number_of_tombstones(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 3)
    await kv.put("p/9", "1")
    await kv.delete_many(f"p/{number}" for number in range(7))
    progress: list[int] = []
    await kv.delete_prefix("p/", on_progress=progress.append)
    assert progress == [0, 0, 1]


@on_simulated_cluster(nodes=4, shards=4)
async def test_one_call_to_any_node_deletes_all_pages(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    for name in ("n1", "n2", "n3", "n4"):
        await kv.put_many({f"p/{number}": "1" for number in range(30)})
        request = kv_pb2.DeletePrefixRequest(prefix_text="p/")
        response = await cluster.stub(name).DeletePrefix(request, timeout=5)
        assert (response.deleted, response.next_page_token) == (30, b"")
        assert await kv.session(response.served.session).count() == 0


@on_simulated_cluster(shards=2)
async def test_keys_of_an_acknowledged_transaction_are_deleted(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The client gets its response before the shards apply the decision, so the keys are still only locks."""
    keys = [b"p/%d" % number for number in range(6)]
    assert {shard_of(key, 2) for key in keys} == {0, 1}
    for leaders in (("n1", "n1"), ("n1", "n2")):
        for shard, name in enumerate(leaders):
            await cluster.transfer(shard, name)
        await kv.txn().then(*(Put(key, "1") for key in keys)).commit()
        assert await kv.delete_prefix("p/") == 6
        await asyncio.sleep(1)
        assert await keys_of(kv) == []


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"prefix": b"p/", "all_keys": True},
        {"prefix": b"p/", "request": REQUEST_ID},
        {"prefix": b"p/", "page_token": b"\0\1"},
    ],
)
@on_simulated_cluster(nodes=1)
async def test_invalid_deletion_deletes_nothing(
    cluster: SimulatedCluster, kv: AsyncClient, fields: dict[str, Any]
) -> None:
    await kv.put("p/1", "1")
    with pytest.raises(grpc.RpcError) as raised:
        await cluster.stub("n1").DeletePrefix(kv_pb2.DeletePrefixRequest(**fields), timeout=5)
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert await keys_of(kv) == [b"p/1"]


@pytest.mark.parametrize(("start", "deleted"), [(b"a", 1), (b"q", 0)])
@on_simulated_cluster(nodes=1)
async def test_page_token_cannot_reach_keys_outside_the_prefix(
    cluster: SimulatedCluster, kv: AsyncClient, start: bytes, deleted: int
) -> None:
    """Only the prefix is authorized (invariant 27)."""
    await kv.put_many(dict.fromkeys(("b", "p/1", "r"), "1"))
    request = kv_pb2.DeletePrefixRequest(prefix=b"p/", page_token=b"\0\0" + start)
    assert (await cluster.stub("n1").DeletePrefix(request, timeout=5)).deleted == deleted
    assert await kv.count() == 3 - deleted
