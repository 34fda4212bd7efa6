"""Tests that no write overtakes an acknowledged transaction in a watch or a keyspace (invariants 17, 32)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvclient import AsyncClient, AsyncWatch, Put
from kvcommon.hashing import shard_of
from kvnode import limits
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.directed.etcd.caller import PREFIX, Caller, create
from tests.sim.workloads.txn import spread

JOB = b"{job}/"


async def commit_without_decision(cluster: SimulatedCluster, kv: AsyncClient, *keys: bytes) -> None:
    """Commit a transaction across shards that stays unresolved until a push, about a second later."""
    others = spread(b"other/" + keys[0].replace(b"{", b""), 2, 2)
    elsewhere = next(key for key in others if shard_of(key, 2) != shard_of(keys[0], 2))
    withhold_decisions(cluster)
    await kv.txn().then(Put(elsewhere, "v"), *(Put(key, "v") for key in keys)).commit()


async def next_keys(watch: AsyncWatch, count: int, within: float = 10) -> list[bytes]:
    changes: list[Any] = [await watch.next(wait_timeout=within) for _ in range(count)]
    return [change.key.removeprefix(JOB) for change in changes if change is not None]


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@on_simulated_cluster(shards=2)
async def test_only_a_watch_of_its_keys_waits_for_a_transaction(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: Any
) -> None:
    async with (
        kv.watch(prefix=JOB, consistency=consistency) as both,
        kv.watch(prefix=JOB + b"r", consistency=consistency) as unrelated,
    ):
        await kv.put(JOB + b"before", "v")
        await commit_without_decision(cluster, kv, JOB + b"data")
        await kv.put(JOB + b"ready", "v")
        assert await next_keys(unrelated, 1, within=0.2) == [b"ready"]
        assert await next_keys(both, 3) == [b"before", b"data", b"ready"]


@on_simulated_cluster(shards=2)
async def test_transactions_arrive_in_the_order_of_their_votes_wherever_the_watch_resumes(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_PAGE_EVENTS_MAX", 3)
    expected = [b"a1", b"a2", b"between", b"b1", b"b2", b"last"]
    async with kv.watch(prefix=JOB) as watch:
        await commit_without_decision(cluster, kv, JOB + b"a1", JOB + b"a2")
        await kv.put(JOB + b"between", "v")
        elsewhere = next(key for key in spread(b"k", 2, 2) if shard_of(key, 2) != shard_of(JOB, 2))
        await kv.txn().then(Put(elsewhere, "v"), Put(JOB + b"b1", "v"), Put(JOB + b"b2", "v")).commit()
        await kv.put(JOB + b"last", "v")
        tokens = [watch.resume_token]
        for key in expected:
            assert await next_keys(watch, 1) == [key]
            tokens.append(watch.resume_token)
    for count, token in enumerate(tokens):
        async with kv.watch(prefix=JOB, resume_token=token) as resumed:
            assert await next_keys(resumed, len(expected) + 1, within=0.3) == expected[count:]


@on_simulated_cluster(shards=2)
async def test_snapshot_ends_before_an_unresolved_transaction(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A session's watch does not wait for the votes of other clients before it starts."""
    await kv.put(JOB + b"ready", "old")
    await commit_without_decision(cluster, kv, JOB + b"data")
    await kv.put(JOB + b"ready", "new")
    await asyncio.sleep(0.25)
    async with kv.session().watch(prefix=JOB, snapshot=True) as watch:
        changes: list[Any] = [await watch.next(wait_timeout=10) for _ in range(3)]
    assert [(change.key, change.value) for change in changes] == [
        (JOB + b"ready", b"old"),
        (JOB + b"data", b"v"),
        (JOB + b"ready", b"new"),
    ]


@on_simulated_cluster(shards=2)
async def test_revisions_of_a_keyspace_respect_real_time(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    etcd = await create(cluster)
    await commit_without_decision(cluster, kv, PREFIX + b"data")
    assert await etcd.put(b"ready") == 3
    await commit_without_decision(cluster, kv, PREFIX + b"data")
    assert (await Caller(cluster, "n2").call("Range", key=b"ready")).header.revision == 4
