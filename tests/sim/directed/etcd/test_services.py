"""Tests etcd's elections, range streams, large reads, progress answers and maintenance methods."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1 import keyspaces_pb2, keyspaces_pb2_grpc
from kvapi.v1.access_pb2 import AccessRules, ChangeAccessRequest
from kvapi.v1.members_pb2 import ClusterMap
from kvclient import AsyncClient
from kvnode import limits
from kvnode.etcd.handlers import Handlers
from kvnode.etcd.session import REQUIRE_LEADER, member_id
from kvnode.observability.trace_selection import LONG_POLL
from kvnode.security import rbac
from kvnode.types import STRONG
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import ALL, NAME, Caller, EtcdError, create, keyspace_on
from tests.sim.workloads.keyspaces import delay_slices
from tests.sim.workloads.revocation import Admin
from tests.support.keyspaces import put_op


async def fill(etcd: Caller, count: int) -> list[bytes]:
    keys = [b"%05d" % number for number in range(count)]
    for first in range(0, count, 128):
        await etcd.call("Txn", success=[put_op(key) for key in keys[first : first + 128]])
    return keys


@on_simulated_cluster()
async def test_candidates_lead_in_order_and_observers_see_every_value(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    with pytest.raises(EtcdError, match="election: no leader"):
        await etcd.call("Leader", name=b"e")
    observer = Caller(cluster, "n2").responses("Observe", name=b"e")
    first = (await etcd.call("Campaign", name=b"e", value=b"a1")).leader
    assert (await observer.next()).kv.value == b"a1"
    second = asyncio.ensure_future(Caller(cluster, "n3").call("Campaign", name=b"e", value=b"b"))
    for value in (b"a2", b"a3"):
        await etcd.call("Proclaim", leader=first, value=value)
    await asyncio.sleep(3)
    assert not second.done()
    await etcd.call("Resign", leader=first)
    assert (await second).leader.rev > first.rev
    assert [(await observer.next()).kv.value for _ in range(3)] == [b"a2", b"a3", b"b"]
    with pytest.raises(EtcdError, match="election: not leader"):
        await etcd.call("Proclaim", leader=first, value=b"late")


@on_simulated_cluster()
async def test_waiters_and_observers_outlast_a_long_partition(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A waiter that failed could not delete its key, and would later hold the lock without knowing it."""
    etcd = await create(cluster)
    for lease in (1, 2):
        await etcd.call("LeaseGrant", ID=lease, TTL=600)
    first = (await etcd.call("Campaign", name=b"e", value=b"a", lease=1)).leader
    isolated = Caller(cluster, "n3")
    second = asyncio.ensure_future(isolated.call("Campaign", name=b"e", value=b"b", lease=2))
    observer = isolated.responses("Observe", name=b"e")
    await asyncio.sleep(1)
    cluster.cut_off("n3")
    await asyncio.sleep(60)
    await etcd.call("Resign", leader=first)
    cluster.network.heal()
    assert (await second).leader.lease == 2
    assert [(await observer.next()).kv.value for _ in range(2)] == [b"a", b"b"]


async def isolate(cluster: SimulatedCluster, name: str) -> None:
    """Partition a node until it knows no leader, so that its writes wait instead of being lost."""
    cluster.cut_off(name)
    await cluster.until(lambda: not cluster.node(name).replicas[0].raft.leader)


@pytest.mark.parametrize("has_entered", [True, False])
@on_simulated_cluster()
async def test_abandoned_call_does_not_release_the_lock_that_its_retry_holds(
    cluster: SimulatedCluster, kv: AsyncClient, has_entered: bool
) -> None:
    """The partition delays the first call's writes until the client has the lock from another node."""
    etcd = await create(cluster)
    await etcd.call("LeaseGrant", ID=2, TTL=600)
    held = await etcd.call("Lock", name=b"m")
    if not has_entered:
        await isolate(cluster, "n3")
    abandoned = asyncio.ensure_future(Caller(cluster, "n3").call("Lock", name=b"m", lease=2))
    await asyncio.sleep(0.5)
    if has_entered:
        await isolate(cluster, "n3")
    abandoned.cancel()
    await etcd.call("Unlock", key=held.key)
    retried = await etcd.call("Lock", name=b"m", lease=2)
    cluster.network.heal()
    await asyncio.sleep(10)
    assert [item.key for item in (await etcd.list()).kvs] == [retried.key]


