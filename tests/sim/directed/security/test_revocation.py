"""Tests that a revocation reaches calls in flight and nodes that missed the change (invariant 58)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import access_pb2, access_pb2_grpc, backup_pb2, kv_pb2, kv_pb2_grpc, members_pb2
from kvclient import AsyncClient
from kvnode.api.client_calls import AwaitedCall
from kvnode.codec.messages import Command, RelayCall, RelayRequest, RelayResponse
from kvnode.protocol.placement.cluster_map import successor
from kvnode.protocol.raft import leader
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.runtime.request_context import RequestContext
from tests.sim import wire
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.steps import KEY, advance, future_session, outcome
from tests.sim.workloads.backups import backup_stub
from tests.sim.workloads.revocation import PREFIX, SESSION, Admin, Token
from tests.support.node_services import PEER

REVOCATIONS = {
    "token": "UNAUTHENTICATED",
    "user": "UNAUTHENTICATED",
    "role": "PERMISSION_DENIED",
    "expiry": "UNAUTHENTICATED",
}


async def revoke_access(cluster: SimulatedCluster, admin: Admin, token: Token, how: str) -> None:
    """Revoke the access of the user `app` in the way `how`, which is a key of `REVOCATIONS`."""
    if how == "expiry":
        for sim in cluster.nodes.values():
            sim.clock_offset_ms += 2e9
        await asyncio.sleep(0.3)
        return
    changes: dict[str, Any] = {
        "token": {"revoke_token": token.id},
        "user": {"delete_user": "app"},
        "role": {"set_role": {"name": "app", "read": [b"other/"]}},
    }
    assert await admin.change(**changes[how]) == []


@pytest.mark.parametrize("how", REVOCATIONS)
@on_simulated_cluster()
async def test_waiting_reads_fail_as_soon_as_access_is_revoked(
    cluster: SimulatedCluster, kv: AsyncClient, how: str
) -> None:
    """Gets, ranges, counts and batches fail on the leader and on a follower, though no write wakes them."""
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[PREFIX])
    session = await future_session(cluster)
    get = kv_pb2.GetRequest(key=KEY, consistency=SESSION, session=session)
    options = {"metadata": token.metadata, "timeout": 600}
    calls = []
    for stub in (cluster.stub("n1"), cluster.stub("n2")):
        calls.append(stub.Get(get, **options))
        for count_only in (False, True):
            request = kv_pb2.RangeRequest(
                prefix=PREFIX, consistency=SESSION, session=session, count_only=count_only
            )
            calls.append(stub.Range(request, **options))
        calls.append(stub.Batch(kv_pb2.BatchRequest(operations=[{"get": get}]), **options))
    await cluster.until(lambda: cluster.node("n1").kv.in_flight == cluster.node("n2").kv.in_flight == 4)
    await revoke_access(cluster, admin, token, how)
    await cluster.until(lambda: all(call.done() for call in calls), within=0.1)
    in_batch = "UNAVAILABLE" if how == "role" else REVOCATIONS[how]
    assert [await outcome(call) for call in calls] == 2 * [*3 * [REVOCATIONS[how]], in_batch]
    assert cluster.node("n1").kv.in_flight == cluster.node("n2").kv.in_flight == 0


@on_simulated_cluster()
async def test_read_is_not_answered_just_after_its_token_has_expired(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The response is ready before the periodic check for expired credentials runs."""
    token = await Admin(cluster).add_user("app", read=[PREFIX])
    request = kv_pb2.GetRequest(key=KEY, consistency=SESSION, session=await future_session(cluster, 1))
    call = cluster.stub("n1").Get(request, metadata=token.metadata, timeout=20)
    await cluster.until(lambda: cluster.node("n1").kv.in_flight)
    cluster.nodes["n1"].clock_offset_ms += 2e9
    await kv.put(KEY, "new")
    assert await outcome(call) == "UNAUTHENTICATED"


