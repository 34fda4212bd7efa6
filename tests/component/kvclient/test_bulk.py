"""Tests the bulk operations, JSON values and reverse ranges."""

from __future__ import annotations

import datetime
from collections.abc import AsyncIterator, Iterator

import pytest

import kvclient
from kvclient import errors
from kvclient._async.bulk import BATCH_OPERATIONS_MAX
from tests.support.fake_cluster import NO_SPACE, FakeCluster, running_cluster

COUNT = 2 * BATCH_OPERATIONS_MAX + 5


def pairs(count: int = COUNT) -> Iterator[tuple[str, str]]:
    """Return `count` key-value pairs in key order. Each value is the pair's index."""
    return ((f"k{number:04}", str(number)) for number in range(count))


async def async_pairs(count: int) -> AsyncIterator[tuple[str, str]]:
    """Yield `pairs(count)` asynchronously."""
    for pair in pairs(count):
        yield pair


async def test_put_many_accepts_mappings_iterables_and_async_iterables(cluster: FakeCluster) -> None:
    async with kvclient.connect(f"kv://{cluster.endpoints}?timeout=60") as kv:
        assert await kv.put_many({"a": "1", b"b": b"2"}) == 2
        assert await kv.put_many(pairs()) == COUNT == await kv.count(prefix="k")
        assert await kv.put_many(async_pairs(3), consistency="eventual") == 3
        assert await kv.put_many([]) == 0


async def test_put_many_error_reports_the_position_to_resume_from(cluster: FakeCluster) -> None:
    """The position is that of the first failed item.

    All earlier items are written, and no further batch is read from the source.
    """
    taken: list[str] = []

    def source() -> Iterator[tuple[str, str]]:
        for key, value in pairs():
            taken.append(key)
            yield key, value

    for node in cluster.nodes.values():
        for failing in (b"k1500", b"k1003"):
            node.refusals.append((lambda kind, key, failing=failing: key == failing, NO_SPACE))  # type: ignore[misc]
    async with kvclient.connect(f"kv://{cluster.endpoints}?timeout=60") as kv:
        with pytest.raises(errors.NoSpace) as caught:
            await kv.put_many(source())
        assert (caught.value.position, caught.value.key) == (1_003, b"k1003")
        assert len(taken) == 2 * BATCH_OPERATIONS_MAX
        assert await kv.count(end="k1003") == 1_003
        for node in cluster.nodes.values():
            node.refusals.clear()
        rest = list(pairs())[caught.value.position :]
        assert await kv.put_many(rest) == COUNT - 1_003
        assert await kv.count() == COUNT


async def test_put_many_writes_all_items_before_an_invalid_item_or_source_error(cluster: FakeCluster) -> None:
    """An invalid item is reported with its position. An exception from the source propagates unchanged."""

    def failing_source() -> Iterator[tuple[str, str]]:
        yield from pairs(3)
        raise ZeroDivisionError

    async with kvclient.connect(cluster.uri) as kv:
        for wrong in ("ab", ("k",), ("", "empty key"), None):
            with pytest.raises(errors.InvalidArgument) as caught:
                await kv.put_many([("w1", "1"), ("w2", "2"), wrong, ("w3", "3")])  # type: ignore[list-item]
            assert caught.value.position == 2
        assert [item.key async for item in kv.range(prefix="w")] == [b"w1", b"w2"]
        with pytest.raises(ZeroDivisionError):
            await kv.put_many(failing_source())
        assert await kv.count(prefix="k") == 3
        with pytest.raises(errors.InvalidArgument, match=r"items: expected .*, got int"):
            await kv.put_many(7)  # type: ignore[arg-type]


async def test_put_many_reports_position_zero_when_the_cluster_is_unreachable() -> None:
    async with FakeCluster(nodes=1) as cluster:
        endpoints = cluster.endpoints
    kv = kvclient.connect(f"kv://{endpoints}?timeout=0.2")
    with pytest.raises(errors.KvError) as caught:
        await kv.put_many(pairs(3))
    assert caught.value.position == 0
    await kv.close()


async def test_get_many_returns_every_key_as_it_was_given(cluster: FakeCluster) -> None:
    """Missing keys map to None, and a failed read raises its error."""
    async with kvclient.connect(cluster.uri) as kv:
        await kv.put_many({"a": "1", "b": "2"})
        found = await kv.get_many(["a", b"b", "none", "a"])
        assert {key: value and value.text for key, value in found.items()} == {
            "a": "1",
            b"b": "2",
            "none": None,
        }
        assert await kv.get_many([]) == {}
        with pytest.raises(errors.InvalidArgument, match="one key"):
            await kv.get_many("ab")
        for node in cluster.nodes.values():
            node.refusals.append((lambda kind, key: key == b"b", NO_SPACE))
        with pytest.raises(errors.NoSpace):
            await kv.get_many(["a", "b"])


