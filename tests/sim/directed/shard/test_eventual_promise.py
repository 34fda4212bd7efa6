"""Tests that acknowledged eventual writes take effect, also at a node that is cut off (invariant 11)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import (
    AsyncClient,
    AsyncOptimisticTransaction,
    AsyncSession,
    Delete,
    Increment,
    KvError,
    Put,
    SessionInvalid,
    Unavailable,
)
from kvnode import limits
from kvnode.config.settings import Eventual
from kvnode.shard.rows import Rows
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.membership.test_handoff import remove

EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL


def through(cluster: SimulatedCluster, kv: AsyncClient, name: str) -> Any:
    """Return a context in which the client sends all calls to one node."""
    pool = kv._context.executor.pool
    get = pool.get
    return patch.object(pool, "get", lambda _: get(cluster.config.cluster.members[name]))


def rows_of(cluster: SimulatedCluster, name: str = "n1") -> Rows:
    return cluster.node(name).replicas[0].machine.rows


async def put_at(cluster: SimulatedCluster, name: str, key: str, value: str = "site", **more: Any) -> Any:
    request = kv_pb2.PutRequest(key_text=key, value_text=value, consistency=EVENTUAL, **more)
    return await cluster.stub(name).Put(request, timeout=2)


async def restart(cluster: SimulatedCluster, name: str) -> None:
    cluster.nodes[name].lose_power()
    cluster.nodes[name].start()
    await asyncio.sleep(1)


async def healed(cluster: SimulatedCluster, kv: AsyncClient) -> dict[str, str]:
    """Heal the network, and return all keys once no write is pending."""
    cluster.network.heal()
    replicas = [replica for name in cluster.nodes for replica in cluster.node(name).replicas.values()]
    await cluster.until(lambda: not any(replica.pending_writes.size for replica in replicas))
    return {item.key.decode(): item.text async for item in kv.range(prefix="")}


async def read_mirror(kv: AsyncClient) -> None:
    async with kv.mirror(prefix="k"):
        pass


WAYS_TO_SEE: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "put": lambda kv: kv.put("k", "own"),
    "delete": lambda kv: kv.delete("k"),
    "delete_prefix": lambda kv: kv.delete_prefix("k"),
    "transaction": lambda kv: kv.txn().then(*[Put(key, "own") for key in "abck"]).commit(),
    "get": lambda kv: kv.get("k"),
    "get_many": lambda kv: kv.get_many(["k"]),
    "count": lambda kv: kv.count(prefix="k"),
    "session": lambda kv: kv.session().put("k", "own"),
    "mirror": read_mirror,
}


@pytest.mark.parametrize("way", WAYS_TO_SEE)
@on_simulated_cluster(shards=2)
async def test_write_at_a_cut_off_node_wins_against_what_its_client_has_seen(
    cluster: SimulatedCluster, kv: AsyncClient, way: str
) -> None:
    cluster.cut_off("n3")
    await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"k", value=b"other"), timeout=2)
    await WAYS_TO_SEE[way](kv)
    with through(cluster, kv, "n3"):
        await kv.put("k", "last", consistency="eventual")
    await asyncio.sleep(4)
    assert (await healed(cluster, kv))["k"] == "last"


@on_simulated_cluster()
async def test_stranded_write_with_a_future_timestamp_does_not_overwrite_its_successor(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A crash puts the node's clock seconds ahead."""
    await kv.get("k")
    cluster.cut_off("n3")
    await restart(cluster, "n3")
    for name in ("n3", "n1"):
        with through(cluster, kv, name):
            await kv.put("k", name, consistency="eventual")
    await asyncio.sleep(2)
    assert await healed(cluster, kv) == {"k": "n1"}


