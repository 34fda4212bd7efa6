"""Tests etcd's API while replicas restart, fall behind, move, lose their leader or become corrupt."""

from __future__ import annotations

import asyncio
from functools import partial

import grpc
import pytest

from kvapi.v1 import cluster_pb2
from kvapi.v1 import etcd_pb2 as pb
from kvclient import AsyncClient
from kvnode import limits
from kvnode.peer.scrubber import FIRST_SCRUB_AFTER
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import (
    ALL,
    NAME,
    Caller,
    EtcdError,
    create,
    history_rows,
    keyspace_on,
    shard_in,
)
from tests.sim.workloads.membership import Operators

CENTURY_S = 100 * 365 * 86_400
NO_LEADER = "etcdserver: no leader"


async def flush(cluster: SimulatedCluster, *names: str) -> None:
    """Let the named nodes apply all entries, and flush them. Their logs then keep only one entry."""
    await asyncio.sleep(0.5)
    for name in names:
        await cluster.node(name).storage.flusher.flush()


def without_replica(cluster: SimulatedCluster) -> str:
    """Return a node that has no replica of the keyspace."""
    return next(name for name in cluster.nodes if shard_in(cluster) not in cluster.node(name).replicas)


@pytest.mark.parametrize("is_flushed", [False, True])
@on_simulated_cluster(nodes=1)
async def test_restart_keeps_the_history_and_long_leases(
    cluster: SimulatedCluster, kv: AsyncClient, is_flushed: bool
) -> None:
    etcd = await create(cluster)
    await etcd.call("LeaseGrant", ID=7, TTL=CENTURY_S)
    revisions = [await etcd.put(b"k", b"%d" % number, lease=7) for number in range(3)]
    past = await etcd.list(revision=revisions[0])
    if is_flushed:
        await flush(cluster, "n1")
    cluster.nodes["n1"].kill()
    cluster.nodes["n1"].start()
    etcd = Caller(cluster)
    restarted = await etcd.list(revision=revisions[0])
    assert (restarted.kvs, restarted.header.cluster_id) == (past.kvs, past.header.cluster_id)
    assert await (await etcd.watch(start_revision=1)).revisions(revisions[-1]) == revisions
    assert await etcd.stream("LeaseKeepAlive").renew(7) == CENTURY_S
    assert await etcd.put(b"k") == revisions[-1] + 1


