"""Tests the py-key-value store against the documented contract of `key_value.aio.protocols`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from key_value.aio.adapters.pydantic import PydanticAdapter
from key_value.aio.errors import DeserializationError, InvalidTTLError, SerializationError, ValueTooLargeError
from key_value.aio.protocols import key_value as protocols
from key_value.aio.wrappers.prefix_collections import PrefixCollectionsWrapper
from pydantic import BaseModel

import kvclient
import kvtesting
from kvclient.contrib.key_value import KvnodeStore
from tests.frameworks.adapter_support import AWKWARD_IDENTIFIERS, in_forked_child, patient
from tests.support.doc_examples import Example, examples


@pytest.fixture
def store(kvnode_url: str) -> KvnodeStore:
    return KvnodeStore(patient(kvnode_url))


def test_store_implements_the_protocols(store: KvnodeStore) -> None:
    assert isinstance(store, protocols.AsyncKeyValue)
    assert isinstance(store, protocols.AsyncEnumerateKeysProtocol)
    assert isinstance(store, protocols.AsyncEnumerateCollectionsProtocol)
    assert isinstance(store, protocols.AsyncDestroyCollectionProtocol)
    assert isinstance(store, protocols.AsyncDestroyStoreProtocol)


@pytest.mark.parametrize("value", [b"text", b"\xff", b"1", b"{}"])
async def test_undecodable_value_is_reported_with_its_key(
    store: KvnodeStore, kv: kvclient.Client, value: bytes
) -> None:
    kv.put("key-value/c/a", value)
    with pytest.raises(DeserializationError, match=r"key-value/c/a.*delete the key"):
        await store.get("a", collection="c")


async def test_missing_key(store: KvnodeStore) -> None:
    assert await store.get("a") is None
    assert await store.ttl("a") == (None, None)
    assert await store.delete("a") is False


@pytest.mark.parametrize("value", [{}, {"text": "é\0\U0001f600", "nested": {"list": [1, 2.5, None, True]}}])
async def test_put_overwrites_and_delete_removes(store: KvnodeStore, value: dict[str, Any]) -> None:
    await store.put("a", {"old": 1})
    await store.put("a", value)
    assert await store.get("a") == value
    assert await store.ttl("a") == (value, None)
    assert await store.delete("a") is True
    assert await store.get("a") is None


async def test_calls_without_a_collection_use_the_default(kvnode_url: str) -> None:
    async with KvnodeStore(patient(kvnode_url), default_collection="users") as store:
        await store.put("a", {"n": 1})
        assert await store.get("a", collection="users") == {"n": 1}
        assert await store.get("a", collection="other") is None


async def test_bulk_calls_keep_the_order_of_their_keys(store: KvnodeStore) -> None:
    await store.put_many(["b", "a", "b"], [{"n": 0}, {"n": 1}, {"n": 2}])
    assert await store.get_many(["b", "x", "a", "b"]) == [{"n": 2}, None, {"n": 1}, {"n": 2}]
    assert await store.ttl_many(["x", "a"]) == [(None, None), ({"n": 1}, None)]
    assert await store.delete_many(["a", "x", "a"]) == 1
    assert await store.keys() == ["b"]


async def test_bulk_calls_accept_no_keys(store: KvnodeStore) -> None:
    await store.put_many([], [])
    assert await store.get_many([]) == []
    assert await store.delete_many([]) == 0


async def test_cluster_deletes_expired_entries(
    store: KvnodeStore, kv: kvclient.Client, advance_time: Callable[[float], None]
) -> None:
    await store.put("one", {}, ttl=1000)
    await store.put_many(["many"], [{}], ttl=1000)
    await store.put("kept", {}, ttl=1000)
    await store.put("kept", {})
    assert all(0 < ttl <= 1000 for _, ttl in await store.ttl_many(["one", "many"]))
    advance_time(1001)
    assert await store.get_many(["one", "many", "kept"]) == [None, None, {}]
    assert kv.count(prefix="key-value/") == 1


@pytest.mark.parametrize(("ttl", "sent"), [(2, 2), (2.5, 2.5), (0.001, 0.1), (5e9, 100 * 365 * 86_400)])
async def test_ttl_is_not_rounded_down(
    store: KvnodeStore, monkeypatch: pytest.MonkeyPatch, ttl: float, sent: float
) -> None:
    """In py-key-value-aio 0.4.6 and 0.5.0, `ManagedEntry.ttl` of a new entry with a TTL of 2 is 1.9999."""
    ttls = []
    put = kvclient.AsyncClient.put

    async def recording_put(self: kvclient.AsyncClient, *arguments: Any, **options: Any) -> Any:
        ttls.append(options["ttl"])
        return await put(self, *arguments, **options)

    monkeypatch.setattr(kvclient.AsyncClient, "put", recording_put)
    await store.put("a", {}, ttl=ttl)
    assert ttls == [sent]


async def test_invalid_entries_are_rejected(store: KvnodeStore) -> None:
    with pytest.raises(InvalidTTLError):
        await store.put("a", {}, ttl=0)
    with pytest.raises(SerializationError):
        await store.put("a", {"value": object()})
    with pytest.raises(ValueTooLargeError, match="too-large"):
        await store.put_many(["a", "too-large"], [{}, {"text": "x" * kvclient.VALUE_SIZE_BYTES_MAX}])
    assert await store.keys() == []


async def test_any_strings_are_distinct_keys(store: KvnodeStore) -> None:
    values = [{"key": key} for key in AWKWARD_IDENTIFIERS]
    await store.put_many(AWKWARD_IDENTIFIERS, values)
    assert await store.get_many(AWKWARD_IDENTIFIERS) == values
    assert sorted(await store.keys()) == sorted(AWKWARD_IDENTIFIERS)
    assert len(await store.keys(limit=3)) == 3


async def test_any_strings_are_distinct_collections(store: KvnodeStore) -> None:
    names = [name for name in AWKWARD_IDENTIFIERS if name]  # The empty name selects the default collection.
    for name in names:
        await store.put_many(["b", "c"], [{"name": name}] * 2, collection=name)
    assert sorted(await store.collections()) == sorted(names)
    assert len(await store.collections(limit=3)) == 3
    for name in names:
        assert await store.get("b", collection=name) == {"name": name}
        assert await store.keys(name) == ["b", "c"]
        assert await store.destroy_collection(name) is True
        assert await store.destroy_collection(name) is False
    assert await store.collections() == []


async def test_destroy_leaves_the_keys_of_other_programs(store: KvnodeStore, kv: kvclient.Client) -> None:
    kv.put("other", "kept")
    await store.put("a", {}, collection="one")
    await store.put("a", {}, collection="two")
    assert await store.destroy() is True
    assert [item.key for item in kv.range()] == [b"other"]


async def test_wrappers_and_adapters_of_the_library_work(store: KvnodeStore) -> None:
    class Token(BaseModel):
        scopes: list[str]

    tokens = PydanticAdapter(PrefixCollectionsWrapper(store, prefix="tenant"), pydantic_model=Token)
    await tokens.put("ada", Token(scopes=["read"]), collection="tokens", ttl=1000)
    assert await tokens.get("ada", collection="tokens") == Token(scopes=["read"])


def test_store_works_on_several_event_loops_and_after_a_fork(store: KvnodeStore) -> None:
    asyncio.run(store.put("parent", {}))
    in_forked_child(lambda: asyncio.run(store.put("child", {})))
    assert asyncio.run(store.keys()) == ["child", "parent"]


async def test_no_entry_is_lost_when_a_leader_is_killed(kvnode_cluster: kvtesting.Cluster) -> None:
    store = KvnodeStore(patient(f"{kvnode_cluster.url}/key-value-failover"))
    written: list[str] = []
    busy = asyncio.Event()
    killed = asyncio.Event()

    async def write(writer: int) -> None:
        remaining = 20
        while remaining:
            key = f"{writer}-{len(written)}"
            await store.put(key, {"key": key})
            written.append(key)
            remaining -= killed.is_set()
            if len(written) >= 40:
                busy.set()

    async with asyncio.TaskGroup() as tasks:
        for writer in range(4):
            tasks.create_task(write(writer))
        await busy.wait()
        await asyncio.to_thread(kvnode_cluster.kill_leader)
        killed.set()
    assert await store.get_many(written) == [{"key": key} for key in written]


@pytest.mark.parametrize("example", examples("frameworks/key_value.md"), ids=str)
def test_documented_example(example: Example, kvnode_url: str) -> None:
    example.run(patient(kvnode_url))
