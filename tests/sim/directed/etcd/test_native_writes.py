"""Tests that every kind of native write into a keyspace is an ordinary revision for etcd's clients."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Put
from kvclient.errors import KvError
from kvcommon.hashing import shard_of
from kvnode.errors import DeadlineExpired, KeyspaceError, KvnodeError
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.directed.etcd.caller import ALL, PREFIX, Caller, create, keyspace_on
from tests.sim.workloads.txn import spread
from tests.support.node_services import serve

ELSEWHERE = next(key for key in spread(b"k", 2, 2) if shard_of(key, 2) != shard_of(PREFIX, 2))
"""A key in the other of two shards."""


def summary(events: list[Any]) -> list[tuple[int, bytes, bytes | None]]:
    """Return the revision, the key and the value of each event. The value of a delete is None."""
    return [(event.kv.mod_revision, event.kv.key, None if event.type else event.kv.value) for event in events]


@on_simulated_cluster(shards=2)
async def test_native_writes_are_watched_live_and_from_the_history(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await create(cluster)
    etcd = Caller(cluster, "n2")
    live = await etcd.watch(prev_kv=True)
    await kv.put(PREFIX + b"a", "strong")
    await kv.delete(PREFIX + b"missing")
    await kv.increment(PREFIX + b"n")
    await kv.txn().then(Put(PREFIX + b"a", "txn"), Put(PREFIX + b"b", "txn"), Put(ELSEWHERE, "txn")).commit()
    await kv.put(PREFIX + b"b", "ttl", ttl=1)
    await asyncio.sleep(2)
    async with kv.lease(10) as lease:
        await kv.put(PREFIX + b"c", "leased", lease=lease)
        assert (await etcd.call("Range", key=b"c")).kvs[0].lease == 0
    await kv.put(PREFIX + b"a", "eventual", consistency="eventual")
    await asyncio.sleep(1)
    await kv.delete_prefix(PREFIX)
    events = await live.events(10)
    assert summary(events) == [
        (2, b"a", b"strong"),
        (3, b"n", b"1"),
        (4, b"a", b"txn"),
        (4, b"b", b"txn"),
        (5, b"b", b"ttl"),
        (6, b"b", None),
        (7, b"c", b"leased"),
        (8, b"c", None),
        (9, b"a", b"eventual"),
        (10, b"a", None),
        (10, b"n", None),
    ]
    assert await (await etcd.watch(start_revision=1, prev_kv=True)).events(10) == events


async def lock_key(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Commit a cross-shard transaction that puts the key k, and leave it prepared until a push."""
    withhold_decisions(cluster)
    await kv.txn().then(Put(PREFIX + b"k", "txn"), Put(ELSEWHERE, "txn")).commit()
    assert keyspace_on(cluster).info.keys == 0


@pytest.mark.parametrize("node", ["n1", "n2"])
@pytest.mark.parametrize("method", ["Range", "Put", "DeleteRange", "Txn"])
@on_simulated_cluster(shards=2)
async def test_request_waits_for_an_acknowledged_transaction(
    cluster: SimulatedCluster, kv: AsyncClient, method: str, node: str
) -> None:
    etcd = await create(cluster, node)
    await lock_key(cluster, kv)
    if method == "Range":
        assert [item.value for item in (await etcd.list()).kvs] == [b"txn"]
    elif method == "Put":
        assert (await etcd.call("Put", key=b"k", prev_kv=True)).prev_kv.value == b"txn"
    elif method == "DeleteRange":
        assert (await etcd.call("DeleteRange", **ALL)).deleted == 1
    else:
        compare = pb.EtcdCompare(key=b"k", target="VALUE", value=b"txn")
        assert (await etcd.call("Txn", compare=[compare])).succeeded


