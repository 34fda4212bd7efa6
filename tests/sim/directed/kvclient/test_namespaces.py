"""Tests that a namespace prefixes the keys of requests, strips those of results, and hides all others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvclient import KEY_SIZE_BYTES_MAX, AsyncClient, Delete, Expire, Get, Increment, Key, Put, Range, errors
from kvcommon.hashing import shard_of
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster

OUTSIDE = dict.fromkeys((b"a", b"app", b"app.", b"app0", b"b", b"k", b"n", b"z"), b"outside")
"""The neighbors of the namespace "app/", and the keys that the tests use inside it."""


async def contents(kv: AsyncClient, **bounds: Any) -> dict[bytes, bytes]:
    return {item.key: item.value async for item in kv.range(**bounds)}


@asynccontextmanager
async def surrounded(kv: AsyncClient) -> AsyncIterator[AsyncClient]:
    """Yield a namespace among other keys, and check at the end that nothing outside it was written."""
    await kv.put_many(OUTSIDE)
    async with kv.watch(end="app/") as below, kv.watch(start="app0") as above:
        yield kv.namespace("app/")
        assert (await below.next(wait_timeout=1), await above.next(wait_timeout=1)) == (None, None)


@on_simulated_cluster(shards=4)
async def test_operations_on_single_keys(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with surrounded(kv) as app:
        assert not await app.exists("k")
        await app.compare_and_set("k", "2", (await app.put("k", "1")).revision)
        assert ((await app.get("k")).key, (await app.get_result("k")).value.key) == (b"k", b"k")
        assert (await kv.get("app/k")).text == "2"
        assert (await app.locate("k")).shard == shard_of(b"app/k", 4) != shard_of(b"k", 4)
        assert [await app.expire("k", 50), await app.touch("k", 60), await app.persist("k")] == [True] * 3
        assert (await app.increment("n")).value == 1
        assert (await app.pop("n")).key == b"n"
        assert await app.delete("k")
        written = await app.put("{q}/", "v", sequential=True)
        assert await contents(app) == {written.key: b"v"}
        eventual = await app.put("k", "3", consistency="eventual")
        await asyncio.sleep(1)
        assert (await app.write_status(eventual.operation_id)).key in (b"k", b"")


@on_simulated_cluster(shards=4)
async def test_key_that_starts_with_the_prefix_keeps_it(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    app = kv.namespace("app/")
    await app.put("app/k", "v")
    async with app.transaction() as t:
        keys = [(await t.get("app/k")).key, (await app.get("app/k")).key, *await contents(app)]
    keys.append((await app.txn().then(Get("app/k")).commit()).results[0].key)
    assert (keys, await contents(kv)) == ([b"app/k"] * 4, {b"app/app/k": b"v"})


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@on_simulated_cluster(shards=4)
async def test_operations_on_many_keys(cluster: SimulatedCluster, kv: AsyncClient, consistency: Any) -> None:
    async with surrounded(kv) as app:
        await app.put_many({"a": "1", "b": "2", "z": "3"})
        assert [value.key for value in (await app.get_many(["a", "b"])).values()] == [b"a", b"b"]
        found, *_ = await app.batch().get("z").put("k", "4").increment("n").delete("a").run()
        assert (found.key, found.text) == (b"z", "3")
        assert await app.delete_many(["b"]) == 1
        assert await app.delete_prefix("z", consistency=consistency) == 1
        await asyncio.sleep(1)
        assert await contents(app) == {b"k": b"4", b"n": b"1"}
        with pytest.raises(errors.InvalidArgument, match="all_keys"):
            await app.delete_prefix("")
        assert await app.delete_prefix("", all_keys=True, consistency=consistency) == 2
    assert await contents(kv) == OUTSIDE


@pytest.mark.parametrize(
    ("bounds", "keys"),
    [
        ({}, [b"\0", b"a", b"b", b"b2", b"\xff"]),
        ({"prefix": "b"}, [b"b", b"b2"]),
        ({"start": "b"}, [b"b", b"b2", b"\xff"]),
        ({"end": "b"}, [b"\0", b"a"]),
        ({"end": b"\0"}, []),
        ({"prefix": "b", "start": "b1", "end": "c"}, [b"b2"]),
    ],
)
@on_simulated_cluster(shards=4)
async def test_ranges_end_at_the_borders_of_the_namespace(
    cluster: SimulatedCluster, kv: AsyncClient, bounds: Any, keys: list[bytes]
) -> None:
    """The key that equals the prefix is outside too, because it would be the empty key."""
    await kv.put("app/", "outside")
    async with surrounded(kv) as app:
        await app.put_many(dict.fromkeys((b"\0", b"a", b"b", b"b2", b"\xff"), "inside"))
        assert list(await contents(app, **bounds)) == keys
        assert list(await contents(app, reverse=True, **bounds)) == keys[::-1]
        assert await app.count(**bounds) == len(keys)
        async with app.watch(snapshot=True, **{"prefix": "", **bounds}) as watch:
            assert sorted([(await watch.next()).key for _ in keys]) == keys
            assert await watch.next(wait_timeout=1) is None


@on_simulated_cluster(shards=4)
async def test_transactions(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await kv.put("app/", "outside")
    async with surrounded(kv) as app:
        await app.put_many({"a": "1", "b": "2"})
        txn = app.txn().if_(Key("a").value == "1", Key("k").absent())
        txn.then(
            Range(prefix=""), Put("{q}", "v", sequential=True), Increment("n"), Delete("b"), Expire("a", 9)
        )
        page, written, *_ = (await txn.commit()).results
        assert [item.key for item in page.items] == [b"a", b"b"]

        async def add_one(t: Any) -> None:
            t.put("n", json=(await t.get("n")).json() + 1)

        await asyncio.gather(*(app.run_in_transaction(add_one) for _ in range(5)))
        assert await contents(app) == {b"a": b"1", b"n": b"6", written.key: b"v"}


@on_simulated_cluster(shards=4)
async def test_watches_mirrors_and_sessions(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with surrounded(kv) as app:
        session = app.session()
        await session.put("k", "1")
        async with session.watch("k", with_previous=True) as watch, app.mirror("") as mirror:
            await kv.session().namespace("ap").namespace("p/").put("k", "2")
            change = await watch.next()
            await mirror.wait_for(lambda: mirror["k"].text == "2")
            assert (change.key, change.previous.key, list(mirror), mirror["k"].key) == (
                b"k",
                b"k",
                [b"k"],
                b"k",
            )


@on_simulated_cluster(shards=4)
async def test_lease_works_in_any_namespace(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with kv.lease() as outer:
        await kv.put("outer", "", lease=outer)
        async with surrounded(kv) as app, kv.namespace("other/").lease() as lease:
            await app.put("k", "", lease=lease)
            await app.batch().put("a", "", lease=lease).run()
            await app.txn().then(Put("b", "", lease=lease)).commit()
            assert {key async for status in app.list_leases() for key in status.keys} == {b"a", b"b", b"k"}
            assert all([status.keys async for status in app.list_leases()])
    assert await contents(app) == {}
    async with app.lease() as lease:
        await app.put("k", "", lease=await lease.id_for("k"))


@on_simulated_cluster(shards=4)
async def test_locks_of_one_name_are_independent_in_different_namespaces(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with kv.lock("job"), surrounded(kv) as app, app.lock("job", wait_timeout=0) as lock:
        assert not await kv.namespace("app/").lock("job").acquire(wait_timeout=1)
        [entry] = await app.lock_queue("job")
        assert (entry.key[:11], entry.revision) == (b"lock/{job}/", lock.fencing_token)
        for keyspace in (kv, app, app.namespace("inner/")):
            assert await keyspace.txn().if_(lock.is_owner()).commit()
        async with app.semaphore("slots", 2), app.election("chief") as election:
            await election.campaign("me")
            assert (await election.leader()).key.startswith(b"lock/{chief}/")
            assert (await anext(election.observe())).text == "me"
        await asyncio.gather(app.barrier("start", 2), app.barrier("start", 2))


@on_simulated_cluster(shards=4)
async def test_tag_in_the_prefix_puts_all_keys_into_one_shard(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    tenant = kv.namespace("{tenant}/")
    assert len({(await tenant.locate(key)).shard for key in ("a", "b", "c", "{x}", "{y}")}) == 1
    async with tenant.lock("job"):
        assert await tenant.lock("job").locked()


@on_simulated_cluster()
async def test_closing_a_view_leaves_its_client_open(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with kv.namespace("app/") as app:
        await app.put("k", "v")
    assert await contents(kv) == {b"app/k": b"v"}
    await kv.close()
    with pytest.raises(errors.ClientClosed):
        await app.get("k")


@on_simulated_cluster()
async def test_invalid_prefixes_and_keys_are_rejected(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    for prefix in ("", None, "a{", "a{}/", "x" * KEY_SIZE_BYTES_MAX):
        with pytest.raises(errors.InvalidArgument, match=r"^namespace: "):
            kv.namespace(prefix)
    app = kv.namespace("app/")
    with pytest.raises(errors.InvalidArgument, match="has 0 bytes"):
        await app.put("", "v")
    with pytest.raises(errors.InvalidArgument, match="together with its namespace b'app/'"):
        await app.put("k" * (KEY_SIZE_BYTES_MAX - 3), "v")
