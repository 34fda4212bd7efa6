"""Tests that a base with its deltas equals the full backup of the same cut (invariant 43).

`Chain.cut` makes that comparison, and the cluster's fixture fails the test if it finds a difference.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import suppress

import grpc
import pytest

from kvapi.v1.backup_pb2 import BeginBackupRequest, RecordBackupRequest
from kvclient import AsyncClient, Increment, KvError, Put
from kvnode import rules
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.directed.etcd.caller import ALL, EtcdError, create, keyspace_on
from tests.sim.directed.resharding.splitting import begin_split, repeating, split, until_split
from tests.sim.workloads.backups import backup_stub, read_backup
from tests.sim.workloads.continuous_backup import Chain
from tests.sim.workloads.txn import spread

KIB = 1024


def limit_events(cluster: SimulatedCluster, size_bytes: int) -> None:
    """Shrink the event buffers, and with them the keys of evicted events."""
    for name in cluster.nodes:
        cluster.node(name).serving.watches.history_size_bytes_max = size_bytes


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
@on_simulated_cluster(shards=2)
async def test_chain_equals_full_backup_across_restarts_splits_and_large_deletes(
    cluster: SimulatedCluster, kv: AsyncClient, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "KEYSPACE_DELETE_WORK_MAX", 40)
    rng = random.Random(seed)
    etcd = await create(cluster)
    chain = Chain(cluster)
    cuts = Counter[str]()

    async def write() -> None:
        key = f"k/{rng.randrange(40)}"
        steps = (
            lambda: kv.put(key, rng.randbytes(8), ttl=rng.choice((None, 1, 60))),
            lambda: kv.put(key, "eventual", consistency="eventual"),
            lambda: kv.put(key, "leased", lease=lease),
            lambda: kv.delete(key),
            lambda: kv.txn().then(*(Increment(account) for account in spread(b"a", 3, 2))).commit(),
            lambda: kv.put_many({f"bulk/{number}": "v" for number in range(150)}),
            lambda: kv.delete_prefix("bulk/"),
            lambda: kv.put_many({f"etcd/{{apps}}{number}": "v" for number in range(40)}),
            lambda: etcd.call("DeleteRange", **ALL),
        )
        with suppress(KvError, EtcdError):
            await rng.choice(steps)()

    async def cut() -> None:
        with suppress(grpc.RpcError):
            cuts[await chain.cut("n1")] += 1

    limit_events(cluster, 64 * KIB)
    async with kv.lease(20) as lease, repeating(write, write, cut, pause_s=0.15):
        for name in ("n2", "n3"):
            await asyncio.sleep(1)
            cluster.nodes[name].kill()
            await asyncio.sleep(1)
            cluster.nodes[name].start()
        await asyncio.sleep(2)
        await begin_split(cluster, 4)
        await until_split(cluster, 4)
        await asyncio.sleep(1)
    assert cluster.counts["deltas compared"] > 10 * cuts["base"]


@on_simulated_cluster()
async def test_delta_has_only_the_changes_even_if_their_events_were_evicted(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    limit_events(cluster, 64 * KIB)
    await kv.put_many({f"{prefix}/{number}": "v" for prefix in ("old", "gone") for number in range(1_000)})
    stub = backup_stub(cluster, "n2")
    base = (await read_backup(stub, await stub.BeginBackup(BeginBackupRequest(continuous=True)))).header
    await kv.delete_prefix("gone/")
    for _ in range(20):
        await kv.put("hot", bytes(10 * KIB))
    await asyncio.sleep(0.2)
    assert cluster.node("n1").replicas[0].machine.events.floor > base.cut[0]
    request = BeginBackupRequest(continuous=True, since=base.cut, since_generation=base.generation)
    chunks = list(await read_backup(stub, await stub.BeginBackup(request)))
    assert [key for chunk in chunks for key in chunk.keys] == [b"hot"]
    assert sum(len(chunk.deleted_keys) for chunk in chunks) == 1_000
    assert sum(chunk.total_keys for chunk in chunks) == 1_001


@on_simulated_cluster()
async def test_too_many_changes_require_a_new_base(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    limit_events(cluster, 4 * KIB)
    chain = Chain(cluster)
    await chain.cut("n1")
    await kv.put_many({random.Random(number).randbytes(16): "v" for number in range(300)})
    await asyncio.sleep(0.2)
    assert [await chain.cut("n1"), await chain.cut("n1")] == ["base", "delta"]


@on_simulated_cluster()
async def test_leader_that_has_restarted_since_the_last_cut_requires_a_new_base(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    chain = Chain(cluster)
    await chain.cut("n1")
    await kv.put("k", "v")
    await asyncio.sleep(0.5)
    for sim in cluster.nodes.values():
        await cluster.node(sim.name).storage.flusher.flush()
        sim.kill()
        sim.start()
    await kv.get("k", timeout=10)
    assert await chain.cut("n1") == "base"


@on_simulated_cluster()
async def test_chain_continues_across_two_splits_with_evicted_events(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    limit_events(cluster, 16 * KIB)
    await kv.put_many([(f"ttl/{number}", "v", 600) for number in range(20)])
    chain = Chain(cluster)
    await chain.cut("n1")
    await kv.put_many({f"k/{number}": "v" for number in range(300)})
    await split(cluster, 2)
    await split(cluster, 4)
    await asyncio.sleep(1)
    assert (await chain.cut("n2"), cluster.counts["deltas compared"]) == ("delta", 1)


@on_simulated_cluster(shards=2)
async def test_delta_has_a_committed_transaction_that_a_shard_has_not_applied(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    chain = Chain(cluster)
    await chain.cut("n1")
    withhold_decisions(cluster, False)
    await kv.txn().then(*(Put(key, "v") for key in spread(b"k", 2, 2))).commit()
    assert [await chain.cut("n3"), await chain.cut("n3")] == ["delta"] * 2


@on_simulated_cluster(shards=2)
async def test_no_cut_assumes_the_commit_of_a_transaction_that_full_disks_leave_undecided(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    withhold_decisions(cluster, False)
    await kv.txn().then(*(Put(key, "v") for key in spread(b"k", 2, 2))).commit()
    await asyncio.sleep(0.1)
    for name in cluster.nodes:
        cluster.node(name).storage.driver.out_of_space = True
    with pytest.raises(grpc.RpcError, match="no disk space"):
        await Chain(cluster).cut("n3")


@pytest.mark.parametrize("how", ["delete", "revoke", "drop"])
@on_simulated_cluster()
async def test_delta_completes_a_deletion_that_is_in_progress(
    cluster: SimulatedCluster, kv: AsyncClient, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "KEYSPACE_DELETE_WORK_MAX", 20)
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 40)
    etcd = await create(cluster)
    await etcd.call("LeaseGrant", ID=7, TTL=60)
    for number in range(100):
        await etcd.put(b"k%d" % number, lease=7 * (number % 5 > 0))
    chain = Chain(cluster)
    await chain.cut("n1")
    deletions = {
        "delete": lambda: etcd.call("DeleteRange", **ALL),
        "revoke": lambda: etcd.call("LeaseRevoke", ID=7),
        "drop": lambda: etcd.change(drop={}),
    }
    deleting = asyncio.create_task(deletions[how]())
    await cluster.until(lambda: keyspace_on(cluster).info.keys < 100)
    await chain.cut("n1")
    assert keyspace_on(cluster).info.keys > 20, "the deletion has finished too early for this test"
    await deleting
    await asyncio.sleep(5)
    assert (await chain.cut("n1"), cluster.counts["deltas compared"]) == ("delta", 2)


@on_simulated_cluster()
async def test_delta_has_the_remaining_keys_of_an_ended_lease(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "EXPIRE_MAX", 2)
    lease = kv.lease(60)
    for number in range(100):
        await kv.put(f"k/{number}", "v", lease=lease)
    chain = Chain(cluster)
    await chain.cut("n1")
    revoking = asyncio.create_task(lease.revoke())
    expiry = cluster.node(cluster.leader().name).replicas[0].machine.expiry
    await cluster.until(lambda: expiry.leases.ending)
    await chain.cut("n1")
    assert expiry.leases.ending
    await revoking


@on_simulated_cluster()
async def test_cut_of_another_generation_is_not_continued(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    stub = backup_stub(cluster, "n1")
    base = (await read_backup(stub, await stub.BeginBackup(BeginBackupRequest(continuous=True)))).header
    with pytest.raises(grpc.RpcError, match="another cluster"):
        await stub.BeginBackup(BeginBackupRequest(continuous=True, since=base.cut, since_generation=1))


@on_simulated_cluster()
async def test_only_a_continuous_backup_records_the_time_of_a_cut(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    stub = backup_stub(cluster, "n2")
    header = (await stub.BeginBackup(BeginBackupRequest())).header
    for continuous in (False, True):
        await stub.RecordBackup(
            RecordBackupRequest(generation=header.generation, taken_ms=header.taken_ms, continuous=continuous)
        )
        await asyncio.sleep(1)
        known = cluster.node("n3").map
        assert (known.last_backup_s, known.last_cut_s) == (
            header.taken_ms // 1000,
            known.last_backup_s * continuous,
        )
