"""Tests that strong reads wait briefly for their own client's eventual writes. All times are virtual."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvclient import AsyncClient, Get, Range
from kvclient._session import RECENT_S
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster

PROMPT_S = 0.5


async def _get_many(kv: AsyncClient, key: str) -> bool:
    return all((await kv.get_many([key])).values())


async def _txn_get(kv: AsyncClient, key: str) -> Any:
    return (await kv.txn().then(Get(key)).commit()).results[0]


async def _txn_range(kv: AsyncClient, key: str) -> Any:
    return (await kv.txn().then(Range(prefix=key)).commit()).results[0].items


async def _run_in_transaction(kv: AsyncClient, key: str) -> bool:
    async def body(txn: Any) -> bool:
        assert await txn.get(key)
        return True

    return await kv.run_in_transaction(body)


READS: dict[str, Callable[[AsyncClient, str], Awaitable[Any]]] = {
    "get": lambda kv, key: kv.get(key),
    "get_many": _get_many,
    "count": lambda kv, key: kv.count(prefix=key),
    "get in a transaction": _txn_get,
    "range in a transaction": _txn_range,
    "run_in_transaction": _run_in_transaction,
}


async def put_at(node: str, cluster: SimulatedCluster, kv: AsyncClient, key: str) -> None:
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
    assert await seconds_to_miss("{a}stranded") < PROMPT_S
