"""Tests that a user gains nothing from the identifiers of another user (invariants 11 and 59)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import backup_pb2, keyspaces_pb2, keyspaces_pb2_grpc, kv_pb2
from kvclient import AsyncClient
from kvnode import limits
from kvnode.etcd.handlers import Handlers
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import NAME, PREFIX, create
from tests.sim.directed.steps import outcome
from tests.sim.workloads.backups import backup_stub
from tests.sim.workloads.revocation import Admin


async def add_users(cluster: SimulatedCluster, **permissions: Any) -> list[dict[str, Any]]:
    """Create two users, and return the options of their calls."""
    admin = Admin(cluster)
    tokens = [await admin.add_user(name, **permissions) for name in ("owner", "guest")]
    return [{"metadata": token.metadata, "timeout": 5} for token in tokens]


@on_simulated_cluster()
async def test_request_id_belongs_to_its_user_and_its_keys(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    owner, guest = await add_users(cluster, write=[b""])
    stub = cluster.stub("n2")
    started = (await stub.Put(kv_pb2.PutRequest(key=b"secret", value=b"1"), timeout=5)).served.hlc

    def pop(key: bytes, claimed_owner: int = 0) -> kv_pb2.DeleteRequest:
        request = kv_pb2.RequestId(session=bytes(16), sequence=1, started=started, owner=claimed_owner)
        return kv_pb2.DeleteRequest(key=key, previous=True, request=request)

    assert (await stub.Delete(pop(b"secret"), **owner)).previous.value == b"1"
    await kv.put("secret", "2")
    assert (await cluster.stub("n1").Delete(pop(b"secret"), **owner)).previous.value == b"1"
    assert await outcome(stub.Delete(pop(b"other"), **owner)) == "INVALID_ARGUMENT"
    for claimed_owner in (1, 2):
        assert (await stub.Delete(pop(b"secret", claimed_owner), **guest)).previous.value == b"2"


@on_simulated_cluster()
async def test_reservation_is_released_only_by_its_user(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    owner, guest = await add_users(cluster, write=[b""])
    stub = cluster.stub("n2")

    def get(transaction: bytes, **turn: bool) -> kv_pb2.GetRequest:
        return kv_pb2.GetRequest(key=b"k", turn=kv_pb2.Turn(transaction=transaction, **turn))

    await stub.Get(get(bytes(16), wait=True), **owner)
    await stub.Get(get(bytes(16), over=True), **guest)
    await stub.Txn(kv_pb2.TxnRequest(then=[{"put": {"key": b"mine"}}], turn=bytes(16)), **guest)
    assert await outcome(stub.Get(get(bytes(16)), **guest)) == "CONFLICT"
    await stub.Txn(kv_pb2.TxnRequest(then=[{"put": {"key": b"k"}}], turn=bytes(16)), **owner)
    assert await outcome(stub.Get(get(bytes(16)), **guest)) == "OK"


@on_simulated_cluster()
async def test_status_of_a_pending_write_needs_permission_for_its_key(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    _, guest = await add_users(cluster, write=[b"guest/"])
    cluster.cut_off("n2")
    stub = cluster.stub("n2")
    put = kv_pb2.PutRequest(key=b"secret", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    request = kv_pb2.OperationRequest(operation_id=(await stub.Put(put, timeout=5)).operation_id)
    assert await outcome(stub.Operation(request, **guest)) == "PERMISSION_DENIED"


@on_simulated_cluster()
async def test_tokens_of_a_reader_of_all_keys_show_a_guest_only_its_own(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A page token holds a position and no permission, so it needs no owner."""
    _, guest = await add_users(cluster, write=[b"guest/"])
    await kv.put_many({"a": "v", "guest/k": "v", "z": "v"})
    stub = cluster.stub("n1")
    for token in (b"\0", b"zz"):
        for reverse in (False, True):
            page = await stub.Range(
                kv_pb2.RangeRequest(prefix=b"guest/", page_token=token, reverse=reverse), **guest
            )
            assert {item.key for item in page.items} <= {b"guest/k"}
    await stub.DeletePrefix(
        kv_pb2.DeletePrefixRequest(prefix=b"guest/", page_token=b"\0\0a", paged=True), **guest
    )
    assert [item.key async for item in kv.range(prefix="")] == [b"a", b"z"]