@on_simulated_cluster()
async def test_follower_counts_a_strong_write_that_it_has_received_but_not_applied(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    follower = cluster.node("n3").replicas[0]
    term = follower.raft.term
    await kv.get("k")
    index = follower.raft.log.last_index + 1
    strong = asyncio.create_task(kv.put("k", "other"))
    while follower.raft.log.last_index < index:
        await asyncio.sleep(0.00001)
    cluster.cut_off("n3")
    await strong
    await put_at(cluster, "n3", "k")
    assert follower.raft.commit < index
    assert (await healed(cluster, kv), follower.raft.term) == ({"k": "site"}, term)


@pytest.mark.parametrize(("first", "second"), [("n1", "n1"), ("n3", "n3"), ("n3", "n1"), ("n3", "n2")])
@on_simulated_cluster(shards=2)
async def test_strong_write_builds_on_the_eventual_write_directly_before_it(
    cluster: SimulatedCluster, kv: AsyncClient, first: str, second: str
) -> None:
    await kv.get("k")
    following: dict[str, Callable[[], Awaitable[object]]] = {
        "k": lambda: kv.increment("k"),
        "a": lambda: kv.txn().then(*[Increment(key) for key in "abcd"]).commit(),
        "popped": lambda: kv.pop("popped"),
    }
    for key, write in following.items():
        with through(cluster, kv, first):
            await kv.put(key, "0", consistency="eventual")
            await kv.put(key, "10", consistency="eventual")
        with through(cluster, kv, second):
            await write()
    assert await healed(cluster, kv) == {"k": "11", "a": "11", "b": "1", "c": "1", "d": "1"}


@on_simulated_cluster(shards=2)
async def test_unconditional_write_replaces_only_the_stranded_increments_that_it_has_seen(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    revision = (await kv.put("compared", "5")).revision
    cluster.cut_off("n3")
    await cluster.stub("n3").Increment(
        kv_pb2.IncrementRequest(key=b"compared", consistency=EVENTUAL), timeout=1
    )
    with through(cluster, kv, "n3"):
        for key in ("put", "deleted", "eventual", "prefix/1", "again", "txn", "a", "b", "c"):
            await kv.increment(key, consistency="eventual")
    unseen = kv_pb2.IncrementRequest(key=b"put", by=10, consistency=EVENTUAL)
    await cluster.stub("n3").Increment(unseen, timeout=1)
    with through(cluster, kv, "n1"):
        await kv.put("put", "200")
        await kv.increment("put", by=100)
        await kv.delete_many(["deleted", "again"])
        await kv.delete("eventual", consistency="eventual")
        await kv.delete_prefix("prefix/")
        await kv.txn().then(Delete("txn")).commit()
        await kv.txn().then(*map(Delete, "abc")).commit()
        await kv.compare_and_set("compared", "0", revision)
        await asyncio.sleep(4)
        await kv.increment("again", by=7)
    assert await healed(cluster, kv) == {"put": "310", "compared": "1", "again": "7"}


@on_simulated_cluster()
async def test_pop_of_a_missing_key_does_not_discard_a_later_message(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.cut_off("n3")
    assert await kv.pop("mailbox") is None
    await put_at(cluster, "n3", "mailbox")
    assert await healed(cluster, kv) == {"mailbox": "site"}


@on_simulated_cluster(shards=2)
async def test_prefix_deletion_supersedes_only_the_stranded_puts_that_its_client_has_seen(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.get("k")
    cluster.cut_off("n3")
    with through(cluster, kv, "n3"):
        for key in ("cart/1", "cart/2", "cart/3", "cart/4", "other"):
            await kv.put(key, "own", consistency="eventual")
    await put_at(cluster, "n3", "cart/unseen")
    with through(cluster, kv, "n1"):
        await kv.delete_prefix("cart/")
    with through(cluster, kv, "n3"):
        await kv.put("cart/4", "again", consistency="eventual")
    await cluster.node("n1").storage.flusher.flush()
    await restart(cluster, "n1")
    await asyncio.sleep(5)
    assert await healed(cluster, kv) == {"cart/4": "again", "cart/unseen": "site", "other": "own"}
    await cluster.until(lambda: not rows_of(cluster).archive.count)


@pytest.mark.parametrize("restarts", [False, True])
@on_simulated_cluster()
async def test_deletions_discard_only_the_writes_of_their_own_keys(
    cluster: SimulatedCluster, kv: AsyncClient, restarts: bool
) -> None:
    long = "x" * 100
    cluster.cut_off("n3")
    await kv.put("cache", "v", ttl=0.5)
    for key in ("new", "deleted", f"{long}1", f"{long}2"):
        await put_at(cluster, "n3", key)
    await kv.delete("deleted")
    await kv.delete(f"{long}2")
    await asyncio.sleep(5)
    await put_at(cluster, "n1", "created by both", "centre")
    await asyncio.sleep(1)
    await put_at(cluster, "n3", "created by both")
    assert (rows_of(cluster).tombstones, rows_of(cluster).archive.count) == (0, 3)
    for name in cluster.nodes if restarts else ():
        await cluster.node(name).storage.flusher.flush()
        await restart(cluster, name)
    await asyncio.sleep(5)
    assert await healed(cluster, kv) == dict.fromkeys(["new", "created by both", f"{long}1"], "site")
    await cluster.until(lambda: not any(rows_of(cluster, name).archive.count for name in cluster.nodes), 5)


@on_simulated_cluster()
async def test_node_that_forgets_its_commit_index_in_a_crash_still_creates_keys(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.delete("unrelated")
    await cluster.until(lambda: rows_of(cluster).archive.forgotten)
    cluster.cut_off("n3")
    await restart(cluster, "n3")
    assert cluster.node("n3").replicas[0].applied < rows_of(cluster).archive.forgotten
    await put_at(cluster, "n3", "new")
    assert await healed(cluster, kv) == {"new": "site"}


@pytest.mark.parametrize("limit", [{"tombstone_retention_s": 10}, {"tombstone_size_bytes_max": 2_000}])
@on_simulated_cluster()
async def test_write_that_outlives_the_archive_is_quarantined_after_a_warning(
    cluster: SimulatedCluster, kv: AsyncClient, limit: dict[str, Any]
) -> None:
    retention = cluster.node("n1").storage.tombstone_retention
    retention._settings = Eventual(**limit)
    replica = cluster.node("n1").replicas[0]
    cluster.cut_off("n3")
    await put_at(cluster, "n3", "key/0")
    ratios = []
    for number in range(20):
        await kv.delete(f"key/{number}")
        await asyncio.sleep(1)
        ratios.append((retention.usage(replica).ratio, rows_of(cluster).archive.forgotten))
    assert any(0.5 <= ratio < 1 and not forgotten for ratio, forgotten in ratios)
    assert retention.usage(replica) == (1.0, ("n3",))
    assert rows_of(cluster).archive.count <= 12
    assert await healed(cluster, kv) == {}
    assert [write.value for _, write in replica.machine.eventual.quarantine.writes_after(0)] == [b"site"]
    await cluster.until(lambda: retention.usage(replica) == (0.0, ()))


@on_simulated_cluster()
async def test_cut_off_node_updates_a_key_beyond_the_limits_and_across_restarts(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.cut_off("n3")
    with patch.multiple(limits, PENDING_OVERWRITTEN_MAX=4, PENDING_EVENTUAL_PER_KEY_MAX=40):
        for number in range(150):
            await put_at(cluster, "n3", "status", str(number))
            if number % 10 == 0:
                await put_at(cluster, "n3", f"order/{number}")
            if number % 23 == 0:
                await cluster.node("n3").storage.flusher.flush()
            if number % 50 == 49:
                await restart(cluster, "n3")
            await asyncio.sleep(0.05)
    orders = {f"order/{number}": "site" for number in range(0, 150, 10)}
    assert await healed(cluster, kv) == {"status": "149", **orders}


@on_simulated_cluster()
async def test_session_waits_for_the_write_that_replaces_its_coalesced_one(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.cut_off("n3")
    token = (await put_at(cluster, "n3", "status", "first")).served.session
    await put_at(cluster, "n3", "other")
    await put_at(cluster, "n3", "status", "second")
    await asyncio.sleep(1)
    pending = cluster.node("n3").replicas[0].pending_writes
    with patch.object(limits, "PENDING_OVERWRITTEN_MAX", 0):
        pending.coalesce(cluster.loop.now)
    (batch,) = pending.batches_for("n1", "", 1, 1_000, cluster.loop.now)
    cluster.node("n1").replicas[0].on_eventual(batch, cluster.loop.create_future(), cluster.loop.now)
    cluster.node("n1").storage.driver.wake(0)
    read = kv_pb2.GetRequest(key=b"status", consistency=kv_pb2.CONSISTENCY_SESSION, session=token)
    for name in ("n1", "n2"):
        with pytest.raises(grpc.RpcError):
            await cluster.stub(name).Get(read, timeout=1)
    assert await kv.get("other") is not None
    await healed(cluster, kv)
    assert (await cluster.stub("n2").Get(read, timeout=1)).value == b"second"


@pytest.mark.parametrize("name", ["n1", "n3"])
@on_simulated_cluster()
async def test_cut_off_node_hides_stored_and_pending_keys_when_their_ttl_has_ended(
    cluster: SimulatedCluster, kv: AsyncClient, name: str
) -> None:
    async def visible() -> list[str]:
        with through(cluster, kv, name):
            keys = [item.key.decode() async for item in kv.range(prefix="", consistency="eventual")]
            assert await kv.count(prefix="", consistency="eventual") == len(keys)
            assert (await kv.session().get("stored") is not None) == ("stored" in keys)
        return keys

    await kv.put("stored", "v", ttl=5)
    await asyncio.sleep(0.3)
    cluster.cut_off(name)
    await put_at(cluster, name, "pending", ttl_ms=5_000)
    await put_at(cluster, name, "later", ttl_ms=20_000)
    await asyncio.sleep(4.5)
    assert await visible() == ["later", "pending", "stored"]
    await asyncio.sleep(1)
    assert await visible() == ["later"]
    await asyncio.sleep(4)
    assert await healed(cluster, kv) == {"later": "site"}
    later = await kv.get("later")
    assert later is not None
    assert 8 < (later.ttl_remaining or 0) < 11


@on_simulated_cluster()
async def test_late_increment_with_a_ttl_deletes_nothing_early(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.get("k")
    cluster.cut_off("n3")
    with through(cluster, kv, "n3"):
        await kv.increment("shared", ttl=5, consistency="eventual")
        for _ in range(4):
            await kv.increment("sliding", ttl=5, keep_ttl=False, consistency="eventual")
            await kv.increment("window", ttl=5, consistency="eventual")
            await asyncio.sleep(2)
        found = {item.key: item.text async for item in kv.range(prefix="", consistency="eventual")}
    assert found == {b"sliding": "4", b"window": "1"}
    await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"shared", value=b"1000"), timeout=1)
    assert await healed(cluster, kv) == {"shared": "1000", "sliding": "4", "window": "1"}


@on_simulated_cluster()
async def test_write_that_keeps_a_ttl_does_not_make_its_key_permanent(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("stored", "v", ttl=5)
    await asyncio.sleep(0.3)
    cluster.cut_off("n3")
    await put_at(cluster, "n3", "pending", ttl_ms=5_000)
    for key in ("stored", "pending", "stored"):
        await put_at(cluster, "n3", key, keep_ttl=True)
    await asyncio.sleep(9)
    with through(cluster, kv, "n3"):
        assert await kv.count(prefix="", consistency="eventual") == 0
    await healed(cluster, kv)
    await asyncio.sleep(6)
    assert await kv.count(prefix="") == 0


@on_simulated_cluster()
async def test_increment_builds_on_its_clients_put_through_another_node(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.get("k")
    for key in "abcdefghij":
        with through(cluster, kv, "n3"):
            await kv.put(key, "100", consistency="eventual")
        with through(cluster, kv, "n1"):
            await kv.increment(key, consistency="eventual")
    assert set((await healed(cluster, kv)).values()) == {"101"}


@on_simulated_cluster()
async def test_stranded_write_takes_effect_before_the_eventual_writes_that_build_on_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("reset", "50")
    cluster.cut_off("n3")
    with through(cluster, kv, "n3"):
        await kv.put("stock", "100", consistency="eventual")
        await kv.put("login", "old", ttl=30, consistency="eventual")
        await kv.delete("reset", consistency="eventual")
    with through(cluster, kv, "n1"):
        for key in ("stock", "reset", "stock"):
            await kv.increment(key, consistency="eventual")
        await kv.put("login", "new", keep_ttl=True, consistency="eventual")
    await cluster.stub("n2").Increment(
        kv_pb2.IncrementRequest(key=b"stock", by=10, consistency=EVENTUAL), timeout=1
    )
    await asyncio.sleep(5)
    assert await healed(cluster, kv) == {"stock": "112", "login": "new", "reset": "1"}
    await asyncio.sleep(27)
    assert await kv.get("login") is None


DEPENDENT_WRITES: dict[str, tuple[Callable[[Any], Awaitable[object]], str | None]] = {
    "increment": (lambda kv: kv.increment("k", timeout=9), "101"),
    "expire": (lambda kv: kv.expire("k", 600, timeout=9), "100"),
    "pop": (lambda kv: kv.pop("k", timeout=9), None),
    "transaction": (lambda kv: kv.txn().then(*map(Increment, "abcdk")).commit(timeout=9), "101"),
}


@pytest.mark.parametrize("way", DEPENDENT_WRITES)
@pytest.mark.parametrize("has_cookie", [False, True])
@on_simulated_cluster(shards=2)
async def test_strong_write_waits_only_for_the_stranded_writes_of_its_own_keys(
    cluster: SimulatedCluster, kv: AsyncClient, way: str, has_cookie: bool
) -> None:
    write, expected = DEPENDENT_WRITES[way]
    await kv.get("k")
    cluster.cut_off("n3")
    client: Any = kv
    for key in ("k", "{k}replaced"):
        if has_cookie:
            response = await put_at(cluster, "n3", key, "100", session=getattr(client, "token", b""))
            client = kv.session(response.served.session)
        else:
            with through(cluster, kv, "n3"):
                await kv.put(key, "100", consistency="eventual")
    with through(cluster, kv, "n2"):
        with pytest.raises(Unavailable, match="eventual write at n3") as refused:
            await write(client)
        assert refused.value.definite
        await client.increment("{k}unrelated", timeout=0.2)
        await client.put("{k}replaced", "1", timeout=0.2)
        await client.increment("{k}replaced", timeout=0.2)
        cluster.loop.call_later(0.5, cluster.network.heal)
        await write(client)
    found = await healed(cluster, kv)
    assert (found.get("k"), found["{k}replaced"]) == (expected, "2")


@pytest.mark.parametrize("fault", ["cut off", "restarted", "no majority"])
@on_simulated_cluster()
async def test_ended_windows_of_a_counter_do_not_affect_the_current_one(
    cluster: SimulatedCluster, kv: AsyncClient, fault: str
) -> None:
    await kv.increment("hits", ttl=3)
    await asyncio.sleep(0.3)
    for name in ("n2", "n3") if fault == "no majority" else ("n3",):
        cluster.cut_off(name)
    with through(cluster, kv, "n3"):
        for _ in range(10):
            await kv.increment("hits", ttl=3, consistency="eventual")
            await asyncio.sleep(0.9)
        await asyncio.sleep(3)
        await kv.increment("hits", by=100, ttl=600, consistency="eventual")
    if fault == "restarted":
        await restart(cluster, "n3")
    assert await healed(cluster, kv) == {"hits": "100"}
    await asyncio.sleep(10)
    assert await healed(cluster, kv) == {"hits": "100"}


@on_simulated_cluster()
async def test_only_the_current_window_of_a_site_joins_that_of_the_majority(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.cut_off("n3")
    request = kv_pb2.IncrementRequest(key=b"hits", ttl_ms=8_000, consistency=EVENTUAL)
    for _ in range(3):
        await asyncio.sleep(10)
        await cluster.stub("n3").Increment(request, timeout=1)
    await kv.increment("hits", by=100, ttl=8)
    assert await healed(cluster, kv) == {"hits": "101"}


@pytest.mark.parametrize(("first", "second"), [("n1", "n3"), ("n3", "n1")])
@on_simulated_cluster()
async def test_write_keeps_a_ttl_that_only_its_client_has_seen(
    cluster: SimulatedCluster, kv: AsyncClient, first: str, second: str
) -> None:
    await kv.get("k")
    cluster.cut_off("n3")
    with through(cluster, kv, first):
        for key in ("put", "incremented", "too late"):
            await kv.put(key, "100", ttl=5, consistency="eventual")
        await kv.increment("counter", ttl=5, consistency="eventual")
    with through(cluster, kv, second):
        await kv.increment("counter", consistency="eventual")
        for _ in range(2):
            await kv.put("put", "new", keep_ttl=True, consistency="eventual")
            await kv.increment("incremented", consistency="eventual")
        await asyncio.sleep(10)
        await kv.increment("too late", consistency="eventual")
    assert await healed(cluster, kv) == {"too late": "1"}


@on_simulated_cluster()
async def test_stranded_increments_do_not_shorten_the_life_of_a_later_put(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put_many({"strong": "0", "eventual": "0"})
    await asyncio.sleep(0.3)
    cluster.cut_off("n3")
    with through(cluster, kv, "n3"):
        for key, ttl in [("new", 5), ("strong", 30), ("eventual", 5)] * 2:
            await kv.increment(key, ttl=ttl, keep_ttl=False, consistency="eventual")
    await asyncio.sleep(10)
    for key in ("new", "strong"):
        await cluster.stub("n1").Put(kv_pb2.PutRequest(key_text=key, value=b"100", ttl_ms=600_000), timeout=1)
    await put_at(cluster, "n1", "eventual", "100")
    cluster.network.heal()
    await asyncio.sleep(45)
    assert await healed(cluster, kv) == {"new": "100", "strong": "102", "eventual": "102"}


@on_simulated_cluster()
async def test_client_that_alternates_between_both_sides_keeps_its_first_and_its_recent_puts(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.get("k")
    cluster.cut_off("n3")
    for key in ["first", *["other"] * 20, "recent", "other"]:
        with through(cluster, kv, "n3"):
            await kv.put(key, "100", consistency="eventual")
        with through(cluster, kv, "n1"):
            await kv.increment("first", consistency="eventual")
            await kv.increment("recent", consistency="eventual")
    assert await healed(cluster, kv) == {"first": "123", "recent": "102", "other": "100"}


@on_simulated_cluster()
async def test_stranded_change_of_a_ttl_takes_effect_although_a_ttl_ends_meanwhile(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    for key, ttl in {"login": 5, "sliding": 5, "reset": 900, "reset and used": 900}.items():
        await kv.put(key, "100", ttl=ttl)
    await asyncio.sleep(0.3)
    cluster.cut_off("n3")
    with through(cluster, kv, "n3"):
        await kv.put("login", "renewed", ttl=900, consistency="eventual")
        await kv.increment("sliding", ttl=900, keep_ttl=False, consistency="eventual")
        await kv.increment("long", ttl=900, consistency="eventual")
        await kv.put("reset", "0", ttl=5, consistency="eventual")
        await kv.delete("reset and used", consistency="eventual")
    with through(cluster, kv, "n1"):
        await kv.put("login", "edited", keep_ttl=True, consistency="eventual")
        for key in ("reset", "reset and used", "long"):
            await kv.increment(key, ttl=5, consistency="eventual")
        await asyncio.sleep(12)
        await kv.increment("reset and used", by=7, ttl=60, consistency="eventual")
    expected = {"login": "edited", "sliding": "101", "long": "2", "reset and used": "7"}
    assert await healed(cluster, kv) == expected


@on_simulated_cluster()
async def test_forged_cookie_does_not_affect_the_other_writes_of_its_client(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    token = kv_pb2.SessionToken.FromString((await put_at(cluster, "n1", "own")).served.session)
    token.positions[0].revision = 1 << 50
    token.positions[0].origins.add(node="n3", incarnation=1 << 60, sequence=1)
    session = kv.session(token.SerializeToString())
    await session.put("own", "v", consistency="eventual")
    with suppress(KvError):
        async with session.watch(prefix="", consistency="eventual"):
            await asyncio.sleep(1)
    cluster.cut_off("n3")
    for name, key in (("n1", "twice"), ("n3", "twice"), ("n3", "strong")):
        with through(cluster, kv, name):
            await kv.put(key, name, consistency="eventual")
    await kv.put("strong", "later")
    assert await healed(cluster, kv) == {"own": "v", "twice": "n3", "strong": "later"}


@on_simulated_cluster(nodes=4)
async def test_session_whose_write_was_lost_with_a_removed_member_is_invalid(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    name = max(cluster.node("n1").core.shard_map.replicas[0])
    cluster.cut_off(name)
    session = kv.session((await put_at(cluster, name, "cart")).served.session)
    cluster.nodes[name].lose_power()
    await asyncio.sleep(5)
    await remove(cluster, name, lost=True)
    await cluster.until(
        lambda: all(name not in cluster.node(sim.name).core.shard_map.members for sim in cluster.live())
    )
    for sim in cluster.live():
        with through(cluster, kv, sim.name), pytest.raises(SessionInvalid, match=f"{name} had not"):
            await session.get("price", timeout=0.5)


@on_simulated_cluster(nodes=4, shards=1)
async def test_eventual_prefix_deletion_works_after_its_clients_write_was_lost(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("cart/1", "v")
    name = max(cluster.node("n1").core.shard_map.replicas[0])
    cluster.cut_off(name)
    with through(cluster, kv, name):
        await kv.put("cart/2", "v", consistency="eventual")
    cluster.nodes[name].lose_power()
    await asyncio.sleep(5)
    await remove(cluster, name, lost=True)
    await cluster.until(
        lambda: all(name not in cluster.node(sim.name).core.shard_map.members for sim in cluster.live())
    )
    assert await kv.delete_prefix("cart/", consistency="eventual") == 1
    assert await kv.count(prefix="cart/") == 0


@pytest.mark.parametrize("has_session", [False, True])
@on_simulated_cluster(shards=2)
async def test_transaction_that_writes_nothing_does_not_miss_a_stranded_write(
    cluster: SimulatedCluster, kv: AsyncClient, has_session: bool
) -> None:
    """The stale read is what keeps the transaction from writing, so its comparison must wait too."""

    async def check_out(transaction: AsyncOptimisticTransaction) -> None:
        if cart := await transaction.get("cart"):
            transaction.put("order", cart.value)

    cluster.cut_off("n3")
    writer = kv.session() if has_session else kv
    with through(cluster, kv, "n3"):
        await writer.put("cart", "book", consistency="eventual")
    async with await cluster.client("other") as other:
        reader = other.session(writer.token) if isinstance(writer, AsyncSession) else kv
        cluster.loop.call_later(2, cluster.network.heal)
        await reader.run_in_transaction(check_out, timeout=20)
        assert await healed(cluster, other) == {"cart": "book", "order": "book"}


async def exhaust_memory_of_deletions(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Delete keys until the leader n1 has forgotten a deletion that an absent member has not seen."""
    cluster.node("n1").storage.tombstone_retention._settings = Eventual(tombstone_retention_s=2)
    await kv.delete("other")
    await cluster.until(lambda: rows_of(cluster).archive.forgotten)
    await asyncio.sleep(1)


@on_simulated_cluster()
async def test_new_leader_reports_an_exhausted_memory_until_the_member_returns(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.cut_off("n3")
    await exhaust_memory_of_deletions(cluster, kv)
    await restart(cluster, "n1")
    await asyncio.sleep(5)
    node = cluster.node(cluster.leader().name)
    retention = node.storage.tombstone_retention
    assert retention.usage(node.replicas[0]) == (1.0, ("n3",))
    await healed(cluster, kv)
    await cluster.until(lambda: not node.replicas[0].machine.rows.archive.forced)
    assert retention.usage(node.replicas[0]) == (0.0, ())


@on_simulated_cluster()
async def test_first_write_at_a_restarted_node_is_not_quarantined(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The write is new, although all that its node knows is older than the forgotten deletions."""
    cluster.nodes["n3"].kill("the test")
    await exhaust_memory_of_deletions(cluster, kv)
    cluster.cut_off("n3")
    cluster.nodes["n3"].start()
    cluster.loop.call_later(0.2, cluster.network.heal)
    await put_at(cluster, "n3", "new")
    assert await healed(cluster, kv) == {"new": "site"}
