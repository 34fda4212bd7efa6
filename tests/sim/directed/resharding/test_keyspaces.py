"""Tests that the clients of etcd's API continue when a split moves their keyspace to a new shard."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2
from kvapi.v1.keyspaces_pb2 import KeyspaceCreate
from kvclient import AsyncClient
from kvcommon.hashing import shard_of
from kvnode.shard.keyspace.commands import KeyspaceEntry
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import PREFIX, Caller, Stream, create
from tests.sim.directed.resharding.splitting import (
    KEYS,
    begin_split,
    operator,
    refusal_of,
    repeating,
    shard_counts,
    split,
    until_handover,
    until_last_flush,
    until_split,
)

SHARDS = next(count for count in (2, 3, 4, 5) if shard_of(PREFIX, count))
"""A number of shards with which the keyspace leaves shard 0."""


@on_simulated_cluster(nodes=4)
async def test_revisions_and_watches_continue_without_a_gap(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """One node has no replica at first. No call of etcd's API fails, because its clients do not retry."""
    await create(cluster)
    callers = [Caller(cluster, name) for name in cluster.nodes]
    watches = [await caller.watch() for caller in callers]
    revisions = []

    async def write() -> None:
        revisions.extend(await asyncio.gather(*(caller.put(b"k") for caller in callers)))

    async with repeating(write, pause_s=0.1):
        await until_handover(cluster, SHARDS)
        await write()
        await until_split(cluster, SHARDS)
    expected = list(range(2, 2 + len(revisions)))
    assert sorted(revisions) == expected
    assert [await watch.revisions(expected[-1]) for watch in watches] == [expected] * 4


@on_simulated_cluster()
async def test_history_from_before_a_split_can_be_read_and_watched(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    caller = await create(cluster)
    first = await caller.put(b"k", b"old")
    last = await caller.put(b"k", b"new")
    await split(cluster, SHARDS)
    assert [item.value for item in (await caller.list(revision=first)).kvs] == [b"old"]
    assert await (await caller.watch(start_revision=first)).revisions(last) == [first, last]


@pytest.mark.interpreted
@on_simulated_cluster()
async def test_slow_watch_that_reaches_the_child_during_a_drop_is_told_of_the_drop(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The drop deletes the history first, which must not look like a compaction."""
    monkeypatch.setattr(KeyspaceEntry, "_drop_keys", lambda *_: False)
    caller = await create(cluster)
    watch = await caller.watch()
    watch.is_reading.clear()
    await caller.put(b"k")
    await watch.next()
    await split(cluster, SHARDS)
    await caller.put(b"k")
    await caller.change(drop={})
    await asyncio.sleep(3)
    watch.is_reading.set()
    response = await watch.next()
    assert (response.compact_revision, "dropped" in response.cancel_reason) == (0, True)


@pytest.mark.parametrize("node", ["n1", "n2"])
@on_simulated_cluster()
async def test_keep_alive_stream_renews_its_lease_during_and_after_the_handover(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    """The copies of the lease in the other children expire, which must not end it."""
    caller = await create(cluster, node)
    lease = (await caller.call("LeaseGrant", TTL=5)).ID
    await caller.put(b"k", lease=lease)
    stream = caller.stream("LeaseKeepAlive")
    await until_handover(cluster, SHARDS, node)
    for _ in range(4):
        assert await stream.renew(lease) == 5
        await asyncio.sleep(2)
    await caller.put(b"later", lease=lease)
    assert (await caller.call("LeaseTimeToLive", ID=lease, keys=True)).keys == [b"k", b"later"]
    await caller.call("LeaseRevoke", ID=lease)
    assert (await caller.list()).count == 0


@pytest.mark.parametrize("kind", ["keep-alive", "range", "transaction", "lease"])
@on_simulated_cluster(nodes=4)
async def test_calls_in_flight_at_any_step_of_the_handover_succeed(
    cluster: SimulatedCluster, kv: AsyncClient, kind: str
) -> None:
    lease = (await (await create(cluster)).call("LeaseGrant", TTL=60)).ID

    async def call(caller: Caller, stream: Stream) -> None:
        if kind == "keep-alive":
            assert await stream.renew(lease) == 60
        elif kind == "range":
            await caller.list()
        elif kind == "transaction":
            await caller.call("Txn", success=[{"request_put": {"key": b"k", "lease": lease}}])
        else:
            await caller.call("LeaseRevoke", ID=(await caller.call("LeaseGrant", TTL=60)).ID)

    callers = [Caller(cluster, name) for name in cluster.nodes]
    await until_last_flush(cluster, SHARDS)
    async with repeating(*(partial(call, each, each.stream("LeaseKeepAlive")) for each in callers)):
        await until_split(cluster, SHARDS)


@on_simulated_cluster()
async def test_lease_calls_that_arrive_during_the_handover_wait_for_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    caller = await create(cluster, "n2")
    lease = (await caller.call("LeaseGrant", TTL=60)).ID
    await caller.put(b"k", lease=lease)
    await until_handover(cluster, SHARDS, "n2")
    granted, _ = await asyncio.gather(caller.call("LeaseGrant", TTL=60), caller.call("LeaseRevoke", ID=lease))
    assert [each.ID for each in (await caller.call("LeaseLeases")).leases] == [granted.ID]
    assert (await caller.list()).count == 0


@on_simulated_cluster()
async def test_split_is_cancelled_if_it_would_separate_a_key_from_the_keyspace_of_its_lease(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    caller = await create(cluster)
    await caller.put(b"k", lease=(await caller.call("LeaseGrant", TTL=60)).ID)
    lease = (await kv.get(PREFIX + b"k")).lease
    stray = next(key for key in KEYS if shard_of(key, SHARDS) != shard_of(PREFIX, SHARDS))
    await cluster.stub("n1").Put(kv_pb2.PutRequest(key=stray, lease=lease), timeout=5)
    await begin_split(cluster, SHARDS)
    await cluster.until(lambda: cluster.node("n1").map.split_error)
    status = await operator(cluster).SplitStatus(cluster_pb2.SplitStatusRequest(), timeout=5)
    assert (status.target, stray.decode() in status.error, shard_counts(cluster)) == (0, True, [1, 1, 1])
    await kv.delete(stray)
    await split(cluster, SHARDS)


@on_simulated_cluster()
async def test_split_is_refused_while_a_keyspace_follows_etcd(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await Caller(cluster).change(create=KeyspaceCreate(following=True))
    assert "the keyspace apps is being migrated" in await refusal_of(cluster, shards=2)