@on_simulated_cluster(shards=2)
async def test_eventual_writes_behind_a_lock_get_a_revision_each(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    watch = await etcd.watch()
    await kv.txn().then(Put(PREFIX + b"other", "v"), Put(ELSEWHERE, "v")).commit()
    await watch.events(2)
    withhold_decisions(cluster)
    await kv.txn().then(Put(PREFIX + b"k", "10"), Put(ELSEWHERE, "txn")).commit()
    for _ in range(2):
        await kv.increment(PREFIX + b"k", consistency="eventual")
    assert keyspace_on(cluster).info.revision == 2
    assert summary(await watch.events(5)) == [(3, b"k", b"10"), (4, b"k", b"11"), (5, b"k", b"12")]


@on_simulated_cluster(shards=2)
async def test_drop_deletes_the_key_of_a_prepared_transaction(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The transaction creates its key after the deletion has passed that place."""
    etcd = await create(cluster)
    keyspaces = cluster.node("n1").replicas[shard_of(PREFIX, 2)].machine.keyspaces
    await asyncio.sleep(1 - cluster.loop.now % 1)
    await lock_key(cluster, kv)
    await etcd.change(drop={})
    with pytest.raises(KvError, match="being dropped"):
        await kv.put(PREFIX + b"late", "v")
    await cluster.until(lambda: not keyspaces.by_name)
    assert await kv.count(prefix=PREFIX) == 0


@on_simulated_cluster()
async def test_native_deletions_leave_a_following_keyspace_alone(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """These requests delete keys that they do not name."""
    etcd = Caller(cluster)
    await etcd.change(create={"following": True})
    await etcd.change(importing=True, lease_grant={"ID": 7, "TTL": 60})
    await etcd.change(copy={"keys": [{"key": b"a/1", "mod_revision": 2, "lease": 7}], "revision": 2})
    copied = await kv.get(PREFIX + b"a/1")
    assert copied is not None
    for prefix in (b"etcd/", PREFIX, PREFIX + b"a/"):
        with pytest.raises(KvError, match="still copying"):
            await kv.delete_prefix(prefix)
    with pytest.raises(KvError, match="still copying"):
        await kv.revoke_lease(copied.lease)
    assert await kv.delete_prefix(b"etcd/{other}") == 0
    assert await kv.count(prefix=PREFIX) == 1


@on_simulated_cluster()
async def test_isolated_leader_does_not_refuse_a_write_because_of_its_keyspace(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The other nodes may have promoted the keyspace, and clients do not retry after such a refusal."""
    await Caller(cluster).change(create={"following": True})
    name = cluster.leader(0).name
    cluster.network.partition([name], [other for other in cluster.nodes if other != name])
    with pytest.raises(KvnodeError) as caught:
        await serve(cluster.node(name).kv, kv_pb2.PutRequest(key=PREFIX + b"k"), timeout=0.2)
    assert not isinstance(caught.value, KeyspaceError)
    cluster.network.heal()


@on_simulated_cluster()
async def test_isolated_leader_does_not_refuse_a_revocation_because_of_its_keyspace(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A coroutine proposes the revocation, and it needs the same confirmation as a put."""
    etcd = Caller(cluster)
    await etcd.change(create={"following": True})
    await etcd.change(importing=True, lease_grant={"ID": 7, "TTL": 60})
    name = cluster.leader(0).name
    leader = cluster.node(name)
    [lease] = leader.replicas[0].machine.expiry.leases.active
    cluster.network.partition([name], [other for other in cluster.nodes if other != name])
    with pytest.raises(DeadlineExpired, match="confirmed the leader"):
        await serve(leader.kv, kv_pb2.RevokeRequest(lease=lease), timeout=0.2)
    cluster.network.heal()


@on_simulated_cluster()
async def test_write_is_retried_if_the_leader_steps_down_before_it_confirms_a_refusal(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The client receives the next leader's answer, not the error of the failed confirmation."""
    await Caller(cluster).change(create={"following": True})
    name = cluster.leader(0).name
    node = cluster.node(name)
    cluster.network.partition([name], [other for other in cluster.nodes if other != name])
    writing = asyncio.ensure_future(serve(node.kv, kv_pb2.PutRequest(key=PREFIX + b"k"), timeout=30))
    while node.replicas[0].is_leader:
        await asyncio.sleep(0.01)
    cluster.network.heal()
    with pytest.raises(KeyspaceError):
        await writing