@on_simulated_cluster()
async def test_call_that_is_abandoned_before_its_key_is_written_leaves_no_key(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    await etcd.call("LeaseGrant", ID=2, TTL=600)
    await isolate(cluster, "n3")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(Caller(cluster, "n3").call("Lock", name=b"m", lease=2), 0.5)
    cluster.network.heal()
    await asyncio.sleep(10)
    listed = await etcd.list()
    assert (listed.count, listed.header.revision) == (0, 3)


@on_simulated_cluster()
async def test_waiter_whose_lease_has_ended_does_not_get_the_lock(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    await etcd.call("LeaseGrant", ID=2, TTL=2)
    held = await etcd.call("Lock", name=b"m")
    waiter = asyncio.ensure_future(etcd.call("Lock", name=b"m", lease=2))
    await asyncio.sleep(4)
    await etcd.call("Unlock", key=held.key)
    with pytest.raises(EtcdError, match="session is expired"):
        await waiter


@on_simulated_cluster(nodes=1)
async def test_waiter_does_not_spin_just_before_its_deadline(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await create(cluster)
    await etcd.call("Lock", name=b"m")
    changes = Handlers.changes
    requests: list[object] = []

    async def count(*arguments: Any) -> bytes:
        requests.append(arguments)
        assert len(requests) < 100  # Virtual time would never reach the deadline.
        return await changes(*arguments)

    monkeypatch.setattr(Handlers, "changes", count)
    etcd.timeout = 1.0
    with pytest.raises((TimeoutError, EtcdError)):
        await asyncio.wait_for(etcd.call("Lock", name=b"m"), etcd.timeout)
    assert 0 < len(requests) < 10


@pytest.mark.parametrize("limit", [0, 70])
@on_simulated_cluster()
async def test_parts_of_a_range_stream_merge_into_the_range(
    cluster: SimulatedCluster, kv: AsyncClient, limit: int
) -> None:
    etcd = await create(cluster)
    await fill(etcd, 200)
    expected = await etcd.list(limit=limit)
    stream = etcd.responses("RangeStream", **ALL, limit=limit)
    merged = (await stream.next()).range_response
    assert len(merged.kvs) < len(expected.kvs)
    while not merged.HasField("header"):
        await etcd.put(b"00060", b"later")
        merged.MergeFrom((await stream.next()).range_response)
    assert merged == expected


@pytest.mark.slow
@on_simulated_cluster()
async def test_large_reads_share_a_memory_limit_and_a_larger_one_is_refused(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await create(cluster)
    keys = await fill(etcd, 3_000)
    monkeypatch.setattr(limits, "KEYSPACE_RESPONSES_SIZE_BYTES_MAX", 120_000)
    for response in await asyncio.gather(*(etcd.list() for _ in range(3))):
        assert [item.key for item in response.kvs] == keys
    monkeypatch.setattr(limits, "KEYSPACE_RESPONSES_SIZE_BYTES_MAX", 100_000)
    with pytest.raises(EtcdError, match="in pages"):
        await etcd.list()
    assert (await etcd.list(limit=10, sort_order="DESCEND")).kvs[0].key == keys[-1]


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_large_reads_of_one_user_do_not_starve_a_smaller_read_of_another(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await create(cluster)
    for first in range(0, 1_500, 100):
        await etcd.call("Txn", success=[put_op(b"%05d" % (first + n), bytes(500)) for n in range(100)])
    admin = Admin(cluster)
    token = await admin.add_user("other", read=[b""])
    stub: Any = keyspaces_pb2_grpc.KeyspacesStub(admin.channel("n1", "other"))
    monkeypatch.setattr(limits, "RESPONSES_SIZE_BYTES_MAX", 400_000)
    # Computation takes no virtual time, so the reads overlap only if each slice is delayed.
    large_reads = delay_slices(cluster.node("n1").kv, 0.05)
    lists = [asyncio.ensure_future(etcd.list()) for _ in range(12)]
    await asyncio.sleep(0.01)
    request = keyspaces_pb2.KeyspaceRequest(keyspace=NAME, range={**ALL, "keys_only": True})
    assert len((await stub.Keyspace(request, metadata=token.metadata, timeout=10)).range.kvs) == 1_500
    assert sum(each.done() for each in lists) <= 2
    sizes = sorted(read.size_bytes for read in large_reads._reads)
    assert sizes[0] == sizes[-2], "only the largest list may grow"
    await asyncio.gather(*lists)


@on_simulated_cluster()
async def test_progress_answer_waits_for_a_watch_that_starts_in_the_future(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    stream = await etcd.watch(start_revision=4)
    stream.send(pb.EtcdWatchRequest(progress_request={}))
    await etcd.put(b"a")
    with pytest.raises(TimeoutError):
        await stream.next(within=2)
    await etcd.put(b"a")
    answer = await stream.next()
    assert (answer.watch_id, answer.header.revision, len(answer.events)) == (-1, 3, 0)


@on_simulated_cluster()
async def test_large_revision_is_split_only_for_a_watch_that_allows_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    for key in (b"a", b"b", b"c"):
        await etcd.put(key, bytes(900_000))
    whole = await etcd.watch(prev_kv=True)
    split = await etcd.watch(prev_kv=True, fragment=True)
    await etcd.call("DeleteRange", **ALL)
    assert len((await whole.next()).events) == 3
    parts = [await split.next(), await split.next()]
    assert [(len(part.events), part.fragment) for part in parts] == [(2, True), (1, False)]


@on_simulated_cluster()
async def test_a_slow_observer_gets_no_fetched_value_after_it_has_lost_its_permission(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    leader = (await etcd.call("Campaign", name=b"e", value=b"1")).leader
    observer = etcd.responses("Observe", name=b"e")
    observer.is_reading.clear()
    assert (await observer.next()).kv.value == b"1"
    for value in (b"2", b"3"):
        await etcd.call("Proclaim", leader=leader, value=value)
    observer.is_reading.set()  # The node fetches both values, and sends the first.
    observer.is_reading.clear()
    assert (await observer.next()).kv.value == b"2"
    first_user = ChangeAccessRequest(set_user={"name": f"{NAME}/a", "roles": ["admin"]})
    rules = rbac.apply_change(AccessRules(), first_user, 0)
    etcd._backend.authenticator.apply_cluster_map(ClusterMap(access=rules))
    observer.is_reading.set()
    with pytest.raises(EtcdError, match="user name is empty"):
        await observer.next()


@on_simulated_cluster()
async def test_only_the_leader_moves_the_leadership(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    etcd = await create(cluster)
    await cluster.until(lambda: len(cluster.node("n2").replicas[0].machine.keyspaces.by_name))
    with pytest.raises(EtcdError, match="etcdserver: not leader"):
        await Caller(cluster, "n2").call("MoveLeader", targetID=member_id("n3"))
    with pytest.raises(EtcdError, match="bad leader transferee"):
        await etcd.call("MoveLeader", targetID=1)
    await etcd.call("MoveLeader", targetID=member_id("n3"))
    assert (await etcd.call("Status")).leader == member_id("n3")


@on_simulated_cluster()
async def test_replicas_have_equal_hashes_of_a_past_revision(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    revision = await etcd.put(b"a", b"1")
    before = (await etcd.call("HashKV")).hash
    await etcd.put(b"a", b"2")
    await cluster.until(
        lambda: cluster.node("n2").replicas[0].applied == cluster.node("n1").replicas[0].applied
    )
    assert keyspace_on(cluster, "n2").info.revision == revision + 1
    follower = Caller(cluster, "n2")
    assert (
        (await follower.call("HashKV", revision=revision)).hash
        == before
        != (await follower.call("HashKV")).hash
    )


@on_simulated_cluster()
async def test_errors_name_the_command_to_use(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    etcd = Caller(cluster)
    for method, command in (
        ("Status", "kvctl etcd create apps"),
        ("Snapshot", "kvctl backup"),
        ("MemberAdd", "kvctl node"),
        ("UserAdd", "kvctl user"),
    ):
        with pytest.raises(EtcdError, match=command):
            await etcd.call(method)


@on_simulated_cluster()
async def test_waiting_for_a_change_counts_as_a_long_poll(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    (await create(cluster)).responses("Observe", name=b"election")
    await asyncio.sleep(5)
    outcomes = cluster.node("n1").core.telemetry.recorder.outcomes
    assert outcomes["etcd_observe", STRONG, "OK"] == 1
    assert outcomes[LONG_POLL, STRONG, "OK"] > 1


@on_simulated_cluster()
async def test_promotion_is_refused_while_a_revision_is_partly_copied(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A running `follow` may copy a late change of etcd between the last check and the promotion."""
    etcd = Caller(cluster)
    first, second = ({"kv": {"key": key, "mod_revision": 6}} for key in (b"a", b"b"))
    await etcd.change(create={"following": True})
    await etcd.change(copy={"revision": 5})
    await etcd.change(copy={"events": [first], "revision": 5})
    with pytest.raises(EtcdError, match="revision 6 is incomplete"):
        await etcd.change(copy={"promote": True})
    await etcd.change(copy={"events": [second], "first_ordinal": 1, "revision": 6})
    await etcd.change(copy={"promote": True})
    assert (await etcd.list()).count == 2


@on_simulated_cluster()
async def test_campaign_that_loses_the_shard_leader_does_not_deny_its_write(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Invariant 12: "no leader" would mean that the call had no effect, but its key stays in the queue."""
    leader = await create(cluster)
    await leader.call("Campaign", name=b"e")
    waiter = Caller(cluster)
    waiter.metadata = [REQUIRE_LEADER]
    lease = (await waiter.call("LeaseGrant", TTL=600)).ID
    waiting = asyncio.ensure_future(waiter.call("Campaign", name=b"e", lease=lease, value=b"v"))
    await asyncio.sleep(1)
    cluster.cut_off("n1")
    with pytest.raises(EtcdError, match="request timed out"):
        await waiting
    assert (await leader.call("Range", key=b"e/%x" % lease, serializable=True)).kvs[0].value == b"v"