@pytest.mark.interpreted
@on_simulated_cluster()
async def test_read_is_not_answered_if_its_token_expires_before_the_handler_task_wakes(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On grpcio, other callbacks run between the moment at which a response is ready and its sending."""
    token = await Admin(cluster).add_user("app", read=[PREFIX])
    send_response = AwaitedCall.send_response

    def send_and_expire(call: AwaitedCall, response: bytes, trailers: Any) -> None:
        send_response(call, response, trailers)
        cluster.nodes["n1"].clock_offset_ms += 2e9

    monkeypatch.setattr(wire, "AWAITED_EVERY", 1)
    monkeypatch.setattr(AwaitedCall, "send_response", send_and_expire)
    call = cluster.stub("n1").Get(kv_pb2.GetRequest(key=KEY), metadata=token.metadata, timeout=20)
    assert await outcome(call) == "UNAUTHENTICATED"


@on_simulated_cluster()
async def test_unrelated_access_change_does_not_disturb_a_waiting_read(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The user loses another prefix and another token."""
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[PREFIX, b"other/"])
    other = await admin.add_token("app")
    request = kv_pb2.GetRequest(key=KEY, consistency=SESSION, session=await future_session(cluster))
    call = cluster.stub("n2").Get(request, metadata=token.metadata, timeout=20)
    await admin.change(set_role={"name": "app", "read": [PREFIX]})
    await admin.change(revoke_token=other.id)
    await advance(kv)
    assert (await call).value == b"new"


