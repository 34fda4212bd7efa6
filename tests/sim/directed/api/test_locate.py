"""Tests of `Cluster.Locate`."""

from __future__ import annotations

import pytest

from kvapi.v1 import cluster_pb2
from kvclient import AsyncClient
from kvnode import rules
from kvnode.errors import InvalidRequest
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import cluster_service


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_empty_key_error_names_the_current_limit(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "KEY_SIZE_BYTES_MAX", 123)
    with pytest.raises(InvalidRequest, match="1 to 123 bytes"):
        await cluster_service(cluster.node("n1")).topology.locate(cluster_pb2.LocateRequest())
