"""Tests that a relay stream recovers after its backlog has reached the limit."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode import limits
from tests.sim import relay_streams
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster()
async def test_forwarding_resumes_after_a_whole_backlog_was_dropped(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An injected partition drops messages without ending their stream, so the peer never reports them."""
    monkeypatch.setattr(limits, "RELAY_BACKLOG_SIZE_BYTES_MAX", 1_000)
    monkeypatch.setattr(relay_streams, "GAP_PROBABILITY", 1.0)
    follower = cluster.stub("n2")
    await follower.Put(kv_pb2.PutRequest(key=b"before"), timeout=1.0)
    cluster.network.cut("n2", "n1")
    with pytest.raises(grpc.aio.AioRpcError):
        await follower.Put(kv_pb2.PutRequest(key=b"dropped", value=bytes(2_000)), timeout=0.1)
    await asyncio.sleep(0.05)
    cluster.network.heal()
    with suppress(grpc.aio.AioRpcError):
        await follower.Put(kv_pb2.PutRequest(key=b"first"), timeout=1.0)
    assert (await follower.Put(kv_pb2.PutRequest(key=b"second"), timeout=1.0)).revision
