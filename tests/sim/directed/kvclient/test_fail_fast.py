"""Tests in virtual time when a client with `fail_fast` fails at once, and when it does not."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from kvclient import AsyncClient, Put, errors, parse_uri
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.network import LinkQuality


def failing_fast(cluster: SimulatedCluster) -> AsyncClient:
    """Return the client, and make killed nodes refuse all connections. Paused nodes do not respond."""
    cluster.network.set_quality(LinkQuality(reset_probability=1.0))
    addresses = ",".join(cluster.config.cluster.members.values())
    return AsyncClient(parse_uri(f"kv://{addresses}?fail_fast=true"), rng=cluster.loop.random("fast"))


async def seconds_to_fail(cluster: SimulatedCluster, operation: Awaitable[Any]) -> float:
    started = cluster.loop.now
    with pytest.raises((errors.Unavailable, errors.DeadlineExceeded)) as caught:
        await operation
    assert caught.value.definite
    return cluster.loop.now - started


@pytest.mark.parametrize("has_map", [True, False])
@pytest.mark.parametrize("outage", ["kill", "pause"])
@on_simulated_cluster()
async def test_operations_fail_at_once_throughout_an_outage_and_work_after_it(
    cluster: SimulatedCluster, kv: AsyncClient, outage: str, has_map: bool
) -> None:
    fast = failing_fast(cluster)
    if has_map:
        await fast.open()
    for node in cluster.nodes.values():
        node.kill() if outage == "kill" else node.group.pause()
    assert await seconds_to_fail(cluster, kv.get("k")) > 4
    assert await seconds_to_fail(cluster, fast.get("k")) < (0.5 if outage == "kill" else 5.1)
    await seconds_to_fail(cluster, fast.get("k"))
    for _ in range(100):
        for operation in (
            fast.put("k", "v"),
            fast.get_many(["a", "b"]),
            fast.txn().then(Put("k", "v")).commit(),
        ):
            assert await seconds_to_fail(cluster, operation) < 0.001
        await asyncio.sleep(0.3)
    for node in cluster.nodes.values():
        node.start() if outage == "kill" else node.group.resume()
    recovered_by = cluster.loop.now + 6
    while cluster.loop.now < recovered_by:
        await asyncio.gather(fast.get("k"), asyncio.sleep(0.3), return_exceptions=True)
    assert await fast.get("k") is None
    await fast.close()


@on_simulated_cluster()
async def test_idle_client_does_not_rely_on_old_failures(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with failing_fast(cluster) as fast:
        for node in cluster.nodes.values():
            node.kill()
        with pytest.raises(errors.Unavailable, match="all nodes are unreachable, and fail_fast is set"):
            await fast.get("k")
        await asyncio.sleep(1)
        for node in cluster.nodes.values():
            node.start()
        await asyncio.sleep(10)
        await fast.put("k", "v")


@on_simulated_cluster()
async def test_election_is_waited_for(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with failing_fast(cluster) as fast:
        cluster.leader().kill()
        assert (await fast.increment("n")).value == 1


@on_simulated_cluster()
async def test_write_that_was_sent_before_the_outage_has_an_unknown_outcome(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with failing_fast(cluster) as fast:
        await fast.put("k", "1")
        cluster.cut_off(cluster.leader().name)
        put = asyncio.ensure_future(fast.put("k", "2"))
        await asyncio.sleep(0.1)
        for node in cluster.nodes.values():
            node.kill()
        with pytest.raises(errors.OutcomeUnknown, match="fail_fast"):
            await put
