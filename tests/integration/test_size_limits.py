"""Tests the largest keys and values on real nodes, through every path that stores or sends them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvclient
from kvapi.v1 import kv_pb2
from kvclient import KEY_SIZE_BYTES_MAX, VALUE_SIZE_BYTES_MAX, ChangeKind, Get, Key, Put, errors
from kvcommon.hashing import shard_of
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.restored import create_replacement_cluster, read_all, restore
from tests.support.secured import kvctl

SHARDS = 2
SETTINGS = {**harness.SMALL_STORAGE, **harness.EARLY_SNAPSHOTS}
TAGS = [next(tag for tag in "abcdefgh" if shard_of(tag.encode(), SHARDS) == shard) for shard in range(SHARDS)]


def longest(prefix: str, number: int = 0) -> bytes:
    """Return a key of the largest size, which differs from its siblings only at its end.

    It is filled with a byte that takes four characters in an error message.
    """
    return prefix.encode().ljust(KEY_SIZE_BYTES_MAX - 4, b"\x80") + b"%04d" % number


def largest(seed: int) -> bytes:
    """Return a value of the largest size."""
    return random.Random(seed).randbytes(VALUE_SIZE_BYTES_MAX)


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Playground]:
    """Run a cluster whose memtables are so small that a large value is flushed at once."""
    with start_cluster(shards=SHARDS, settings=SETTINGS) as cluster:
        yield cluster


async def test_range_pages_fit_the_default_message_limit_of_grpc(
    cluster: Playground, client: kvclient.AsyncClient
) -> None:
    rows = {longest("range/", n): largest(n) if n < 4 else b"small" for n in range(40)}
    prefix = longest("range/")[:-4]
    await client.put_many(rows)
    assert [(item.key, item.value) async for item in client.range(prefix=prefix)] == list(rows.items())
    backwards = client.range(prefix=prefix, reverse=True, keys_only=True)
    assert [item.key async for item in backwards] == list(rows)[::-1]
    async with harness.connect_node(cluster.endpoints[0]) as node:
        page = await node.kv.Range(kv_pb2.RangeRequest(prefix=prefix), timeout=30)
    assert page.next_page_token == page.items[-1].key
    assert page.ByteSize() < 4 * 1024 * 1024
    assert await client.count(prefix=prefix) == 40
    assert await client.delete_prefix(prefix) == 40
    assert await client.count(prefix="range/") == 0


async def test_watch_reports_a_swap_and_an_expiry(client: kvclient.AsyncClient) -> None:
    key = longest("watch/")
    await client.put(key, largest(0), consistency="eventual")
    await harness.until_async(lambda: client.exists(key))
    async with client.watch(key, with_previous=True) as watch:
        assert await client.txn().if_(Key(key).value == largest(0)).then(Put(key, largest(1))).commit()
        swapped = await watch.next(harness.CONVERGENCE_TIMEOUT_S)
        assert (swapped.key, swapped.kv.value, swapped.previous.value) == (key, largest(1), largest(0))
        assert await client.expire(key, 0.1)
        kinds = [(await watch.next(harness.CONVERGENCE_TIMEOUT_S)).kind for _ in range(2)]
    assert kinds == [ChangeKind.PUT, ChangeKind.DELETE]


async def test_transaction_writes_and_reads_a_largest_value_in_two_shards(
    client: kvclient.AsyncClient,
) -> None:
    first, second = (longest(f"txn/{{{tag}}}") for tag in TAGS)
    writing = client.txn().if_(Key(first).revision == 0).then(Put(first, largest(1)), Put(second, largest(2)))
    assert await writing.commit()
    read = await client.txn().then(Get(first), Get(second)).commit()
    assert [found.value for found in read.results] == [largest(1), largest(2)]
    assert await client.pop(first) is not None


async def test_lock_with_the_longest_name_excludes_others(client: kvclient.AsyncClient) -> None:
    name = "n" * (KEY_SIZE_BYTES_MAX - len("lock/{}/") - 16)
    async with client.lock(name, value=largest(0)):
        with pytest.raises(errors.LockTimeout) as timeout:
            await client.lock(name, wait_timeout=0.1).__aenter__()
    assert len(str(timeout.value)) < 1000
    with pytest.raises(errors.InvalidArgument, match="4097 bytes"):
        await client.lock(name + "n").__aenter__()


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
async def test_errors_about_long_keys_fit_the_trailers(cluster: Playground, transport: str) -> None:
    key = longest(f"errors/{transport}")
    async with kvclient.connect(harness.uri(cluster, transport=transport)) as kv:
        await kv.put(key, "text")
        with pytest.raises(errors.NotANumber) as not_a_number:
            await kv.increment(key)
        with pytest.raises(errors.CompareFailed) as compare_failed:
            await kv.put(key, "other", if_revision=0)
        with pytest.raises(errors.InvalidArgument, match="twice") as invalid:
            await kv.txn().then(Put(key, "1"), Put(key, "2")).commit()
    for caught in (not_a_number, compare_failed, invalid):
        assert len(str(caught.value)) < 1500


async def test_rows_survive_snapshot_restart_backup_and_export(tmp_path: Path) -> None:
    """While n3 is down, the other nodes write and flush more entries than their logs retain."""
    backup = tmp_path / "backup"
    exported = tmp_path / "export.jsonl"
    # JSON escapes each byte of the second value as six characters.
    large = {longest(f"{{{TAGS[0]}}}"): largest(0), longest(f"{{{TAGS[1]}}}"): b"\1" * VALUE_SIZE_BYTES_MAX}
    with start_cluster(directory=tmp_path / "old", shards=SHARDS, settings=SETTINGS) as old:
        async with harness.connect(old) as kv:
            await asyncio.to_thread(old.kill, "n3")
            await kv.put_many({longest("small/", number): "1" for number in range(200)})
            await kv.put(longest("expires"), "1", ttl=5000)
            await kv.delete(longest("small/", 7))
            for _ in range(2):
                await kv.put_many(large)
            saved = await read_all(kv)
            assert len(saved) == 202
            await asyncio.to_thread(old.start, "n3")
            await asyncio.to_thread(harness.await_log, old, "n3", "snapshot installed")
            await asyncio.to_thread(harness.await_agreement, old)
            await asyncio.to_thread(old.kill, "n3")
            await asyncio.to_thread(old.start, "n3")
            await asyncio.to_thread(harness.await_agreement, old)
        async with harness.connect_node(old.node("n3").address) as node:
            for key, (value, _, _) in saved.items():
                request = kv_pb2.GetRequest(key=key, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
                assert (await node.kv.Get(request, timeout=30)).value == value
        kvctl(old, "backup", backup)
        kvctl(old, "export", "{", exported)
    restore(backup, new := create_replacement_cluster(old, "new", 3))
    with new:
        async with harness.connect(new, 60) as kv:
            assert await read_all(kv) == saved
            assert await kv.delete_prefix("{") == 2
            kvctl(new, "import", exported)
            assert {item.key: item.value async for item in kv.range(prefix="{")} == large
