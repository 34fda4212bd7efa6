"""Tests key TTLs and leases through the SDK on a simulated cluster."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from kvclient import AsyncClient, Get, Increment, Key, LeaseExpired, Put, errors
from kvcommon.hashing import shard_of
from kvnode import limits, rules
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.workloads.txn import spread


@on_simulated_cluster(shards=3)
async def test_key_with_a_ttl_expires_on_time_for_every_kind_of_write(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Every kind of read also reports the remaining TTL."""
    await kv.put("starts the clocks", "", ttl=100)
    await asyncio.sleep(0.5)
    began = cluster.loop.now
    await kv.put("k1", "v", ttl=timedelta(seconds=2))
    await kv.put("k2", "v", ttl=2, consistency="eventual")
    await kv.put_many({"k3": "v"}, ttl=2)
    await (
        kv.batch()
        .put("k4", "v", ttl=2)
        .increment("k5", ttl=2)
        .increment("k6", ttl=2, consistency="eventual")
        .run()
    )
    await kv.txn().then(Put("k7", json=1, ttl=2), Increment("k8", ttl=2)).commit()
    async with kv.transaction() as transaction:
        transaction.put("k9", "v", ttl=2)
    await asyncio.sleep(began + 1.95 - cluster.loop.now)
    read = [
        *[item async for item in kv.range(prefix="k")],
        await kv.get("k1"),
        *(await kv.txn().then(Get("k7")).commit()).results,
    ]
    assert [0 < item.ttl_remaining < 1.2 for item in read] == [True] * 11
    await asyncio.sleep(0.25)
    assert await kv.count(prefix="k") == 0


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@on_simulated_cluster()
async def test_increment_keeps_the_expiry_time_of_its_key(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: Any
) -> None:
    """A rate limiter's window must end no matter how often its counter is incremented."""
    for ttl in (3, None, 3):
        await kv.increment("n", ttl=ttl, consistency=consistency)
        await asyncio.sleep(0.9)
    assert (await kv.get("n")).text == "3"
    await asyncio.sleep(0.5)
    assert await kv.get("n") is None


@pytest.mark.slow
@on_simulated_cluster(shards=3)
async def test_lease_keeps_keys_on_all_shards_through_a_rolling_restart(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lease has one part per shard. Closing it deletes all its keys, even over several log entries."""
    monkeypatch.setattr(rules, "EXPIRE_MAX", 2)
    monkeypatch.setattr(limits, "LEASES_PAGE_MAX", 2)
    async with kv.lease(5) as lease:
        await asyncio.gather(*(kv.put(f"k{number}", "v", lease=lease) for number in range(30)))
        for sim in cluster.nodes.values():
            sim.kill()
            await asyncio.sleep(4)
            sim.start()
            await asyncio.sleep(2)
        lease.check()
        assert (await kv.count(), [item.ttl async for item in kv.list_leases()]) == (30, [5, 5, 5])
    assert await kv.count() == 0
    with pytest.raises(LeaseExpired):
        await kv.put("k0", "v", lease=lease)


@on_simulated_cluster(shards=3)
async def test_lease_that_loses_one_shard_revokes_the_others(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The client detects the loss at the next renewal."""
    async with kv.lease(30) as lease:
        await asyncio.gather(*(kv.put(f"k{number}", "v", lease=lease) for number in range(30)))
        part = (await kv.get("k0")).lease
        assert (await kv.revoke_lease(part), await kv.revoke_lease(part)) == (True, False)
        assert await lease.lost.wait(12)
        await asyncio.sleep(0.1)
        assert await kv.count() == 0


@pytest.mark.slow
@on_simulated_cluster()
async def test_renewals_are_batched_and_bypass_full_queues(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node rejects all other requests, and the client's limiter blocks all operations (invariant 21)."""
    leases = [kv.lease(6) for _ in range(200)]
    await asyncio.gather(*(lease.id_for("k") for lease in leases))
    monkeypatch.setattr(limits, "PROPOSALS_PER_SHARD_MAX", 0)
    cluster.node("n1").kv.admission.direct.add("other", 1 << 30)
    monkeypatch.setattr(kv._context.executor.limiter, "acquire", lambda _: cluster.loop.create_future())
    before = cluster.node("n1").replicas[0].applied
    await asyncio.sleep(20)
    assert not any(lease.lost for lease in leases)
    assert cluster.node("n1").replicas[0].applied - before < 35


@on_simulated_cluster()
async def test_keys_that_expire_together_are_deleted_and_garbage_collected_promptly(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader proposes the entries back to back, and the shard is idle afterwards."""
    monkeypatch.setattr(rules, "EXPIRE_MAX", 4)
    monkeypatch.setattr(limits, "GC_TOMBSTONES_MAX", 16)
    machine = cluster.node("n1").replicas[0].machine
    await kv.put_many({f"k{number}": "v" for number in range(400)}, ttl=1)
    await cluster.until(lambda: not machine.rows.keys, within=1.5)
    await cluster.until(lambda: not machine.rows.tombstones, within=4)
    applied = machine.applied
    await asyncio.sleep(5)
    assert machine.applied == applied


@on_simulated_cluster(nodes=1)
async def test_sequential_keys_sort_newest_first(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Each put returns the key that it created."""
    keys = [(await kv.put("{log}/", "v", sequential=True)).key for _ in range(20)]
    assert [item.key async for item in kv.range(reverse=True)] == keys


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"ttl": 0}, "ttl"),
        ({"ttl": float("nan")}, "ttl"),
        ({"lease": "mine"}, "lease"),
        ({"lease": 1025}, "lease"),
        ({"lease": 1024, "ttl": 1}, "ttl_ms"),
        ({"lease": 1024, "consistency": "eventual"}, "lease"),
        ({"sequential": True}, "sequential"),
    ],
)
@on_simulated_cluster(nodes=1)
async def test_put_with_invalid_expiry_options_names_the_field(
    cluster: SimulatedCluster, kv: AsyncClient, options: Any, field: str
) -> None:
    """A TTL of 0 is invalid and does not mean that the key never expires."""
    with pytest.raises(errors.InvalidArgument) as rejected:
        await kv.put("k", "v", **options)
    assert rejected.value.field == field


