"""Tests transactions that exceed the shards' limits on prepared transactions (invariant 15)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvcommon.hashing import shard_of
from kvnode import rules
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.steps import outcome
from tests.sim.workloads.txn import spread


def transaction(number: int, ranges: int = 0, size_bytes: int = 1) -> kv_pb2.TxnRequest:
    """Return a transaction that conflicts with no other. The anchor alternates between two shards."""
    keys = sorted(spread(b"%d/" % number, 2, 2), reverse=number % 2 == 1)
    operations: list[Any] = [{"put": {"key": key, "value": bytes(size_bytes)}} for key in keys]
    operations += [{"range": {"prefix": b"r%d/%d/" % (number, each)}} for each in range(ranges)]
    return kv_pb2.TxnRequest(then=operations)


async def separate_leaders(cluster: SimulatedCluster) -> None:
    for shard, name in enumerate(("n1", "n2")):
        if cluster.leader(shard).name != name:
            await cluster.transfer(shard, name)


@pytest.mark.parametrize(
    ("limit", "value", "shape"),
    [
        ("TRANSACTION_RANGES_PER_SHARD_MAX", 4, {"ranges": 2}),
        ("TRANSACTIONS_PREPARED_SIZE_BYTES_MAX", 40_000, {"size_bytes": 20_000}),
        ("TRANSACTIONS_PREPARED_PER_SHARD_MAX", 2, {}),
    ],
)
@on_simulated_cluster(shards=2)
async def test_transactions_that_fill_different_shards_do_not_deadlock(
    cluster: SimulatedCluster,
    kv: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    limit: str,
    value: int,
    shape: dict[str, int],
) -> None:
    """The timeout is too short for the recovery of abandoned transactions to end a deadlock."""
    monkeypatch.setattr(rules, limit, value)
    await separate_leaders(cluster)
    stub = cluster.stub("n3")
    calls = [outcome(stub.Txn(transaction(number, **shape), timeout=0.9)) for number in range(20)]
    assert await asyncio.gather(*calls) == ["OK"] * 20


@on_simulated_cluster(shards=2)
async def test_small_transaction_overtakes_large_ones(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "TRANSACTION_RANGES_PER_SHARD_MAX", 2)
    await separate_leaders(cluster)
    stub = cluster.stub("n3")
    large = [asyncio.ensure_future(stub.Txn(transaction(n, ranges=2), timeout=30)) for n in range(60)]
    await asyncio.wait(large, return_when=asyncio.FIRST_COMPLETED)
    await stub.Txn(transaction(100), timeout=30)
    assert sum(call.done() for call in large) < 15
    await asyncio.gather(*large)


@on_simulated_cluster(shards=2)
async def test_waiting_prepares_move_to_a_new_leader(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "TRANSACTION_RANGES_PER_SHARD_MAX", 2)
    await separate_leaders(cluster)
    stub = cluster.stub("n2")
    requests = [transaction(number, ranges=2) for number in range(60)]
    local = [request for request in requests if shard_of(request.then[0].put.key, 2) == 1]
    calls = [asyncio.ensure_future(stub.Txn(request, timeout=10)) for request in local]
    await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    await cluster.transfer(0, "n3")
    await asyncio.gather(*calls)
    await cluster.transfer(0, "n1")
    await stub.Txn(transaction(100, ranges=2), timeout=1)
