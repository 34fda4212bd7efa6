"""Tests which heartbeats a leader sends for strong reads, in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode.codec.messages import HeartbeatRequest
from kvnode.peer import heartbeats
from kvnode.protocol.raft.leader import COMMIT_BROADCAST_DELAY
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.network import LinkQuality


def link(latency_s: float) -> LinkQuality:
    """Return a link with an almost constant latency."""
    return LinkQuality(latency_s_min=latency_s, latency_s_mean=1e-6, spike_probability=0.0)


async def make_n2_nearest(cluster: SimulatedCluster, n3_latency_s: float = 0.001) -> None:
    """Give the link from n1 to n3 a longer latency than all others, and let n1 measure that."""
    cluster.network.set_quality(link(0.0001))
    cluster.network.set_quality(link(n3_latency_s), "n1", "n3")
    await asyncio.sleep(5.0)


def record_requests(cluster: SimulatedCluster, patch: pytest.MonkeyPatch) -> list[tuple[str, Any]]:
    """Return a list that receives the receiver and the request of each further call of n1."""
    sent: list[tuple[str, Any]] = []
    call = cluster.network._call

    def record(endpoint: Any, target: str, request: Any, timeout: float) -> Any:
        if endpoint.name == "n1":
            sent.append((target, request))
        return call(endpoint, target, request, timeout)

    patch.setattr(cluster.network, "_call", record)
    return sent


async def time_read(cluster: SimulatedCluster, name: str = "n1") -> float:
    """Make a strong read on a node, and return the virtual time that it took."""
    started = cluster.loop.now
    await cluster.stub(name).Get(kv_pb2.GetRequest(key=b"k"), timeout=5)
    return cluster.loop.now - started


@on_simulated_cluster(shards=4)
async def test_read_round_asks_only_the_nearest_majority_about_the_shard_of_the_read(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await make_n2_nearest(cluster)
    sent = record_requests(cluster, monkeypatch)
    for _ in range(10):
        await time_read(cluster)
    brief = {
        (peer, *(lead.shard for lead in request.leads))
        for peer, request in sent
        if isinstance(request, HeartbeatRequest) and request.progress is None
    }
    assert brief == {("n2", cluster.node("n1").core.shard_map.shard_of(b"k"))}


@on_simulated_cluster()
async def test_read_round_is_extended_when_the_nearest_follower_is_silent(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Only the first reads wait for the hedge. The later ones go to the other follower at once."""
    await make_n2_nearest(cluster)
    cluster.network.cut("n1", "n2")
    durations = [await time_read(cluster) for _ in range(5)]
    assert max(durations) < 3 * heartbeats.HEDGE_DELAY
    assert durations[-1] < heartbeats.HEDGE_DELAY


@on_simulated_cluster()
async def test_read_round_brings_the_commit_index_to_a_follower_outside_the_majority(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Otherwise the follower's read would wait for the next commit broadcast."""
    await make_n2_nearest(cluster, n3_latency_s=0.0003)
    for _ in range(5):
        await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"k"), timeout=5)
        await asyncio.sleep(COMMIT_BROADCAST_DELAY / 5)
        assert await time_read(cluster, "n3") < COMMIT_BROADCAST_DELAY / 2
        await asyncio.sleep(COMMIT_BROADCAST_DELAY)


@on_simulated_cluster()
async def test_read_rounds_do_not_displace_the_heartbeats_for_failure_detection(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.network.set_quality(link(0.002))
    sent = record_requests(cluster, monkeypatch)
    until = cluster.loop.now + 5.5 * cluster.config.failure_detection.heartbeat_interval_ms / 1000

    async def keep_reading() -> None:
        while cluster.loop.now < until:
            await time_read(cluster)

    await asyncio.gather(keep_reading(), keep_reading())
    full = [peer for peer, request in sent if isinstance(request, HeartbeatRequest) and request.progress]
    assert min(full.count("n2"), full.count("n3")) >= 5


@on_simulated_cluster(shards=1)
async def test_request_of_a_follower_confirms_the_leader_without_a_round(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await make_n2_nearest(cluster)
    sent = record_requests(cluster, monkeypatch)
    for _ in range(10):
        await time_read(cluster, "n2")
    rounds = {request.round for _, request in sent if isinstance(request, HeartbeatRequest)}
    assert len(rounds) <= 1
