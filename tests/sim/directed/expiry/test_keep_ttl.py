"""Tests SDK writes that keep a key's TTL or lease (invariant 19) on a simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, AsyncOptimisticTransaction, Increment, Put, errors
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster

Write = Callable[..., Awaitable[Any]]
OTHER_SHARDS = [Put(f"other/{number}", "") for number in range(8)]


def writes_of(kv: AsyncClient) -> dict[str, Write]:
    """Return every way to change a key's value from "1" to "2".

    Each function takes the key and the expiry options.
    """

    async def revision(key: str) -> int:
        return (await kv.get(key)).revision

    async def compare_and_set(key: str, **options: Any) -> None:
        await kv.compare_and_set(key, "2", await revision(key), **options)

    async def conditional_put(key: str, **options: Any) -> None:
        await kv.put(key, "2", if_revision=await revision(key), **options)

    async def conditional_batch(key: str, **options: Any) -> None:
        await kv.batch().put(key, "2", if_revision=await revision(key), **options).run()

    async def read_and_put(key: str, **options: Any) -> None:
        async with kv.transaction() as t:
            await t.get(key)
            t.put(key, "2", **options)

    async def blind_put(key: str, **options: Any) -> None:
        async with kv.transaction() as t:
            t.put(key, "2", **options)

    async def add(key: str, **options: Any) -> None:
        async with kv.transaction() as t:
            t.increment(key, **options)

    return {
        "plain put": lambda key, **options: kv.put(key, "2", **options),
        "plain eventual put": lambda key, **options: kv.put(key, "2", consistency="eventual", **options),
        "plain eventual put, 2 acks": lambda key, **options: kv.put(
            key, "2", consistency="eventual", acks=2, **options
        ),
        "plain put_many": lambda key, **options: kv.put_many({key: "2"}, **options),
        "plain batch put": lambda key, **options: kv.batch().put(key, "2", **options).get("other/0").run(),
        "plain Put": lambda key, **options: kv.txn().then(Put(key, "2", **options)).commit(),
        "plain Put, two phases": lambda key, **options: (
            kv.txn().then(Put(key, "2", **options), *OTHER_SHARDS).commit()
        ),
        "plain t.put": blind_put,
        "compare_and_set": compare_and_set,
        "put if_revision": conditional_put,
        "batch put if_revision": conditional_batch,
        "t.put after t.get": read_and_put,
        "increment": kv.increment,
        "eventual increment": lambda key, **options: kv.increment(key, consistency="eventual", **options),
        "batch increment": lambda key, **options: kv.batch().increment(key, **options).run(),
        "Increment": lambda key, **options: kv.txn().then(Increment(key, **options), *OTHER_SHARDS).commit(),
        "t.increment": add,
    }


async def ttls_of(kv: AsyncClient, keys: Any, consistency: Any = "strong") -> dict[str, int | None]:
    """Return the TTL of each key, rounded to hundreds of seconds."""
    found = await kv.get_many(keys, consistency=consistency)
    return {key: value.ttl_remaining and round(value.ttl_remaining, -2) for key, value in found.items()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "options", "after_plain", "after_others"),
    [
        (100, {}, None, 100),
        (100, {"keep_ttl": True}, 100, 100),
        (100, {"keep_ttl": False}, None, None),
        (100, {"keep_ttl": False, "ttl": 500}, 500, 500),
        (100, {"keep_ttl": True, "ttl": 500}, 100, 100),
        (None, {"keep_ttl": True, "ttl": 500}, 500, 500),
        (None, {"keep_ttl": True}, None, None),
    ],
)
@on_simulated_cluster(shards=2)
async def test_every_write_accepts_ttl_and_keep_ttl(
    cluster: SimulatedCluster, kv: AsyncClient, before: Any, options: Any, after_plain: Any, after_others: Any
) -> None:
    """By default, a write that depends on the old value keeps the TTL, and a blind write removes it."""
    writes = writes_of(kv)
    await kv.put_many(dict.fromkeys(writes, "1"), ttl=before)
    await asyncio.sleep(0.3)
    for key, write in writes.items():
        await write(key, **options)
    await asyncio.sleep(0.3)
    assert {value.text for value in (await kv.get_many(writes)).values()} == {"2"}
    assert await ttls_of(kv, writes) == {
        key: after_plain if key.startswith("plain") else after_others for key in writes
    }


@on_simulated_cluster(shards=2)
async def test_ttl_alone_replaces_the_old_one_except_in_increments(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A conditional write with `ttl` refreshes a session, but an increment must not extend a time window."""
    writes = writes_of(kv)
    await kv.put_many(dict.fromkeys(writes, "1"), ttl=100)
    await asyncio.sleep(0.3)
    for key, write in writes.items():
        await write(key, ttl=500)
    await asyncio.sleep(0.3)
    assert await ttls_of(kv, writes) == {key: 100 if "ncrement" in key else 500 for key in writes}