@pytest.mark.parametrize("node", ["n1", "n2"])
@on_simulated_cluster()
async def test_revoked_writes_waiting_for_a_lock_are_never_proposed(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    """The writes are sent either to the leader or through a follower."""
    admin = Admin(cluster)
    token = await admin.add_user("app", write=[PREFIX])
    local = cluster.node("n1").serving.local
    holder = local.locks.new_priority()
    await local.locks.until_free(local.replicas[0], Locks(writes=(KEY,)), RequestContext(0.0), holder, holder)
    put = kv_pb2.PutRequest(key=KEY, value=b"by the revoked token")
    stub = cluster.stub(node)
    options = {"metadata": token.metadata, "timeout": 20}
    calls = [
        stub.Put(put, **options),
        stub.Txn(kv_pb2.TxnRequest(then=[{"put": put}]), **options),
        stub.Batch(kv_pb2.BatchRequest(operations=[{"put": put}]), **options),
    ]
    await cluster.until(lambda: local.locks.waiting(0) == 3)
    await admin.change(revoke_token=token.id)
    await cluster.until(lambda: local.locks.waiting(0) == 0, within=0.1)
    local.locks.claims.release(local.replicas[0], holder)
    assert [await outcome(call) for call in calls] == 3 * ["OUTCOME_UNKNOWN"]
    assert await kv.get(KEY) is None


@on_simulated_cluster()
async def test_node_withholds_responses_after_token_expiry_and_reports_a_proposed_write_as_unknown(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The write is in the leader's log when the token expires, and it takes effect."""
    admin = Admin(cluster)
    token = await admin.add_user("app", write=[PREFIX])
    stub = cluster.stub("n1")
    await stub.Get(kv_pb2.GetRequest(key=KEY), timeout=5)
    followers = [cluster.nodes[name].group for name in ("n2", "n3")]
    for follower in filter(None, followers):
        follower.pause()
    put = stub.Put(kv_pb2.PutRequest(key=KEY, value=b"proposed"), metadata=token.metadata, timeout=20)
    get = stub.Get(kv_pb2.GetRequest(key=KEY), metadata=token.metadata, timeout=20)
    await cluster.until(lambda: cluster.node("n1").kv.in_flight == 2)
    await revoke_access(cluster, admin, token, "expiry")
    for follower in filter(None, followers):
        follower.resume()
    assert [await outcome(put), await outcome(get)] == ["OUTCOME_UNKNOWN", "UNAUTHENTICATED"]
    await cluster.until(lambda: cluster.node("n1").replicas[0].machine.rows.version(KEY))


@pytest.mark.parametrize("how", REVOCATIONS)
@on_simulated_cluster()
async def test_idle_watch_closes_as_soon_as_access_is_revoked(
    cluster: SimulatedCluster, kv: AsyncClient, how: str
) -> None:
    """The node frees the watch without waiting for its next event."""
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[PREFIX])
    call = cluster.stub("n2").Watch(metadata=token.metadata)
    await call.write(kv_pb2.WatchRequest(watch=1, prefix=PREFIX))
    await call.read()
    await asyncio.sleep(1)
    assert cluster.node("n2").serving.watches.count == 1
    await revoke_access(cluster, admin, token, how)
    await cluster.until(lambda: call.done() and not cluster.node("n2").serving.watches.count, within=0.1)
    assert await outcome(call) == "UNAVAILABLE"


@on_simulated_cluster()
async def test_backup_read_fails_when_its_token_is_revoked(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The chunk is in flight from the shard's leader when the entry node learns of the revocation."""
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[b""])
    stub = backup_stub(cluster, "n3")
    await cluster.transfer(0, "n2")
    await kv.put(KEY, "secret")
    begun = await stub.BeginBackup(backup_pb2.BeginBackupRequest(), metadata=token.metadata, timeout=5)
    cluster.network.cut("n2", "n3")
    read = stub.ReadBackup(
        backup_pb2.ReadBackupRequest(backup=begun.backup), metadata=token.metadata, timeout=20
    )
    await admin.change(revoke_token=token.id)
    assert await outcome(read) == "UNAUTHENTICATED"


@on_simulated_cluster()
async def test_admin_that_revokes_its_own_token_gets_the_response(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The response lists the nodes that have not seen the revocation, so it must not be withheld."""
    admin = Admin(cluster)
    token = await admin.add_token("admin")
    stub: Any = access_pb2_grpc.AccessStub(admin.channel("n2"))
    response = await stub.ChangeAccess(
        access_pb2.ChangeAccessRequest(revoke_token=token.id), metadata=token.metadata
    )
    assert response.changed


# Nodes that missed the change


@pytest.mark.parametrize(
    "cuts",
    [
        [("n1", "n4"), ("n4", "n1")],
        [(name, "n4") for name in ("n1", "n2", "n3")],
        [("n4", "n1"), ("n1", "n4"), ("n3", "n4")],
    ],
    ids=["one link", "all links to it", "all but one peer"],
)
@on_simulated_cluster(nodes=4)
async def test_rules_reach_a_node_through_any_peer(
    cluster: SimulatedCluster, kv: AsyncClient, cuts: list[tuple[str, str]]
) -> None:
    """n4 has no replica of shard 0. If no peer reaches it, it keeps the old rules.

    The response lists n4 as unconfirmed in every case.
    """
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[PREFIX])
    for source, target in cuts:
        cluster.network.cut(source, target)
    unconfirmed = await admin.change(revoke_token=token.id)
    knows = cluster.node("n4").map.access.epoch == cluster.node("n1").map.access.epoch
    assert knows == any(not cluster.network.is_partitioned(name, "n4") for name in ("n2", "n3"))
    assert unconfirmed == ["n4"]


@on_simulated_cluster()
async def test_node_confirms_a_map_only_when_it_is_durable(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The node already has the map from a heartbeat, but would still lose it in a crash."""
    node = cluster.node("n3")
    newer = successor(node.map)
    node.membership.controller.adopt(newer)
    batches = node.storage.driver.batches_written
    await node.membership.controller.on_join(members_pb2.JoinRequest(map=newer))
    assert node.storage.driver.batches_written > batches


@on_simulated_cluster(nodes=4)
async def test_rules_reach_a_node_that_answers_calls_but_makes_none(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The link to the leader of shard 0 is cut, so another peer has to send the rules."""
    cluster.node("n4").peers.heartbeats.stop()
    cluster.network.partition(["n1"], ["n4"])
    await Admin(cluster).change(set_role={"name": "app"})
    await cluster.until(lambda: cluster.node("n4").map.access.epoch, within=2)


@pytest.mark.parametrize("node", ["n2", "n3"], ids=["leader", "follower"])
@on_simulated_cluster(shards=2)
async def test_strong_read_is_not_served_under_older_rules_than_its_quorum_knows(
    cluster: SimulatedCluster, kv: AsyncClient, node: str
) -> None:
    """The node has missed a newer map, and the read is its first contact with a peer that has it."""
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[b""])
    key = next(
        key for number in range(99) if cluster.node("n1").core.shard_map.shard_of(key := b"%d" % number) == 1
    )
    await cluster.transfer(1, "n2")
    stub = kv_pb2_grpc.KVStub(admin.channel(node))
    await stub.Get(kv_pb2.GetRequest(key=key), metadata=token.metadata, timeout=5)
    revoked = successor(cluster.node("n1").map)
    revoked.access.epoch += 1
    revoked.access.ClearField("tokens")
    for name in ("n1", "n2", "n3"):
        if name != node:
            cluster.nodes[name].group.run(cluster.node(name).membership.controller.adopt, revoked)  # type: ignore[union-attr]
    cluster.network.cut("n1", node)
    if node == "n3":  # The map must arrive with the read, so heartbeats must not deliver it first.
        for name in ("n2", "n3"):
            cluster.node(name).peers.heartbeats._on_response = lambda peer, response: None
    assert (
        await outcome(stub.Get(kv_pb2.GetRequest(key=key), metadata=token.metadata, timeout=5))
        == "UNAUTHENTICATED"
    )


@on_simulated_cluster()
async def test_forwarded_request_is_not_served_under_older_rules(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The serving node does not know the user, so the entry node has to authorize the request again."""
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[PREFIX])
    request = kv_pb2.GetRequest(key=KEY, consistency=SESSION, session=await future_session(cluster))
    epoch = cluster.node("n1").map.access.epoch
    responses: list[RelayResponse] = []
    stream = cluster.node("n1").peer_handler.open_relay(PEER, responses.append, lambda error: None)

    def forward(number: int, method: str, message: Any) -> None:
        call = RelayCall(
            id=number, method=method, request=message.SerializeToString(), timeout_us=20_000_000, hops=1
        )
        relayed = RelayRequest(calls=[call], access_epoch=epoch)
        stream.on_request(cluster.node("n2").peers.headers.add_header("n1", relayed))

    forward(1, "Get", request)
    await cluster.until(lambda: cluster.node("n1").kv.in_flight)
    await admin.change(revoke_token=token.id)
    await advance(kv)
    forward(2, "Get", request)
    forward(3, "Put", kv_pb2.PutRequest(key=KEY, value=b"late"))
    await cluster.until(lambda: sum(len(response.results) for response in responses) == 3)
    errors = [result.error for response in responses for result in response.results]
    assert [error and error.reason for error in errors] == 3 * ["UNAVAILABLE"]
    assert (await kv.get(KEY)).value == b"new"


@on_simulated_cluster()
async def test_node_that_restarts_with_old_rules_learns_them_from_a_follower(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The link to the leader of shard 0 is cut."""
    admin = Admin(cluster)
    token = await admin.add_user("app", read=[PREFIX])
    cluster.nodes["n3"].kill()
    assert await admin.change(revoke_token=token.id) == ["n3"]
    cluster.network.partition(["n1"], ["n3"])
    cluster.nodes["n3"].start()
    await asyncio.sleep(1)
    request = kv_pb2.GetRequest(key=KEY, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    assert (
        await outcome(cluster.stub("n3").Get(request, metadata=token.metadata, timeout=5))
        == "UNAUTHENTICATED"
    )


@on_simulated_cluster()
async def test_revocation_that_loses_against_a_change_in_flight_is_made_again(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The other change has produced the very epoch that the revocation wanted, which must not confirm it."""
    admin = Admin(cluster, cluster.leader().name)
    token = await admin.add_user("app", read=[PREFIX])
    node = cluster.node(admin.node)
    replica = node.replicas[0]
    replica.raft.commits_paused = True
    other = members_pb2.ClusterCommand(expected_epoch=node.map.epoch, map=successor(node.map))
    leader.propose(replica.raft, [Command(hlc=replica.clock(), cluster=other).encode()])
    revoking = asyncio.create_task(admin.change(revoke_token=token.id))
    await asyncio.sleep(0.1)
    replica.raft.commits_paused = False
    await kv.put("k", "v")
    assert await revoking == []
    assert token.id not in [each.id for each in node.map.access.tokens]