@on_simulated_cluster()
async def test_backup_is_read_and_ended_only_by_its_user(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    owner, guest = await add_users(cluster, read=[b""])
    stub = backup_stub(cluster, "n1")
    backup = (await stub.BeginBackup(backup_pb2.BeginBackupRequest(), **owner)).backup
    read = backup_pb2.ReadBackupRequest(backup=backup)
    await stub.EndBackup(backup_pb2.EndBackupRequest(backup=backup), **guest)
    assert await outcome(stub.ReadBackup(read, **guest)) == "INVALID_ARGUMENT"
    assert await outcome(stub.ReadBackup(read, **owner)) == "OK"


@on_simulated_cluster()
async def test_retry_executes_once_after_its_user_has_lost_another_permission(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Each such loss gives the user a new number, which detaches its leases."""
    admin = Admin(cluster)
    token = await admin.add_user("app", write=[b"app/", b"old/", b"older/"])
    name = kv_pb2.RequestId(session=b"s" * 16, sequence=1, started=cluster.node("n1").core.clock.now())
    request = kv_pb2.IncrementRequest(key=b"app/n", request=name)
    for change in (
        {"set_role": {"name": "app", "write": [b"app/", b"old/"]}},
        {"set_user": {"name": "app", "roles": ["app"]}},
        {"set_role": {"name": "app", "write": [b"app/"]}},
    ):
        await cluster.stub("n2").Increment(request, metadata=token.metadata, timeout=5)
        await admin.change(**change)
    assert (await cluster.stub("n2").Increment(request, metadata=token.metadata, timeout=5)).value == 1


@on_simulated_cluster()
async def test_owner_revokes_a_lease_only_if_it_may_write_all_its_keys(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    _, guest = await add_users(cluster, write=[b"d/", b"b/", b"b/nested/"])
    stub = cluster.stub("n2")
    lease = (await stub.Grant(kv_pb2.GrantRequest(key=b"b/", ttl_ms=60_000), **guest)).lease
    revoke = kv_pb2.RevokeRequest(lease=lease, allowed_prefixes=[b""])
    for key in (b"b/1", b"b/nested/1", b"d/1"):
        await stub.Put(kv_pb2.PutRequest(key=key, lease=lease), **guest)
    for foreign in (b"a", b"b0", b"e"):
        await stub.Put(kv_pb2.PutRequest(key=foreign, lease=lease), timeout=5)
        assert await outcome(stub.Revoke(revoke, **guest)) == "PERMISSION_DENIED"
        assert (await stub.Delete(kv_pb2.DeleteRequest(key=foreign), timeout=5)).found
    assert (await stub.Revoke(revoke, **guest)).found
    assert [item async for item in kv.range(prefix="")] == []


@on_simulated_cluster()
async def test_renewal_ignores_a_key_that_its_caller_may_not_read(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    _, guest = await add_users(cluster, write=[b"guest/"])
    await kv.put("secret", "v")
    stub = cluster.stub("n2")
    grant = kv_pb2.GrantRequest(key=b"guest/", ttl_ms=60_000)
    leases = [(await stub.Grant(grant, **guest)).lease for _ in range(2)]
    keys = [{"lease": leases[0], "key": b"secret"}, {"lease": leases[1], "key": b"guest/deleted"}]
    renewed = await stub.Renew(kv_pb2.RenewRequest(leases=leases, keys=keys), **guest)
    assert (renewed.key_changed, renewed.ended, renewed.denied) == (leases[1:], [], [])


def keyspaces_stub(cluster: SimulatedCluster) -> Any:
    return keyspaces_pb2_grpc.KeyspacesStub(Admin(cluster).channel("n1", "tenant"))


@on_simulated_cluster(nodes=1)
async def test_prefixes_that_a_client_sends_do_not_reach_the_log(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await create(cluster)
    _, guest = await add_users(cluster, write=[PREFIX + b"a/"])
    stub = cluster.stub("n1")
    junk = b"chosen by the client"
    put = keyspaces_pb2.KeyspaceRequest(keyspace=NAME, put={"key": b"a/1"}, allowed_prefixes=[junk])
    await keyspaces_stub(cluster).Keyspace(put, **guest)
    logs = [replica.raft.log for replica in cluster.node("n1").replicas.values()]
    logged = b"".join(entry.data for log in logs for entry in log.slice(log.first_index, 1 << 20))
    assert b"a/1" in logged
    assert junk not in logged
    lease = (await stub.Grant(kv_pb2.GrantRequest(key=b"key", ttl_ms=60_000), timeout=5)).lease
    await stub.Put(kv_pb2.PutRequest(key=b"key", lease=lease), timeout=5)
    assert (await stub.Revoke(kv_pb2.RevokeRequest(lease=lease, allowed_prefixes=[junk]), timeout=5)).found


@on_simulated_cluster(nodes=1)
async def test_revocation_with_too_many_prefixes_is_not_parsed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    stub = cluster.stub("n1")
    lease = (await stub.Grant(kv_pb2.GrantRequest(key=b"key", ttl_ms=60_000), timeout=5)).lease
    request = kv_pb2.RevokeRequest(lease=lease, allowed_prefixes=[b""] * (limits.REQUEST_PARTS_MAX + 1))
    assert await outcome(stub.Revoke(request, timeout=5)) == "INVALID_ARGUMENT"


@on_simulated_cluster(nodes=1)
async def test_waiting_list_of_a_leases_keys_fails_if_its_user_loses_a_prefix(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create(cluster)
    _, guest = await add_users(cluster, write=[PREFIX + b"a/", PREFIX + b"b/"])
    stub = keyspaces_stub(cluster)

    def call(**operation: Any) -> Any:
        return stub.Keyspace(keyspaces_pb2.KeyspaceRequest(keyspace=NAME, **operation), **guest)

    lease = (await call(lease_grant={"TTL": 60})).lease.ID
    await call(put={"key": b"b/1", "lease": lease})
    asked = {"ID": lease, "keys": True}
    assert (await call(lease_time_to_live=asked)).lease_time_to_live.keys == [b"b/1"]
    may_continue = asyncio.Event()
    monkeypatch.setattr(Handlers, "_catch_up", lambda *_: may_continue.wait())
    listed = asyncio.ensure_future(outcome(call(lease_time_to_live=asked)))
    await asyncio.sleep(0.1)
    await Admin(cluster).change(set_role={"name": "guest", "write": [PREFIX + b"a/"]})
    may_continue.set()
    assert await listed == "UNAVAILABLE"
    assert await outcome(call(lease_time_to_live=asked)) == "PERMISSION_DENIED"
