"""Tests nodes that switch to the new shards long after the others, and replicas that move after a split."""

from __future__ import annotations

import asyncio

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient import AsyncClient, KvError
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.resharding.splitting import (
    KEYS,
    begin_split,
    change,
    n3_switching_late,
    put_all,
    shard_counts,
    split,
    split_without_n3,
    until_split,
    until_voted,
)
from tests.sim.directed.steps import outcome
from tests.sim.directed.watch.test_watch_sdk import read_events
from tests.sim.workloads.revocation import Admin


@on_simulated_cluster()
async def test_node_that_has_not_switched_applies_a_revocation_but_does_not_confirm_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """It could not store the map, so it would forget the revocation in a restart (invariant 58)."""
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[b""], write=[b""])
    get = kv_pb2.GetRequest(key=KEYS[1], consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    async with n3_switching_late(cluster, 2):
        await asyncio.sleep(2)
        assert list(await admin.change(delete_user="app")) == ["n3"]
        assert (
            await outcome(cluster.stub("n3").Get(get, metadata=token.metadata, timeout=3))
            == "UNAUTHENTICATED"
        )


@on_simulated_cluster()
async def test_strong_reads_at_a_parent_do_not_miss_an_eventual_write_to_its_child(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Only n1 has switched, so the parent still has a majority and the child has none (invariant 11)."""
    key = KEYS[1]
    await kv.put(key, "old")
    late = [cluster.node(name).membership for name in ("n2", "n3")]
    for membership in late:
        membership.controller.on_split = lambda: None
    await begin_split(cluster, 2)
    await cluster.until(lambda: shard_counts(cluster) == [2, 1, 1])
    await asyncio.sleep(3)
    await kv.put(key, "new", consistency="eventual", timeout=10)
    for read in (kv.get(key), kv.get_many([key, KEYS[3]]), kv.count(prefix=key)):
        with pytest.raises(KvError):
            await read
    for membership in late:
        membership.split_participant.on_committed()
    await until_split(cluster, 2)
    assert (await kv.get(key, timeout=10)).value == b"new"


@on_simulated_cluster(nodes=4)
async def test_node_that_was_removed_while_cut_off_sends_requests_for_new_shards_elsewhere(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """It has not voted, so nothing tells it of the split (invariant 42)."""
    key = KEYS[1]
    await kv.put(key, "old")
    await asyncio.sleep(1)
    name = cluster.node("n1").map.shards[0].now.voters[-1]
    other = "n2" if name == "n1" else "n1"
    removed, member = cluster.stub(name), cluster.stub(other)
    cluster.cut_off(name)
    await asyncio.sleep(5)
    await change(cluster, other, remove=cluster_pb2.RemoveNode(name=name))
    await cluster.until(lambda: name not in cluster.node(other).core.shard_map.members)
    await begin_split(cluster, 2, other)
    await cluster.until(lambda: shard_counts(cluster).count(2) == 3)
    await asyncio.sleep(3)
    eventual = kv_pb2.CONSISTENCY_EVENTUAL
    written = await member.Put(kv_pb2.PutRequest(key=key, value=b"new", consistency=eventual), timeout=5)
    lease = (await member.Grant(kv_pb2.GrantRequest(key=key), timeout=5)).lease
    get = kv_pb2.GetRequest(key=key, consistency=kv_pb2.CONSISTENCY_SESSION, session=written.served.session)
    requests = {
        "Get": get,
        "Operation": kv_pb2.OperationRequest(operation_id=written.operation_id),
        "Put": kv_pb2.PutRequest(key=key, lease=lease),
        "Renew": kv_pb2.RenewRequest(leases=[lease]),
        "Revoke": kv_pb2.RevokeRequest(lease=lease),
        "Leases": kv_pb2.LeasesRequest(shard=1),
        "Range": kv_pb2.RangeRequest(shard=1),
        "DeletePrefix": kv_pb2.DeletePrefixRequest(prefix=b"k", paged=True, page_token=b"\0\1k"),
    }
    outcomes = {
        method: await outcome(getattr(removed, method)(request, timeout=5))
        for method, request in requests.items()
    }
    watch = removed.Watch()
    await watch.write(kv_pb2.WatchRequest(shards=2))
    outcomes["Watch"] = (await watch.read()).error.reason
    assert outcomes == dict.fromkeys(outcomes, "WRONG_SHARD")
    assert await outcome(removed.Put(kv_pb2.PutRequest(), timeout=5)) == "INVALID_ARGUMENT"
    assert await outcome(member.Range(kv_pb2.RangeRequest(shard=2), timeout=5)) == "INVALID_ARGUMENT"
    cluster.node(name).core.shard_map.is_silent = lambda _: False  # A suspended process notices nothing.
    assert await outcome(removed.Get(get, timeout=5)) == "WRONG_SHARD"


@on_simulated_cluster(nodes=7)
async def test_removed_nodes_that_reach_most_of_their_old_members_do_not_reject_a_new_shard(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A removal needs only the voters of shard 0."""
    voters = list(cluster.node("n1").map.shards[0].now.voters)
    others = [name for name in cluster.nodes if name not in voters]
    cluster.network.partition(voters, others)
    await asyncio.sleep(5)
    for name in others:
        await change(cluster, voters[0], remove=cluster_pb2.RemoveNode(name=name))
    await cluster.until(lambda: len(cluster.node(voters[0]).map.members) == len(voters))
    assert await outcome(cluster.stub(others[0]).Range(kv_pb2.RangeRequest(shard=1))) == "WRONG_SHARD"


@on_simulated_cluster()
async def test_parent_does_not_ignore_a_resume_token_of_its_child(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The watch would start at the parent's end, and its next token would repeat events (invariant 17)."""
    await split_without_n3(cluster, 2)
    await asyncio.sleep(5)
    async with kv.watch(KEYS[1]) as watch:
        await kv.put(KEYS[1], "seen", timeout=10)
        await watch.next()
        token = watch.resume_token
    call = cluster.stub("n3").Watch()
    await call.write(kv_pb2.WatchRequest(key=KEYS[1], resume=token, consistency=kv_pb2.CONSISTENCY_EVENTUAL))
    assert (await call.read()).error.reason == "WRONG_SHARD"


@on_simulated_cluster(nodes=5, shards=2)
async def test_read_only_transaction_is_not_retried_with_the_parts_of_the_old_shards(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """n3 lacks a replica of one shard, and switches while it waits for that shard's leader."""
    await put_all(cluster, b"1")
    request = kv_pb2.TxnRequest(then=[kv_pb2.BatchOperation(get={"key": key}) for key in KEYS])
    await until_voted(cluster, 4, lambda: [cluster.network.cut(name, "n3") for name in cluster.nodes])
    await cluster.until(lambda: shard_counts(cluster).count(4) == 4)
    reading = asyncio.ensure_future(cluster.stub("n3").Txn(request, timeout=10))
    await asyncio.sleep(0.1)
    cluster.network.heal()
    with capture_logs() as logs:
        assert [result.get.value for result in (await reading).results] == [b"1"] * 4
    # The first pass ignores a rejection, but in a later pass it would end the transaction.
    assert not [line for line in logs if line["event"] == "rejected an invalid message from a peer"]


@on_simulated_cluster(nodes=9)
async def test_watch_resumes_from_before_a_split_after_all_replicas_of_a_child_have_moved(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    parents = set(cluster.node("n1").map.shards[0].now.voters)
    async with kv.watch(prefix="k", resync=False) as watch:
        await kv.put(KEYS[0], "seen")
        await watch.next()
        token = watch.resume_token
    await put_all(cluster, b"before")
    await split(cluster, 4)
    await asyncio.sleep(30)
    assert any(parents.isdisjoint(shard.now.voters) for shard in cluster.node("n1").map.shards)
    await put_all(cluster, b"after")
    async with kv.watch(prefix="k", resync=False, resume_token=token) as watch:
        assert len(await read_events(watch)) == 2 * len(KEYS)
