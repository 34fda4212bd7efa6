"""Tests that long keys stay within the limit and the WAL of a small disk (invariant 31)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvclient import AsyncClient
from kvclient.errors import NoSpace
from tests.sim.cluster import SimulatedCluster, on_small_cluster
from tests.sim.directed.etcd.caller import EtcdError, create
from tests.sim.directed.space.test_full_store import SMALL, limit

KEY = b"k" * 4000


@pytest.mark.parametrize("kind", ["put", "eventual put", "increment", "etcd put"])
@on_small_cluster(nodes=1)
async def test_long_key_is_rejected_if_its_links_do_not_fit(
    cluster: SimulatedCluster, kv: AsyncClient, kind: str
) -> None:
    """If only the next measurement counted the links, a burst of such keys would take the reserve."""
    await limit(cluster, SMALL)
    etcd = await create(cluster)
    space = cluster.node("n1").storage.space
    while (excess_bytes := space.headroom_bytes - 5 * len(KEY) // 2) > 500:
        await kv.put(f"fill/{excess_bytes}", bytes(min(200_000, excess_bytes - 400)))
        await asyncio.sleep(1)
    assert space.headroom_bytes > 9 * len(KEY) // 4
    writes: dict[str, Callable[[], Awaitable[object]]] = {
        "put": lambda: kv.put(KEY, b""),
        "eventual put": lambda: kv.put(KEY, b"", consistency="eventual"),
        "increment": lambda: kv.increment(KEY),
        "etcd put": lambda: etcd.put(KEY),
    }
    with pytest.raises((NoSpace, EtcdError), match=r"is full|space exceeded"):
        await writes[kind]()
