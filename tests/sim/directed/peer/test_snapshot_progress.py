"""Tests the progress that a leader reports for the snapshots that it sends."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Any
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import cluster_pb2
from kvclient import AsyncClient
from kvnode.peer import snapshot_progress
from kvnode.peer.snapshot_progress import ESTIMATE_AFTER
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import cluster_service

KEYS = 50
STEP_KEYS = 5


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_progress, "BUFFERED_BYTES", STEP_KEYS * 25_000)


async def one_chunk_a_second(chunks: Iterable[Any], **_: object) -> AsyncIterator[Any]:
    """Stand in for the pacer."""
    for chunk in chunks:
        yield chunk
        await asyncio.sleep(1)


async def snapshots_of(cluster: SimulatedCluster) -> list[cluster_pb2.SnapshotStatus]:
    """Ask the leader for its snapshots in flight."""
    service = cluster_service(cluster.node("n1"))
    status = await service.status.status(cluster_pb2.StatusRequest())
    return list(status.snapshots)


async def leave_n3_behind(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Write keys that n3 can get only from a snapshot, in which each key takes one chunk."""
    cluster.cut_off("n3")
    for number in range(KEYS):
        await kv.put(f"k{number}", bytes(25_000))
    leader = cluster.node("n1")
    await leader.storage.flusher.flush()
    leader.replicas[0].raft.log.compact(leader.replicas[0].flushed)


@on_simulated_cluster()
async def test_status_predicts_the_end_of_a_snapshot(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await leave_n3_behind(cluster, kv)
    clock = asyncio.get_running_loop().time
    sender = cluster.node("n1").peers.snapshots
    with patch.object(sender.pacer, "on_loop", one_chunk_a_second):
        cluster.network.heal()
        await cluster.until(sender.progress.statuses)
        await asyncio.sleep(KEYS / 2)
        (halfway,) = await snapshots_of(cluster)
        asked_at = clock()
        await cluster.until(lambda: sender.sent)
    assert (halfway.shard, halfway.follower, halfway.total_rows) == (0, "n3", KEYS)
    assert halfway.sent_rows == pytest.approx(KEYS / 2, rel=0.3)
    assert halfway.sent_bytes == pytest.approx(KEYS / 2 * 25_000, rel=0.3)
    assert halfway.remaining_ms / 1000 == pytest.approx(clock() - asked_at, rel=0.3)
    assert await snapshots_of(cluster) == []


@on_simulated_cluster()
async def test_status_shows_a_sent_snapshot_until_it_is_installed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await leave_n3_behind(cluster, kv)
    follower = cluster.node("n3")
    async with follower.storage.flusher.lock:
        cluster.network.heal()
        await cluster.until(lambda: follower.replicas[0].installing)
        (sent,) = await snapshots_of(cluster)
    assert sent.installing
    assert not sent.waiting
    assert sent.sent_rows == sent.total_rows > KEYS
    assert not sent.HasField("remaining_ms")


@on_simulated_cluster()
async def test_estimate_for_a_slow_follower_ignores_its_buffer_and_grows_while_it_writes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await leave_n3_behind(cluster, kv)
    clock = asyncio.get_running_loop().time
    sender = cluster.node("n1").peers.snapshots
    samples: list[tuple[float, cluster_pb2.SnapshotStatus]] = []

    async def in_slow_steps(chunks: Iterable[Any], **_: object) -> AsyncIterator[Any]:
        """Block the stream after each step as gRPC does. The simulated network has no flow control."""
        for number, chunk in enumerate(chunks, 1):
            yield chunk
            for _half in range(2 if number % STEP_KEYS == 0 else 0):
                await asyncio.sleep(ESTIMATE_AFTER)
                samples.extend((clock(), status) for status in sender.progress.statuses())

    with patch.object(sender.pacer, "on_loop", in_slow_steps):
        cluster.network.heal()
        await cluster.until(lambda: sender.sent, within=300)
    for _, first_step in samples[:2]:
        assert (first_step.waiting, first_step.HasField("remaining_ms")) == (True, False)
    (asked_at, earlier), (_, later) = samples[6:8]
    assert earlier.waiting
    assert earlier.remaining_ms / 1000 == pytest.approx(clock() - asked_at, rel=0.3)
    assert later.remaining_ms > earlier.remaining_ms


@on_simulated_cluster()
async def test_status_shows_a_snapshot_that_has_not_begun_as_queued(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await leave_n3_behind(cluster, kv)
    sender = cluster.node("n1").peers.snapshots
    async with sender.flusher.lock:
        cluster.network.heal()
        await cluster.until(sender.progress.statuses)
        assert await snapshots_of(cluster) == [cluster_pb2.SnapshotStatus(follower="n3", queued=True)]
    await cluster.until(lambda: sender.sent)
    assert await snapshots_of(cluster) == []


@on_simulated_cluster()
async def test_leader_logs_once_why_it_starts_a_snapshot(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    sender = cluster.node("n1").peers.snapshots
    with capture_logs() as logs:
        await leave_n3_behind(cluster, kv)
        await cluster.until(lambda: sender.not_sent > 1)
        cluster.network.heal()
        await cluster.until(lambda: sender.sent)
    started = [(line["to"], line["reason"]) for line in logs if line["event"] == "snapshot started"]
    assert started == [("n3", "WAL retention is disabled")]