@on_simulated_cluster(shards=2)
async def test_kept_expiry_time_is_exact_on_every_replica(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The stored expiry time does not change, even for a forwarded write, and watchers see the expiry."""

    def stored() -> list[int]:
        machines = [
            replica.machine for name in cluster.nodes for replica in cluster.node(name).replicas.values()
        ]
        return [version.expires for machine in machines if (version := machine.rows.version(b"k"))]

    await kv.put("k", "1", ttl=5)
    await asyncio.sleep(0.3)
    before = stored()
    for write in writes_of(kv).values():
        await write("k", keep_ttl=True)
        await asyncio.sleep(0.1)
    await cluster.stub("n3").Put(kv_pb2.PutRequest(key_text="k", value_text="forwarded", keep_ttl=True))
    await asyncio.sleep(0.3)
    assert stored() == before == [before[0]] * 3
    async with kv.watch("k", kinds="delete") as deletions:
        assert (await deletions.next()).cause == "expired"


@on_simulated_cluster(shards=2)
async def test_key_that_keeps_its_lease_is_deleted_with_the_lease(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """`compare_and_set` can also attach a key to a lease."""
    writes = writes_of(kv)
    async with kv.lease(30) as lease:
        for key in writes:
            await kv.compare_and_set(key, "1", 0, lease=lease)
        await asyncio.sleep(0.3)
        for key, write in writes.items():
            await write(key, keep_ttl=True)
        await asyncio.sleep(0.3)
        assert {value.text for value in (await kv.get_many(writes)).values()} == {"2"}
    await asyncio.sleep(0.3)
    assert await kv.get_many(writes) == dict.fromkeys(writes)


@on_simulated_cluster()
async def test_tentative_value_shows_the_ttl_that_it_will_have(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The accepting node is partitioned, and restarts before the writes reach the log."""
    await kv.put_many({"kept": "1", "removed": "1"}, ttl=1_000)
    await asyncio.sleep(0.3)
    cluster.cut_off("n3")
    stub = cluster.stub("n3")
    eventual = kv_pb2.CONSISTENCY_EVENTUAL
    await stub.Put(kv_pb2.PutRequest(key=b"kept", value=b"2", consistency=eventual, keep_ttl=True))
    await stub.Increment(kv_pb2.IncrementRequest(key=b"removed", consistency=eventual, keep_ttl=False))
    responses = [
        await stub.Get(kv_pb2.GetRequest(key=key, consistency=eventual)) for key in (b"kept", b"removed")
    ]
    assert [(response.tentative, response.HasField("ttl_ms")) for response in responses] == [
        (True, True),
        (True, False),
    ]
    cluster.nodes["n3"].kill()
    cluster.nodes["n3"].start()
    cluster.network.heal()
    await cluster.until(lambda: cluster.node("n1").replicas[0].machine.rows.version(b"removed").value == b"2")
    assert (await kv.get("kept")).text == "2"
    assert await ttls_of(kv, ["kept", "removed"]) == {"kept": 1_000, "removed": None}


@on_simulated_cluster()
async def test_transaction_keeps_the_ttl_set_by_its_own_earlier_write(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The SDK sends only the last write of a key, but the result equals that of all writes in order."""
    keys = ["given", "removed", "deleted", "twice", "replaced", "added"]
    await kv.put_many(dict.fromkeys(keys, "1"), ttl=100)

    async def body(t: AsyncOptimisticTransaction) -> None:
        t.put("given", "2", ttl=500)
        t.put("removed", "2")
        t.put("replaced", "2", ttl=500)
        t.increment("added", ttl=500, keep_ttl=False)
        for key in keys[:4]:
            await t.get(key)
        t.delete("deleted")
        t.put("twice", "2")
        for key in keys[:5]:
            t.put(key, "3")
        t.increment("added")

    await kv.run_in_transaction(body)
    assert list((await ttls_of(kv, keys)).values()) == [500, None, None, 100, None, 500]


@on_simulated_cluster(nodes=1)
async def test_non_boolean_keep_ttl_is_rejected(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """`keep_ttl=60` is a likely typo for `ttl=60`, and would leave a new key without a TTL."""
    await kv.put("k", "1")
    for write in writes_of(kv).values():
        with pytest.raises(errors.InvalidArgument, match="keep_ttl: 60 is neither True nor False"):
            await write("k", keep_ttl=60)