@pytest.mark.slow
@pytest.mark.parametrize("is_revoked", [False, True])
@on_simulated_cluster(shards=2)
async def test_key_expires_although_transactions_keep_reading_it(
    cluster: SimulatedCluster, kv: AsyncClient, is_revoked: bool
) -> None:
    """The transactions' shared locks overlap, so the key is never unlocked by chance."""
    lease = kv.lease(60)
    began = cluster.loop.now
    await (kv.put("k", "v", lease=lease) if is_revoked else kv.put("k", "v", ttl=0.1))

    async def read(number: int) -> None:
        await asyncio.sleep(number * 0.0031)
        while await kv.txn().if_(Key("k").exists()).then(Put(f"o{number}", "")).commit():
            assert cluster.loop.now - began < (0.27 if is_revoked else 0.5)
            if number < 4 and cluster.loop.now - began > 0.2:
                await lease.revoke()

    await asyncio.gather(
        *(read(number) for number in range(40) if shard_of(b"o%d" % number, 2) != shard_of(b"k", 2))
    )


@pytest.mark.parametrize("step", ["create", "overwrite", "compare"])
@on_simulated_cluster(shards=3)
async def test_keys_are_gone_when_a_revocation_right_after_a_transaction_returns(
    cluster: SimulatedCluster, kv: AsyncClient, step: str
) -> None:
    """A transaction across shards is acknowledged before it writes its keys and releases its locks."""
    keys = spread(b"k", 3, 3)
    async with kv.lease(60) as lease:
        if step != "create":
            await asyncio.gather(*(kv.put(key, "v", lease=lease) for key in keys))
        withhold_decisions(cluster)
        if step == "compare":
            await kv.txn().if_(*(Key(key).exists() for key in keys)).then(Put("done", "")).commit()
        else:
            await kv.txn().then(*(Put(key, "v", lease=lease) for key in keys)).commit()
    assert await kv.count(prefix="k") == 0


@on_simulated_cluster(shards=3)
async def test_revocation_does_not_report_success_while_a_transaction_may_still_write_a_key(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    keys = spread(b"k", 3, 3)
    lease = kv.lease(60)
    unrelated = await kv.lease(60).id_for(keys[1])
    puts = [Put(key, "v", lease=lease) for key in keys]
    withhold_decisions(cluster)
    await kv.txn().then(*puts).commit()
    assert await kv.revoke_lease(unrelated, timeout=0.2)
    with pytest.raises(errors.TransientError):
        await kv.revoke_lease(await lease.id_for(keys[1]), timeout=0.2)
    await lease.revoke()
    assert await kv.count(prefix="k") == 0