@on_simulated_cluster()
async def test_snapshot_carries_the_history_to_open_watches(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    behind = Caller(cluster, "n3")
    watch = await behind.watch(prev_kv=True)
    cluster.cut_off("n3")
    await etcd.call("LeaseGrant", ID=7, TTL=CENTURY_S)
    revisions = [await etcd.put(b"k", b"%d" % number, lease=7) for number in range(5)]
    await flush(cluster, "n1", "n2")
    cluster.network.heal()
    await cluster.until(lambda: cluster.node("n3").peers.snapshots.installed)
    revisions.append(await etcd.put(b"k", lease=7))
    events = await watch.events(revisions[-1])
    assert [event.kv.mod_revision for event in events] == revisions
    assert [event.prev_kv for event in events[1:]] == [event.kv for event in events[:-1]]
    await cluster.transfer(0, "n3")
    assert await behind.stream("LeaseKeepAlive").renew(7) == CENTURY_S
    assert keyspace_on(cluster, "n3").info == keyspace_on(cluster, "n1").info


@on_simulated_cluster()
async def test_watch_is_cancelled_if_a_snapshot_skips_compacted_revisions(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    watch = await Caller(cluster, "n3").watch()
    cluster.cut_off("n3")
    revisions = [await etcd.put(b"k") for _ in range(5)]
    await etcd.call("Compact", revision=revisions[-2])
    await flush(cluster, "n1", "n2")
    cluster.network.heal()
    response = await watch.next()
    assert (response.canceled, response.compact_revision, len(response.events)) == (True, revisions[-2], 0)


@on_simulated_cluster()
async def test_follower_shows_a_compaction_that_it_has_acknowledged(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster, "n2")
    revisions = [await etcd.put(b"k") for _ in range(3)]
    await asyncio.sleep(2)
    await etcd.call("Compact", revision=revisions[-1])
    with pytest.raises(EtcdError, match="has been compacted"):
        await etcd.list(revision=revisions[0], serializable=True)


@on_simulated_cluster(nodes=4)
async def test_node_without_a_replica_serves_every_service(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster, without_replica(cluster))
    watch = await etcd.watch()
    await etcd.call("LeaseGrant", ID=7, TTL=60)
    lock = await etcd.call("Lock", name=b"lock", lease=7)
    assert [item.key for item in (await etcd.list(serializable=True)).kvs] == [lock.key]
    assert await etcd.stream("LeaseKeepAlive").renew(7) == 60
    assert list((await etcd.call("LeaseTimeToLive", ID=7, keys=True)).keys) == [lock.key]
    assert (await etcd.call("Status")).leader
    await etcd.call("LeaseRevoke", ID=7)
    assert await watch.revisions(3) == [2, 3]
    watch.send(pb.EtcdWatchRequest(progress_request={}))
    assert (await watch.next()).header.revision == 3


@pytest.mark.parametrize("method", ["Range", "Put", "LeaseTimeToLive"])
@on_simulated_cluster(nodes=4)
async def test_node_without_a_replica_does_not_wait_for_a_silent_node(
    cluster: SimulatedCluster, kv: AsyncClient, method: str
) -> None:
    name = without_replica(cluster)
    etcd = await create(cluster, name)
    cluster.cut_off(cluster.node(name).core.shard_map.replicas[shard_in(cluster)][0])
    fields = {"ID": 7} if method == "LeaseTimeToLive" else {"key": b"k"}
    assert (await etcd.call(method, **fields)).header.revision


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
@on_simulated_cluster(nodes=4)
async def test_streams_continue_when_the_shard_moves_away(
    cluster: SimulatedCluster, kv: AsyncClient, role: str
) -> None:
    voters = sorted(cluster.node(cluster.leader().name).replicas[0].raft.voters)
    name = voters[0] if role == "leader" else voters[-1]
    etcd = await create(cluster, name)
    await etcd.call("LeaseGrant", ID=7, TTL=3)
    watch = await etcd.watch(requires_leader=True)
    renewals = etcd.stream("LeaseKeepAlive")
    drain = cluster_pb2.ChangeMembersRequest(drain=cluster_pb2.DrainNode(name=name))
    draining = asyncio.create_task(Operators(cluster, lambda: True).ask(drain))
    last = 0
    after_move = 0
    async with asyncio.timeout(60):
        while after_move < 5:
            last = await etcd.put(b"k", lease=7)
            assert await renewals.renew(7) == 3
            after_move += not cluster.node(name).replicas
    assert await draining
    assert await watch.revisions(last) == list(range(2, last + 1))


@pytest.mark.parametrize("has_replica", [True, False])
@on_simulated_cluster(nodes=4)
async def test_drop_cancels_watches_and_a_new_keyspace_starts_empty(
    cluster: SimulatedCluster, kv: AsyncClient, has_replica: bool
) -> None:
    leader = cluster.leader().name
    etcd = await create(cluster, leader if has_replica else without_replica(cluster))
    await etcd.call("LeaseGrant", ID=7, TTL=600)
    await etcd.put(b"old", lease=7)
    before = await etcd.list()
    watch = await etcd.watch()
    await etcd.change(drop={})
    response = await watch.next()
    assert response.canceled
    assert "dropped" in response.cancel_reason
    await cluster.until(lambda: NAME not in cluster.node(leader).replicas[0].machine.keyspaces.by_name)
    await etcd.change(create={})
    listed = await etcd.list()
    assert (listed.count, listed.header.revision) == (0, 1)
    assert listed.header.cluster_id != before.header.cluster_id
    assert await etcd.stream("LeaseKeepAlive").renew(7) == 0
    await etcd.call("LeaseGrant", ID=7, TTL=600)
    watch.send(pb.EtcdWatchRequest(create_request=pb.EtcdWatchCreateRequest(**ALL, start_revision=1)))
    assert [event.kv.key for event in await watch.events(await etcd.put(b"new"))] == [b"new"]


@on_simulated_cluster()
async def test_watch_is_cancelled_if_a_snapshot_replaces_its_keyspace(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    watch = await Caller(cluster, "n3").watch()
    cluster.cut_off("n3")
    await etcd.change(drop={})
    await cluster.until(lambda: not cluster.node("n1").replicas[0].machine.keyspaces.by_name)
    await etcd.change(create={})
    await etcd.put(b"new")
    await flush(cluster, "n1", "n2")
    cluster.network.heal()
    response = await watch.next()
    assert (response.canceled, len(response.events)) == (True, 0)
    assert "created again" in response.cancel_reason


@pytest.mark.parametrize("role", ["leader", "follower", "no replica"])
@on_simulated_cluster(nodes=4)
async def test_only_streams_that_require_a_leader_end_without_one(
    cluster: SimulatedCluster, kv: AsyncClient, role: str
) -> None:
    voters = sorted(cluster.node(cluster.leader().name).replicas[0].raft.voters)
    name = {"leader": voters[0], "follower": voters[1], "no replica": without_replica(cluster)}[role]
    etcd = await create(cluster, name)
    strict = await etcd.watch(requires_leader=True)
    patient = await etcd.watch()
    cluster.cut_off(name)
    with pytest.raises(EtcdError, match=NO_LEADER):
        await strict.next(within=10)
    with pytest.raises(EtcdError, match=NO_LEADER):
        await etcd.watch(requires_leader=True)
    revision = await Caller(cluster, voters[2]).put(b"k")
    cluster.network.heal()
    assert await patient.revisions(revision) == [revision]


@pytest.mark.parametrize("requires_leader", [False, True])
@on_simulated_cluster()
async def test_stopping_node_lets_its_watches_resume_elsewhere(
    cluster: SimulatedCluster, kv: AsyncClient, requires_leader: bool
) -> None:
    """Go's client resumes a stream that ends with UNAVAILABLE, unless the text is "no leader"."""
    watch = await (await create(cluster, "n2")).watch(requires_leader)
    await cluster.nodes["n2"].stop()
    with pytest.raises(EtcdError, match="n2 is stopping"):
        await watch.next()


@on_simulated_cluster(nodes=4)
async def test_stream_that_does_not_require_a_leader_can_be_resumed_without_one(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster, name := without_replica(cluster))
    cluster.cut_off(name)
    for waiting in (etcd.watch, partial(etcd.stream("LeaseKeepAlive").renew, 7)):
        with pytest.raises(EtcdError) as raised:
            await waiting()
        assert raised.value.code == grpc.StatusCode.UNAVAILABLE
        assert str(raised.value) != NO_LEADER


@on_simulated_cluster(nodes=1)
async def test_overload_ends_a_watch_stream_with_an_error_after_which_clients_resume(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await create(cluster)
    monkeypatch.setattr("kvnode.etcd.watch.UNREAD_REPLIES_MAX", -1)
    with pytest.raises(EtcdError) as raised:
        await etcd.watch()
    assert raised.value.code == grpc.StatusCode.UNAVAILABLE


@on_simulated_cluster()
async def test_stream_that_requires_a_leader_outlasts_an_election(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster, "n2")
    await etcd.call("LeaseGrant", ID=7, TTL=5)
    watch = await etcd.watch(requires_leader=True)
    renewals = etcd.stream("LeaseKeepAlive", requires_leader=True)
    cluster.nodes["n1"].kill()
    assert await renewals.renew(7) == 5
    assert await watch.revisions(await etcd.put(b"k")) == [2]


@pytest.mark.parametrize("fault", ["kill", "cut"])
@on_simulated_cluster()
async def test_write_executes_once_when_its_response_is_lost_with_the_leader(
    cluster: SimulatedCluster, kv: AsyncClient, fault: str
) -> None:
    etcd = await create(cluster, "n2")
    await etcd.put(b"k", b"first")
    write = asyncio.create_task(etcd.call("Put", key=b"k", value=b"second", prev_kv=True))
    async with asyncio.timeout(1):
        while keyspace_on(cluster).info.revision < 3:
            await asyncio.sleep(0.00001)
    cluster.cut_off("n1")
    if fault == "kill":
        cluster.nodes["n1"].kill()
    await asyncio.sleep(0.01)
    assert not write.done()
    response = await write
    assert (response.header.revision, response.prev_kv.value) == (3, b"first")
    assert (await etcd.list()).header.revision == 3


@on_simulated_cluster(nodes=4)
async def test_rejected_retry_of_an_executed_write_is_reported_as_a_timeout(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invariant 12: after "too many requests", the client would conclude that the write had no effect."""
    etcd = await create(cluster, name := without_replica(cluster))
    replicas = cluster.node(name).core.shard_map.replicas[shard_in(cluster)]
    leader = next(each for each in replicas if cluster.node(each).replicas[shard_in(cluster)].is_leader)
    write = asyncio.create_task(etcd.put(b"k"))
    async with asyncio.timeout(1):
        while keyspace_on(cluster, leader).info.revision < 2:
            await asyncio.sleep(0.00001)
    cluster.cut_off(leader)
    await cluster.until(lambda: not cluster.node(name).kv.services.forwarder.in_flight)
    with monkeypatch.context() as overload:
        overload.setattr(limits, "FORWARDS_IN_FLIGHT_MAX", 0)
        with pytest.raises(EtcdError, match="request timed out"):
            await write
        with pytest.raises(EtcdError, match="too many requests"):
            await etcd.put(b"other")
    assert [(item.key, item.version) for item in (await etcd.list()).kvs] == [(b"k", 1)]


@on_simulated_cluster()
async def test_write_of_a_deposed_leader_is_repeated_at_the_new_one(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    cluster.cut_off("n1")
    write = asyncio.create_task(etcd.put(b"k"))
    assert await Caller(cluster, "n2").put(b"other") == 2
    cluster.network.heal()
    assert await write == 3
    assert (await etcd.list()).header.revision == 3


async def corrupt_history(cluster: SimulatedCluster, name: str) -> list[int]:
    """Write three revisions, corrupt the second one on a node, and return them."""
    etcd = await create(cluster)
    revisions = [await etcd.put(b"k", b"%d" % number) for number in range(3)]
    await flush(cluster, *cluster.nodes)
    cluster.nodes[name].store.corrupt(0, history_rows(cluster, name)[1])
    return revisions


@pytest.mark.parametrize("name", ["n1", "n2"])
@on_simulated_cluster()
async def test_read_of_a_corrupt_history_waits_for_the_repair(
    cluster: SimulatedCluster, kv: AsyncClient, name: str
) -> None:
    """etcd's clients do not try another node after DATA_LOSS."""
    revisions = await corrupt_history(cluster, name)
    assert (await Caller(cluster, name).list(revision=revisions[0])).kvs[0].value == b"0"
    await cluster.until(lambda: cluster.node(name).peers.scrubber.repaired, within=5)


@pytest.mark.parametrize("name", ["n1", "n2"])
@on_simulated_cluster()
async def test_watch_of_a_corrupt_history_waits_for_the_repair(
    cluster: SimulatedCluster, kv: AsyncClient, name: str
) -> None:
    revisions = await corrupt_history(cluster, name)
    watch = await Caller(cluster, name).watch(start_revision=1)
    assert await watch.revisions(revisions[-1]) == revisions
    await cluster.until(lambda: cluster.node(name).peers.scrubber.repaired, within=5)


@pytest.mark.parametrize("name", ["n1", "n2"])
@on_simulated_cluster()
async def test_compaction_of_a_corrupt_history_repairs_the_replica(
    cluster: SimulatedCluster, kv: AsyncClient, name: str
) -> None:
    revisions = await corrupt_history(cluster, name)
    etcd = Caller(cluster, name)
    watch = await etcd.watch()
    await etcd.call("Compact", revision=revisions[-1])
    await cluster.until(lambda: cluster.node(name).peers.scrubber.repaired, within=10)
    assert await watch.revisions(await etcd.put(b"k")) == [revisions[-1] + 1]
    await cluster.until(lambda: all(len(history_rows(cluster, each)) == 2 for each in cluster.nodes))


@pytest.mark.slow
@on_simulated_cluster()
async def test_scrubber_repairs_history_that_is_never_read(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await corrupt_history(cluster, "n2")
    await cluster.until(lambda: cluster.node("n2").peers.scrubber.repaired, within=FIRST_SCRUB_AFTER + 20)
    assert history_rows(cluster, "n2") == history_rows(cluster, "n1")


@on_simulated_cluster(nodes=1)
async def test_restart_keeps_the_revision_of_the_last_flush(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    await flush(cluster, "n1")
    revision = await etcd.put(b"k")
    await flush(cluster, "n1")
    cluster.nodes["n1"].kill()
    cluster.nodes["n1"].start()
    assert await Caller(cluster).put(b"other") == revision + 1
