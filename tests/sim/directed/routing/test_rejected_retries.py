"""Tests that the rejection of a retry does not hide an earlier attempt of its request (invariant 12)."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode import limits
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.directed.steps import outcome
from tests.sim.workloads.txn import spread


@on_simulated_cluster(shards=2)
async def test_overloaded_coordinator_does_not_deny_an_acknowledged_transaction(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The anchor first has only the transaction's vote, and stores its result when a push commits it."""
    name = kv_pb2.RequestId(session=bytes(16), sequence=1, started=cluster.node("n1").core.clock.now())
    keys = spread(b"n", 2, 2)
    request = kv_pb2.TxnRequest(then=[{"increment": {"key": key}} for key in keys], request=name)
    stub = cluster.stub("n3")
    withhold_decisions(cluster)
    first = await stub.Txn(request, timeout=5)
    monkeypatch.setattr(limits, "TRANSACTIONS_COORDINATED_MAX", 0)
    assert await outcome(stub.Txn(request, timeout=0.3)) == "OUTCOME_UNKNOWN"
    for key in keys:
        assert await kv.get(key)
    assert (await stub.Txn(request, timeout=5)).results == first.results
    request.request.sequence = 2
    assert await outcome(stub.Txn(request, timeout=5)) == "OVERLOADED"


@on_simulated_cluster(shards=2)
async def test_stored_result_is_sent_although_it_has_to_wait_in_the_scheduler(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = kv_pb2.RequestId(session=bytes(16), sequence=1, started=cluster.node("n1").core.clock.now())
    request = kv_pb2.TxnRequest(
        then=[{"increment": {"key": key}} for key in spread(b"n", 2, 2)], request=name
    )
    token = (await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"other"), timeout=5)).served.session
    first = await cluster.stub("n1").Txn(request, timeout=5)
    await asyncio.sleep(1)
    monkeypatch.setattr(limits, "TRANSACTIONS_COORDINATED_MAX", 0)
    request.session = token * (45_000 // len(token))  # Parsing it uses up the work of one iteration.
    for node in ("n1", "n2", "n3"):
        assert (await cluster.stub(node).Txn(request, timeout=5)).results == first.results
