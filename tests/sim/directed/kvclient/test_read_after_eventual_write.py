"""Tests that strong reads return their own client's or session's eventual writes, or else fail."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import (
    AsyncClient,
    Consistency,
    Delete,
    Get,
    OutcomeUnknown,
    Put,
    Range,
    Unavailable,
    UnknownCount,
    Value,
)
from kvclient._requests import delete_call, delete_prefix_call
from kvclient._session import _PRUNED_FROM, NAMED_IN_RANGES_MAX
from kvnode.routing.own_writes import DELETE_WAIT_MAX
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.kvclient.test_independence import key_in, locked, repeating
from tests.sim.network import LinkQuality

PROMPT_S = 0.5
OUTAGE_S = 3.0


async def _get_many(kv: AsyncClient, key: str) -> bool:
    return all((await kv.get_many([key], consistency="strong")).values())


async def _txn_get(kv: AsyncClient, key: str) -> Any:
    return (await kv.txn().then(Get(key)).commit()).results[0]


async def _txn_range(kv: AsyncClient, key: str) -> Any:
    return (await kv.txn().then(Range(prefix=key)).commit()).results[0].items


async def _run_in_transaction(kv: AsyncClient, key: str) -> bool:
    async def body(txn: Any) -> bool:
        assert await txn.get(key)
        return True

    return await kv.run_in_transaction(body)


async def _mirror(kv: AsyncClient, key: str) -> bool:
    async with kv.mirror(key, consistency="strong") as mirror:
        return len(mirror) > 0


async def _txn_range_with_write(kv: AsyncClient, key: str) -> Any:
    return (await kv.txn().then(Range(prefix=key), Put("other", "v")).commit()).results[0].items


READS: dict[str, Callable[[AsyncClient, str], Awaitable[Any]]] = {
    "get": lambda kv, key: kv.get(key, consistency="strong"),
    "get_many": _get_many,
    "count": lambda kv, key: kv.count(prefix=key, consistency="strong"),
    "get in a transaction": _txn_get,
    "range in a transaction": _txn_range,
    "range in a transaction that writes": _txn_range_with_write,
    "mirror": _mirror,
    "run_in_transaction": _run_in_transaction,
}


async def put_at(node: str, cluster: SimulatedCluster, kv: Any, key: str) -> None:
    with pytest.MonkeyPatch.context() as routing:
        routing.setattr(kv._context.router, "node_for", lambda *_: cluster.config.cluster.members[node])
        await kv.put(key, "v", consistency="eventual")


@pytest.mark.interpreted
@pytest.mark.parametrize("read", READS)
@on_simulated_cluster()
async def test_strong_read_returns_the_clients_eventual_write(
    cluster: SimulatedCluster, kv: AsyncClient, read: str
) -> None:
    for number, node in enumerate(["n1", "n2", "n3"] * 5):
        await put_at(node, cluster, kv, f"key{number}/")
        assert await READS[read](kv, f"key{number}/")


@pytest.mark.interpreted
@pytest.mark.parametrize("read", READS)
@on_simulated_cluster(nodes=5, shards=4)
async def test_strong_read_returns_the_eventual_write_of_a_session_from_another_client(
    cluster: SimulatedCluster, kv: AsyncClient, read: str
) -> None:
    async with await cluster.client() as other:
        for number, node in enumerate(list(cluster.nodes) * 2):
            session = kv.session()
            await put_at(node, cluster, session, f"key{number}/")
            resumed: Any = other.session(session.token_text)
            assert await READS[read](resumed, f"key{number}/")


@on_simulated_cluster(shards=8)
async def test_many_and_concurrent_reads_return_the_clients_eventual_writes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async def write_and_read(prefix: str, count: int) -> None:
        keys = [f"{prefix}/{number}" for number in range(count)]
        await kv.put_many(dict.fromkeys(keys, "v"), consistency="eventual")
        assert sum(value is not None for value in (await kv.get_many(keys)).values()) == count

    await asyncio.gather(write_and_read("{large}", 300), *(write_and_read(str(at), 10) for at in range(20)))


def value_of(found: Value | None) -> bytes | None:
    return None if found is None else found.value


async def strand(cluster: SimulatedCluster, kv: Any, *keys: str) -> str:
    """Write the keys at a follower, which fails before it has replicated them."""
    follower = next(name for name in cluster.nodes if not cluster.node(name).replicas[0].is_leader)
    cluster.cut_off(follower)
    for key in keys:
        await put_at(follower, cluster, kv, key)
    cluster.nodes[follower].kill()
    return follower


async def bring_back(cluster: SimulatedCluster, node: str, after_s: float = 0.0) -> None:
    await asyncio.sleep(after_s)
    cluster.network.heal()
    cluster.nodes[node].start()


@pytest.mark.interpreted
@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("read", READS)
@on_simulated_cluster(shards=1)
async def test_strong_read_fails_rather_than_miss_a_stranded_write(
    cluster: SimulatedCluster, kv: AsyncClient, read: str, in_session: bool
) -> None:
    async with await cluster.client() as other:
        writer: Any = other.session() if in_session else kv
        origin = await strand(cluster, writer, "key/")
        reader: Any = kv.session(writer.token_text) if in_session else kv
        for _ in range(2):
            with pytest.raises(
                Unavailable, match=f"eventual write at {origin}, which has not reached the log"
            ):
                await READS[read](reader, "key/")
        _, found = await asyncio.gather(bring_back(cluster, origin, 1.0), READS[read](reader, "key/"))
        assert found


@pytest.mark.interpreted
@on_simulated_cluster(shards=1)
async def test_stranded_write_delays_no_other_read(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await kv.put("a/stranded", "committed")
    await strand(cluster, kv, "a/stranded")
    await asyncio.sleep(OUTAGE_S)
    waiting = [asyncio.create_task(kv.get("a/stranded")) for _ in range(20)]
    started = cluster.loop.time()
    assert await asyncio.gather(*(kv.get(f"a/{number}") for number in range(20))) == [None] * 20
    assert await kv.count(prefix="b/") == 0
    assert not await _mirror(kv, "b/")
    assert value_of(await kv.get("a/stranded", consistency="bounded", max_staleness=5.0)) == b"committed"
    async with await cluster.client() as other:
        assert value_of(await other.get("a/stranded")) == b"committed"
    assert cluster.loop.time() - started < PROMPT_S
    await kv.put("a/stranded", "replaced")
    assert [value_of(each) for each in await asyncio.gather(*waiting)] == [b"replaced"] * 20
    assert await kv.count(prefix="a/") == 1


@pytest.mark.interpreted
@on_simulated_cluster(shards=1)
async def test_range_waits_for_more_writes_than_its_request_names(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    keys = [f"a/{number}" for number in range(NAMED_IN_RANGES_MAX + 1)]
    origin = await strand(cluster, kv, *keys)
    await kv.put(keys[-1], "replaced")
    with pytest.raises(Unavailable, match=f"shard 0: .* eventual write at {origin}"):
        await kv.count(prefix="a/")
    _, count = await asyncio.gather(bring_back(cluster, origin, 1.0), kv.count(prefix="a/"))
    assert count == len(keys)


async def _txn_delete(kv: AsyncClient, key: str) -> Any:
    return (await kv.txn().then(Delete(key), Put("other", "v")).commit()).results[0]


DELETES: dict[str, Callable[[AsyncClient, str], Awaitable[Any]]] = {
    "delete": lambda kv, key: kv.delete(key, consistency="strong"),
    "delete in a transaction": _txn_delete,
    "delete_prefix": lambda kv, key: kv.delete_prefix(key),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("delete", DELETES)
@on_simulated_cluster()
async def test_strong_delete_finds_the_clients_eventual_write(
    cluster: SimulatedCluster, kv: AsyncClient, delete: str, in_session: bool
) -> None:
    async with await cluster.client() as other:
        for number, node in enumerate(["n1", "n2", "n3"] * 5):
            writer: Any = other.session() if in_session else kv
            await put_at(node, cluster, writer, f"key{number}/")
            deleter: Any = kv.session(writer.token_text) if in_session else kv
            assert await DELETES[delete](deleter, f"key{number}/")


@pytest.mark.interpreted
@pytest.mark.parametrize("delete", DELETES)
@on_simulated_cluster(shards=1)
async def test_strong_delete_replaces_a_stranded_write(
    cluster: SimulatedCluster, kv: AsyncClient, delete: str
) -> None:
    origin = await strand(cluster, kv, "key/")
    await asyncio.sleep(OUTAGE_S)
    started = cluster.loop.time()
    await DELETES[delete](kv, "key/")
    assert cluster.loop.time() - started < DELETE_WAIT_MAX
    await bring_back(cluster, origin)
    await asyncio.sleep(OUTAGE_S)
    assert await kv.get("key/") is None


RESULTS: dict[str, Callable[[AsyncClient, str], Awaitable[Any]]] = {
    "delete": DELETES["delete"],
    "delete in a transaction": _txn_delete,
}


@pytest.mark.interpreted
@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("delete", RESULTS)
@pytest.mark.parametrize("key", [key_in(0, 2), key_in(1, 2)])
@on_simulated_cluster(shards=2)
async def test_delete_of_a_stranded_write_does_not_report_a_missing_key(
    cluster: SimulatedCluster, kv: AsyncClient, key: str, delete: str, in_session: bool
) -> None:
    """One of the two keys makes the transaction span both shards."""
    async with await cluster.client() as other:
        writer: Any = other.session() if in_session else kv
        origin = await strand(cluster, writer, key + "a", key + "b")
        deleter: Any = kv.session(writer.token_text) if in_session else kv
        result = await RESULTS[delete](deleter, key + "a")
        assert result.found is None
        with pytest.raises(OutcomeUnknown, match="the key was deleted"):
            bool(result)
        assert (await RESULTS[delete](deleter, key + "a")).found is False
        assert isinstance(await deleter.delete_many([key + "b", key + "never written"]), UnknownCount)
        await bring_back(cluster, origin)
        await asyncio.sleep(OUTAGE_S)
        assert (await RESULTS[delete](deleter, key + "a")).found is False


COUNTS: dict[str, Callable[[AsyncClient, list[str]], Awaitable[Any]]] = {
    "delete_many": lambda kv, keys: kv.delete_many(keys),
    "delete_prefix": lambda kv, _: kv.delete_prefix("key/"),
}
KEYS = [f"key/{number}" for number in range(130)]


@pytest.mark.interpreted
@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("stranded", [1, 30, 100])
@pytest.mark.parametrize("delete", COUNTS)
@on_simulated_cluster(shards=1)
async def test_count_of_deleted_keys_is_unknown_while_writes_are_stranded(
    cluster: SimulatedCluster, kv: AsyncClient, delete: str, stranded: int, in_session: bool
) -> None:
    """Two keys are in the log. A session's filter also matches keys that were never written."""
    await kv.put_many(dict.fromkeys(KEYS[-2:], "v"))
    async with await cluster.client() as other:
        writer: Any = other.session() if in_session else kv
        origin = await strand(cluster, writer, *KEYS[:stranded])
        deleter: Any = kv.session(writer.token_text) if in_session else kv
        count = await COUNTS[delete](deleter, KEYS)
        assert count.estimate == 2
        await bring_back(cluster, origin)
        await asyncio.sleep(OUTAGE_S)
        count = await COUNTS[delete](deleter, KEYS)
        assert count == 0


