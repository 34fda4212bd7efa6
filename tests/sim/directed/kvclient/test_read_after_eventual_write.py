"""Tests that strong reads wait briefly for their own client's or session's eventual writes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvclient import AsyncClient, Get, Put, Range
from kvclient._session import RECENT_S
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster

PROMPT_S = 0.5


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


@pytest.mark.interpreted
@on_simulated_cluster()
async def test_stranded_write_delays_only_the_first_reads_of_its_key(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The read does not fail (invariant 34)."""
    follower = next(name for name in cluster.nodes if not cluster.node(name).replicas[0].is_leader)
    cluster.cut_off(follower)
    await put_at(follower, cluster, kv, "{a}stranded")

    async def seconds_to_miss(key: str) -> float:
        started = cluster.loop.time()
        assert await kv.get(key) is None
        return cluster.loop.time() - started

    assert await seconds_to_miss("{a}other") < PROMPT_S
    assert await seconds_to_miss("{a}stranded") < RECENT_S + PROMPT_S
    await asyncio.sleep(RECENT_S)
    assert await seconds_to_miss("{a}stranded") < PROMPT_S
