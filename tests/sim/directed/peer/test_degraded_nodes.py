"""Checks that one degraded node makes no call fail, and loses its leaderships (invariant 34)."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest

from kvclient import AsyncClient, KvError, Put
from kvnode.protocol.failure_detection.degradation import HOLD_MIN, Cause
from kvnode.protocol.raft.core import Raft
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.network import LinkQuality

Fault = Callable[[SimulatedCluster, str], object]


def slow_disk(seconds: float) -> Fault:
    def inject(cluster: SimulatedCluster, name: str) -> None:
        cluster.nodes[name].log_worker.slow_s_mean = seconds

    return inject


def links(quality: LinkQuality) -> Fault:
    def inject(cluster: SimulatedCluster, name: str) -> None:
        for other in cluster.nodes:
            if other != name:
                cluster.network.set_quality(quality, name, other)
                cluster.network.set_quality(quality, other, name)

    return inject


def mostly_stopped(period: float) -> Fault:
    def inject(cluster: SimulatedCluster, name: str) -> None:
        group = cluster.nodes[name].group
        assert group is not None
        group.pause()
        cluster.outside(0.9 * period, group.resume)
        cluster.outside(period, inject, cluster, name)

    return inject


def freeze(cluster: SimulatedCluster, name: str) -> None:
    cluster.nodes[name].group.pause()  # type: ignore[union-attr]


def cannot_call(cluster: SimulatedCluster, name: str) -> None:
    for other in cluster.nodes:
        if other != name:
            cluster.network.cut(name, other)


RETRANSMISSIONS = LinkQuality(spike_probability=0.05, spike_s_max=0.4, ordered=True)
FAULTS: dict[str, tuple[Fault, Cause | None]] = {
    "disk 20 ms": (slow_disk(0.02), Cause.DISK),
    "disk 200 ms": (slow_disk(0.2), Cause.DISK),
    "disk 600 ms": (slow_disk(0.6), Cause.DISK),
    "stopped for 90 of 100 ms": (mostly_stopped(0.1), Cause.EVENT_LOOP),
    "stopped for 900 of 1,000 ms": (mostly_stopped(1.0), Cause.EVENT_LOOP),
    "packet loss": (links(RETRANSMISSIONS), Cause.NETWORK),
    "delay": (links(LinkQuality(latency_s_min=0.2)), Cause.NETWORK),
    "frozen": (freeze, None),
    "cannot call": (cannot_call, None),
    "cannot be called": (lambda cluster, name: cluster.network.set_callable(name, False), None),
}


@asynccontextmanager
async def steady_load(kv: AsyncClient) -> AsyncIterator[None]:
    """Call the cluster with the default timeout during the block, and assert that no call has failed."""
    errors: list[KvError] = []
    numbers = itertools.count()
    is_over = asyncio.Event()
    operations = (
        lambda number: kv.put(f"key/{number}", "v"),
        lambda number: kv.get(f"key/{number}"),
        lambda number: kv.txn().then(Put(f"order/{number}", "v"), Put(f"mail/{number}", "v")).commit(),
    )

    async def call(operation: Callable[[int], object]) -> None:
        while not is_over.is_set():
            try:
                await operation(next(numbers))  # type: ignore[misc]
            except KvError as error:
                errors.append(error)
            await asyncio.sleep(0.15)

    callers = asyncio.gather(*map(call, operations))
    try:
        yield
    finally:
        is_over.set()
        await callers
    assert not errors


def led_by(cluster: SimulatedCluster, name: str) -> list[int]:
    """Return the shards whose leader the node is according to n3, which stays well in all tests."""
    return [shard for shard, replica in cluster.node("n3").replicas.items() if replica.raft.leader == name]


def terms(cluster: SimulatedCluster) -> list[int]:
    return [replica.raft.term for replica in cluster.node("n3").replicas.values()]


def rebalance_quickly(cluster: SimulatedCluster) -> Raft:
    """Let leaderships return after a second, and return the replica of the last node."""
    for name in cluster.nodes:
        raft = cluster.node(name).replicas[0].raft
        raft.settings = replace(raft.settings, rebalance_after=1.0)
    return raft


@pytest.mark.parametrize("name", FAULTS)
@on_simulated_cluster(shards=2)
async def test_no_call_fails_while_a_degraded_leader_is_replaced(
    cluster: SimulatedCluster, kv: AsyncClient, name: str
) -> None:
    inject, cause = FAULTS[name]
    async with steady_load(kv):
        await asyncio.sleep(1)
        inject(cluster, "n1")
        await cluster.until(lambda: len(led_by(cluster, "n2") + led_by(cluster, "n3")) == 2, within=15)
        await asyncio.sleep(3)
    assert not led_by(cluster, "n1")
    causes = [cluster.node(node).core.detector.degradation.cause for node in cluster.nodes]
    assert causes[1:] == [None, None]
    assert cause in (None, causes[0])


@on_simulated_cluster()
async def test_leader_whose_disk_stalls_hands_over_at_once(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """An election would take another second, and the stalled node could win it."""
    await kv.put("k", "v")
    raft = cluster.node("n1").replicas[0].raft
    slow_disk(1e6)(cluster, "n1")
    put = asyncio.ensure_future(kv.put("k", "w"))
    await cluster.until(lambda: raft.disk_stalled)
    await cluster.until(lambda: cluster.node("n3").replicas[0].raft.leader in ("n2", "n3"), within=0.2)
    await put


@on_simulated_cluster(shards=2)
async def test_nothing_moves_when_all_disks_are_equally_slow(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    before = terms(cluster)
    async with steady_load(kv):
        for name in cluster.nodes:
            slow_disk(0.05)(cluster, name)
        await asyncio.sleep(20)
    assert terms(cluster) == before


@on_simulated_cluster(shards=2)
async def test_the_only_fast_node_is_not_degraded(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with steady_load(kv):
        mostly_stopped(0.097)(cluster, "n2")
        mostly_stopped(0.083)(cluster, "n3")
        await asyncio.sleep(15)
    assert cluster.node("n1").core.detector.degradation.cause is None
    assert len(led_by(cluster, "n1")) == 2


@on_simulated_cluster()
async def test_leadership_does_not_return_to_a_node_that_cannot_call(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    raft = rebalance_quickly(cluster)
    preferred = raft.configuration.voters[0]
    await cluster.until(lambda: cluster.leader().name == preferred)
    cannot_call(cluster, preferred)
    await asyncio.sleep(5)
    before = terms(cluster)
    await asyncio.sleep(10)
    assert terms(cluster) == before


@on_simulated_cluster()
async def test_leadership_returns_only_after_the_node_has_stayed_well(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    raft = rebalance_quickly(cluster)
    preferred = raft.configuration.voters[0]
    await cluster.until(lambda: cluster.leader().name == preferred)
    await asyncio.sleep(1)
    slow_disk(0.1)(cluster, preferred)
    await cluster.until(lambda: raft.leader not in ("", preferred), within=30)
    slow_disk(0.0)(cluster, preferred)
    with suppress(TimeoutError):
        await cluster.until(lambda: raft.leader == preferred, within=HOLD_MIN)
        pytest.fail("the leadership has returned too early")
    await cluster.until(lambda: raft.leader == preferred, within=15)


@on_simulated_cluster()
async def test_sdk_sends_no_eventual_write_to_a_degraded_node(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async def write() -> str:
        await asyncio.sleep(0.05)
        return (await kv.put("k", "v", consistency="eventual")).served.node

    slow = await write()
    slow_disk(0.1)(cluster, slow)
    while not cluster.node(slow).core.detector.degradation.cause:
        await write()
    await write()
    assert slow not in [await write() for _ in range(60)]
