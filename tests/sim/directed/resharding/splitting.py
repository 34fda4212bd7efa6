"""Helpers that request a split, and that stop it at a chosen step."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, kv_pb2
from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster
from tests.sim.convergence import disagreement
from tests.sim.machine import SimNode
from tests.sim.named_crash_points import ANSWERED
from tests.sim.workloads.revocation import Admin
from tests.sim.workloads.txn import spread

KEYS = spread(b"k", 4, 4)
"""Among one, two or four shards, the shard of each key is its position modulo that number."""


def operator(cluster: SimulatedCluster, node: str = "n1") -> Any:
    """Return a stub for the `Cluster` service of a node."""
    return cluster_pb2_grpc.ClusterStub(Admin(cluster).channel(node))


async def change(cluster: SimulatedCluster, node: str = "n1", **wish: Any) -> None:
    """Send a `ChangeMembers` request. Raise `grpc.RpcError` if it fails."""
    await operator(cluster, node).ChangeMembers(cluster_pb2.ChangeMembersRequest(**wish), timeout=10)


async def refusal_of(cluster: SimulatedCluster, **wish: Any) -> str:
    """Return the message with which a change is refused. The refusal must leave the map as it is."""
    before = cluster.node("n1").map
    with pytest.raises(grpc.RpcError) as refusal:
        await change(cluster, **wish)
    assert (refusal.value.code(), cluster.node("n1").map) == (grpc.StatusCode.FAILED_PRECONDITION, before)
    return str(refusal.value.details())


async def begin_split(cluster: SimulatedCluster, shards: int, node: str = "n1") -> None:
    """Request a split, and return when the cluster has accepted it."""
    cluster.final_shards = shards
    await change(cluster, node, shards=shards)


def shard_counts(cluster: SimulatedCluster) -> list[int]:
    """Return the number of shards in the map of each node, or 0 for a node that is down."""
    return [0 if sim.node is None else len(sim.node.map.shards) for sim in cluster.nodes.values()]


async def until_split(cluster: SimulatedCluster, shards: int) -> None:
    """Wait until all nodes run and have switched to this many shards."""
    await cluster.until(lambda: set(shard_counts(cluster)) == {shards})


async def split(cluster: SimulatedCluster, shards: int) -> None:
    """Split the shards, and wait until all nodes have switched."""
    await begin_split(cluster, shards)
    await until_split(cluster, shards)


def is_frozen(sim: SimNode) -> bool:
    """Return True if the node runs under a frozen map."""
    return sim.node is not None and sim.node.map.split.is_frozen


def at_first(
    cluster: SimulatedCluster, is_due: Callable[[SimNode, str], bool], act: Callable[[], object] = tuple
) -> Awaitable[None]:
    """Call `act` within the first crash point for which `is_due` is true. The result waits for that."""
    reached = cluster.loop.create_future()

    def on_reached(sim: SimNode | None, point: str) -> None:
        if sim is not None and is_due(sim, point):
            cluster.crash_points.on_reached = None
            act()
            reached.set_result(None)

    cluster.crash_points.on_reached = on_reached
    return _within(60, reached)


async def _within(seconds: float, reached: asyncio.Future[None]) -> None:
    await asyncio.wait_for(reached, seconds)


async def until_handover(cluster: SimulatedCluster, shards: int, node: str = "n1") -> None:
    """Request a split, and return as soon as the node is frozen."""
    frozen = at_first(cluster, lambda sim, _: is_frozen(cluster.nodes[node]))
    await begin_split(cluster, shards)
    await frozen


async def until_last_flush(cluster: SimulatedCluster, shards: int) -> None:
    """Request a split, and return at a flush that shortly precedes the handover."""
    flushing = at_first(
        cluster,
        lambda sim, point: point == "before store commit" and cluster.node("n1").map.HasField("split"),
    )
    await begin_split(cluster, shards)
    await flushing


async def until_voted(cluster: SimulatedCluster, shards: int, act: Callable[[], object] = tuple) -> None:
    """Request a split, and call `act` and return when n3 has voted."""

    def has_voted(sim: SimNode, point: str) -> bool:
        return sim.name == "n3" and is_frozen(sim) and point == f"SplitStep {ANSWERED}"

    voted = at_first(cluster, has_voted, act)
    await begin_split(cluster, shards)
    await voted


async def split_without_n3(cluster: SimulatedCluster, shards: int) -> None:
    """Cut n3 off after its vote, and wait until n1 and n2 have switched."""
    await until_voted(cluster, shards, lambda: [cluster.network.cut(name, "n3") for name in ("n1", "n2")])
    await cluster.until(lambda: shard_counts(cluster).count(shards) == 2)
    cluster.cut_off("n3")
    assert is_frozen(cluster.nodes["n3"])


@asynccontextmanager
async def n3_switching_late(cluster: SimulatedCluster, shards: int) -> AsyncIterator[None]:
    """Split the shards. During the block, n1 and n2 have switched, and n3 is connected but has not."""
    await until_voted(cluster, shards)
    async with cluster.node("n3").storage.flusher.lock:
        await cluster.until(lambda: shard_counts(cluster).count(shards) == 2)
        yield
        assert is_frozen(cluster.nodes["n3"])
    await until_split(cluster, shards)


async def until_settled(cluster: SimulatedCluster) -> None:
    """Wait until all replicas of each shard have applied their logs and are equal."""
    await cluster.until(lambda: not disagreement(cluster))


async def values(kv: AsyncClient, prefix: str = "k") -> dict[bytes, bytes]:
    """Return the values under a prefix, from a strong read."""
    return {item.key: item.value async for item in kv.range(prefix=prefix)}


async def put_all(cluster: SimulatedCluster, value: bytes, node: str = "n1") -> None:
    """Write each of `KEYS` without the SDK, which therefore learns of no split."""
    for key in KEYS:
        await cluster.stub(node).Put(kv_pb2.PutRequest(key=key, value=value), timeout=10)


@asynccontextmanager
async def repeating(*steps: Callable[[], Awaitable[object]], pause_s: float = 0.0) -> AsyncIterator[None]:
    """Repeat each step in its own task during the block, and once more after it. No step may fail."""
    is_running = True

    async def repeat(step: Callable[[], Awaitable[object]]) -> None:
        while is_running:
            await step()
            await asyncio.sleep(pause_s)
        await step()

    async with asyncio.TaskGroup() as tasks:
        for step in steps:
            tasks.create_task(repeat(step))
        yield
        is_running = False


@asynccontextmanager
async def counting(kv: AsyncClient, pause_s: float, **options: Any) -> AsyncIterator[None]:
    """Increment `KEYS` during the block, and then require that each increment has counted exactly once."""
    counts = Counter[bytes]()

    def step_of(key: bytes) -> Callable[[], Awaitable[None]]:
        async def step() -> None:
            await kv.increment(key, timeout=30, **options)
            counts[key] += 1

        return step

    async with repeating(*map(step_of, KEYS), pause_s=pause_s):
        yield
    await asyncio.sleep(0.5)  # Eventual writes are sequenced in the background.
    assert await values(kv) == {key: b"%d" % count for key, count in counts.items()}