@pytest.mark.interpreted
@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("delete", COUNTS)
@on_simulated_cluster(shards=2)
async def test_count_of_deleted_keys_is_exact_on_a_healthy_cluster(
    cluster: SimulatedCluster, kv: AsyncClient, delete: str, in_session: bool
) -> None:
    writer: Any = kv.session() if in_session else kv
    await writer.put_many(dict.fromkeys(KEYS[:100], "v"), consistency="eventual")
    count = await COUNTS[delete](writer, KEYS)
    assert count == 100


@pytest.mark.interpreted
@pytest.mark.parametrize("delete", COUNTS)
@on_simulated_cluster(shards=1)
async def test_count_is_inexact_while_a_delete_is_stranded(
    cluster: SimulatedCluster, kv: AsyncClient, delete: str
) -> None:
    await kv.put_many(dict.fromkeys(KEYS[:2], "v"))
    await asyncio.sleep(0.5)
    cluster.cut_off("n2")
    request = kv_pb2.DeleteRequest(key_text=KEYS[0], consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    token = (await cluster.stub("n2").Delete(request, timeout=2)).served.session
    cluster.nodes["n2"].kill()
    session: Any = kv.session(token)
    assert isinstance(await COUNTS[delete](session, KEYS[:2]), UnknownCount)


USES: list[Callable[[Any], object]] = [
    bool,
    int,
    range,
    lambda count: count == 2,
    lambda count: count != 2,
    lambda count: count > 0,
    lambda count: count + 1,
    lambda count: sum([count]),
    lambda count: count // 2,
    round,
]


@pytest.mark.parametrize("use", USES)
def test_unknown_count_can_be_printed_but_not_used(use: Callable[[Any], object]) -> None:
    count = UnknownCount(2000)
    assert (str(count), f"{count:,}") == ("about 2000", "about 2,000")
    with pytest.raises(OutcomeUnknown, match=r"the keys were deleted.*`estimate`"):
        use(count)


@pytest.mark.interpreted
@pytest.mark.parametrize("delete", COUNTS)
@on_simulated_cluster(shards=1)
async def test_count_equals_a_strong_read_after_another_clients_tentative_value_was_read(
    cluster: SimulatedCluster, kv: AsyncClient, delete: str
) -> None:
    await kv.put(KEYS[1], "v")
    await asyncio.sleep(0.5)
    origin = next(name for name in cluster.nodes if name != cluster.leader().name)
    cluster.cut_off(origin)
    async with await cluster.client() as other:
        await put_at(origin, cluster, other, KEYS[0])
    request = kv_pb2.GetRequest(key_text=KEYS[0], consistency=kv_pb2.CONSISTENCY_SESSION)
    read = await cluster.stub(origin).Get(request, timeout=2)
    assert read.tentative
    session: Any = kv.session(read.served.session)
    found = await session.count(prefix="key/", consistency="strong")
    count = await COUNTS[delete](session, KEYS[:2])
    assert (found, count) == (1, 1)
    cluster.network.heal()
    await asyncio.sleep(OUTAGE_S)
    assert await kv.count(prefix="key/") == 0


@on_simulated_cluster(shards=1)
async def test_write_wins_against_a_change_that_its_session_has_only_watched(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    origin = next(name for name in cluster.nodes if name != cluster.leader().name)
    session = kv.session()
    async with session.watch("key") as changes:
        cluster.cut_off(origin)
        await kv.put("key", "watched")
        assert await changes.next(OUTAGE_S) is not None
    request = kv_pb2.PutRequest(
        key=b"key", value=b"later", consistency=kv_pb2.CONSISTENCY_EVENTUAL, session=session.token
    )
    await cluster.stub(origin).Put(request, timeout=2)
    cluster.network.heal()
    await asyncio.sleep(2 * OUTAGE_S)
    assert (await kv.get("key", default="")).text == "later"


@pytest.mark.interpreted
@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@on_simulated_cluster(shards=2)
async def test_eventual_prefix_deletion_finds_the_clients_own_writes(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: Any
) -> None:
    members = cluster.config.cluster.members
    for key in KEYS[:20]:
        with pytest.MonkeyPatch.context() as routing:
            routing.setattr(kv._context.router, "node_for", lambda *_: members["n1"])
            await kv.put(key, "v", consistency=consistency)
            routing.setattr(kv._context.router, "node_for", lambda *_: members["n3"])
            count = await kv.delete_prefix("key/", consistency="eventual")
        assert count == 1
    assert await kv.count(prefix="key/") == 0


@pytest.mark.interpreted
@on_simulated_cluster(shards=1)
async def test_retry_of_a_prefix_deletion_stays_inexact_after_the_write_has_arrived(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    origin = await strand(cluster, kv, "key/")
    call = delete_prefix_call(b"key/", b"")
    assert (await kv._execute(call, None)).inexact
    await bring_back(cluster, origin)
    await asyncio.sleep(OUTAGE_S)
    assert (await cluster.stub(origin).DeletePrefix(call.request, timeout=2)).inexact


@on_simulated_cluster(nodes=5, shards=8)
async def test_result_of_a_delete_is_known_on_a_node_without_the_replica(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    keys = [key_in(shard, 8) for shard in range(8)]
    await kv.put_many(dict.fromkeys(keys, "v"), consistency="eventual")
    for expected in (True, False):
        result = await kv.txn().then(*map(Delete, keys)).commit()
        assert [getattr(each, "found", None) for each in result.results] == [expected] * len(keys)


@pytest.mark.interpreted
@pytest.mark.parametrize("in_session", [False, True])
@on_simulated_cluster(shards=1)
async def test_retry_of_a_delete_does_not_report_a_missing_key_after_the_write_has_arrived(
    cluster: SimulatedCluster, kv: AsyncClient, in_session: bool
) -> None:
    other = await cluster.client()
    writer: Any = other.session() if in_session else kv
    origin = await strand(cluster, writer, "key", "later")
    deleter: Any = kv.session(writer.token_text) if in_session else kv
    await other.close()
    call = delete_call(b"key", Consistency.STRONG, None, None)
    first = await deleter._execute(call, None)
    assert first.found_unknown
    await bring_back(cluster, origin)
    await asyncio.sleep(OUTAGE_S)
    retried = await cluster.stub(origin).Delete(call.request, timeout=2)
    assert (retried.revision, retried.found_unknown) == (first.revision, True)
    other = kv_pb2.DeleteRequest(key=b"other", request=call.request.request)
    other.request.sequence += 1
    batch = kv_pb2.BatchRequest(operations=[{"delete": call.request}, {"delete": other}])
    results = (await cluster.stub(cluster.leader().name).Batch(batch, timeout=2)).results
    assert [result.delete.found_unknown for result in results] == [True, False]


@asynccontextmanager
async def read_by_transactions(cluster: SimulatedCluster, key: str, readers: int) -> AsyncIterator[None]:
    """Let another client's transactions across shards take shared locks on the key, which overlap."""
    cluster.network.set_quality(LinkQuality(latency_s_min=0.005, latency_s_mean=0.003, spike_probability=0))
    numbers = itertools.count()
    rng = cluster.loop.random("readers")
    async with await cluster.client() as other:

        async def transact() -> None:
            await asyncio.sleep(rng.uniform(0.0, 0.05))  # Transactions in lockstep would leave gaps.
            puts = [Put(key_in(shard, 2) + str(next(numbers)), "v") for shard in range(2)]
            await other.txn().then(Get(key), *puts).commit()

        async with repeating(transact, readers):
            await asyncio.sleep(0.3)
            yield


@pytest.mark.interpreted
@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("read", READS)
@on_simulated_cluster(shards=2)
async def test_strong_read_waits_for_an_eventual_write_that_a_shared_lock_blocks(
    cluster: SimulatedCluster, kv: AsyncClient, read: str, in_session: bool
) -> None:
    """The write is in the log but not applied. Later responses must not make the client forget it."""
    key = key_in(0, 2) + "key/"
    writer: Any = kv.session() if in_session else kv
    async with locked(cluster, kv, Get(key)):
        await put_at("n1", cluster, writer, key)
        await asyncio.sleep(0.1)
        assert cluster.node("n1").replicas[0].machine.eventual.blocked
        await asyncio.gather(
            *(put_at("n1", cluster, kv, f"{key_in(0, 2)}/{at}") for at in range(_PRUNED_FROM))
        )
        assert await writer.get(key_in(0, 2) + "unrelated", consistency="strong") is None
        async with await cluster.client() as other:
            reader: Any = other.session(writer.token_text) if in_session else kv
            with pytest.raises(Unavailable, match="waits for a transaction's lock"):
                await READS[read](reader, key)
    assert await READS[read](writer, key)


@pytest.mark.parametrize("consistency", ["eventual", "strong"])
@on_simulated_cluster(shards=2)
async def test_overlapping_shared_locks_do_not_starve_a_write(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: Any
) -> None:
    async with read_by_transactions(cluster, "price", readers=24):
        for price in (b"1", b"2", b"3", b"4", b"5"):
            began = cluster.loop.time()
            await kv.put("price", price, consistency=consistency)
            assert value_of(await kv.get("price")) == price
            assert cluster.loop.time() - began < PROMPT_S