async def test_get_default_and_exists_distinguish_missing_keys_from_empty_values(
    cluster: FakeCluster,
) -> None:
    async with kvclient.connect(cluster.uri) as kv:
        await kv.put("empty", "")
        assert (await kv.exists("empty"), await kv.exists("none")) == (True, False)
        assert await kv.get("none", default="x") == "x"
        value = await kv.get("empty", default=None)
        assert value is not None
        assert value.value == b""


async def test_delete_prefix_deletes_matching_keys_and_returns_their_count(cluster: FakeCluster) -> None:
    """The keys fill more than one page. An empty prefix requires `all_keys=True`."""
    async with kvclient.connect(f"kv://{cluster.endpoints}?timeout=60") as kv:
        await kv.put_many([*pairs(1_005), ("other", "1")])
        assert await kv.delete_prefix("k") == 1_005
        assert await kv.delete_prefix("k") == 0
        assert [item.key async for item in kv.range()] == [b"other"]
        for wrong in (
            {"prefix": ""},
            {"prefix": "o", "all_keys": True},
        ):
            with pytest.raises(errors.InvalidArgument, match="prefix"):
                await kv.delete_prefix(**wrong)
        with pytest.raises(errors.InvalidArgument, match="prefix"):
            await kv.delete_prefix(None, all_keys=True)  # type: ignore[arg-type]
        with pytest.raises(errors.InvalidArgument, match="all_keys"):
            await kv.delete_prefix("", all_keys="false")  # type: ignore[arg-type]
        assert await kv.delete_prefix("", all_keys=True) == 1


async def test_json_values_round_trip_and_decoding_errors_name_the_key(cluster: FakeCluster) -> None:
    """The test covers single writes, batches and bulk operations. JSON null is a valid document."""
    documents = {"one": {"name": "Zoë", "tags": [1, None]}, "null": None, "text": "x"}
    async with kvclient.connect(cluster.uri) as kv:
        await kv.put("one", json=documents["one"])
        await kv.batch().put("null", json=None).run()
        assert await kv.put_many({"text": "x"}, as_json=True) == 1
        found = await kv.get_many(documents)
        assert {key: value.json() for key, value in found.items() if value is not None} == documents
        assert {item.key.decode(): item.json() async for item in kv.range()} == documents
        await kv.put("plain", b"\xff{")
        read = [
            await kv.get("plain"),
            (await kv.get_result("plain")).value,
            (await kv.batch().get("plain").run())[0],
        ]
        read += (await kv.txn().then(kvclient.Get("plain")).commit()).results
        for value in read:
            assert isinstance(value, kvclient.Value)
            with pytest.raises(errors.InvalidJson, match="key 'plain': the value is not valid JSON"):
                value.json()
        for wrong in (datetime.date(2026, 1, 1), float("nan"), {"\ud800"}):
            with pytest.raises(errors.InvalidArgument, match="json: cannot be encoded"):
                await kv.put("k", json=wrong)
        for arguments in ({}, {"value": "x", "json": "x"}):
            with pytest.raises(errors.InvalidArgument, match=r"value: (is missing|cannot be given)"):
                await kv.put("k", **arguments)


async def test_reverse_range_spans_pages_and_respects_its_limit(cluster: FakeCluster) -> None:
    async with kvclient.connect(f"kv://{cluster.endpoints}?timeout=60") as kv:
        await kv.put_many(pairs(1_100))
        keys = [item.key async for item in kv.range(prefix="k", reverse=True, keys_only=True)]
        assert keys == [f"k{number:04}".encode() for number in reversed(range(1_100))]
        assert [item.text async for item in kv.range(end="k0500", limit=2, reverse=True)] == ["499", "498"]
        with pytest.raises(errors.InvalidArgument, match="reverse"):
            kv.range(reverse=1)  # type: ignore[arg-type]


def test_blocking_client_supports_bulk_operations() -> None:
    """The blocking client accepts only synchronous iterables."""
    with (
        running_cluster() as (cluster, _),
        kvclient.connect_sync(f"kv://{cluster.endpoints}?timeout=60") as kv,
    ):
        assert kv.put_many(pairs()) == COUNT
        found = kv.get_many(["k0001", "none"])
        assert [value and value.json() for value in found.values()] == [1, None]
        assert [item.text for item in kv.range(limit=2, reverse=True)] == [str(COUNT - 1), str(COUNT - 2)]
        assert kv.delete_prefix("k") == COUNT
        with pytest.raises(errors.InvalidArgument, match="items"):
            kv.put_many(async_pairs(1))  # type: ignore[arg-type]
