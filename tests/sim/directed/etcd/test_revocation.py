"""Tests that a response which waits on the node is not sent after a revocation (invariant 58)."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator
from typing import Any

import pytest

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1.access_pb2 import AccessRules, ChangeAccessRequest
from kvapi.v1.members_pb2 import ClusterMap
from kvclient import AsyncClient
from kvnode.etcd import gateway, gateway_json, locks
from kvnode.security import rbac
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import PREFIX, Caller, EtcdError, create
from tests.support.credentials import TOKEN


def set_permissions(etcd: Caller, **prefixes: list[bytes]) -> None:
    """Make the caller a user who may `read` and `write` only these prefixes."""
    digest = hashlib.sha256(TOKEN.encode()).digest()
    token = {"id": TOKEN[4:16], "user": "u", "sha256": digest, "expires_ms": rbac.EXPIRES_MS_MAX}
    rules = AccessRules()
    for change in (
        ChangeAccessRequest(set_role={"name": "r", **prefixes}),
        ChangeAccessRequest(set_user={"name": "u", "roles": ["r"]}),
        ChangeAccessRequest(add_token=token),
    ):
        rules = rbac.apply_change(rules, change, 0)
    authenticator = etcd._backend.authenticator
    rules.epoch = authenticator.rules.epoch + 1
    authenticator.apply_cluster_map(ClusterMap(access=rules))
    etcd.metadata = [("token", TOKEN)]


@pytest.mark.parametrize("may_still_write", [False, True])
@on_simulated_cluster(nodes=1)
async def test_queued_renewal_is_answered_only_while_the_caller_may_write(
    cluster: SimulatedCluster, kv: AsyncClient, may_still_write: bool
) -> None:
    etcd = await create(cluster)
    set_permissions(etcd, write=[PREFIX, b"other"])
    lease = (await etcd.call("LeaseGrant", TTL=600)).ID
    stream = etcd.stream("LeaseKeepAlive")
    stream.is_reading.clear()
    stream.send(pb.EtcdLeaseRequest(ID=lease))
    assert await stream.renew(lease) == 600
    await asyncio.sleep(5)
    set_permissions(etcd, read=[PREFIX], write=[PREFIX if may_still_write else b"other"])
    stream.is_reading.set()
    if may_still_write:
        assert (await stream.next()).TTL == 600
    else:
        with pytest.raises(EtcdError, match="request timed out"):
            await stream.next()


@pytest.mark.parametrize("method", ["Lock", "Campaign"])
@on_simulated_cluster(nodes=1)
async def test_waiter_that_may_no_longer_write_does_not_become_the_holder(
    cluster: SimulatedCluster, kv: AsyncClient, method: str
) -> None:
    holder = await create(cluster)
    key = (await holder.call("Lock", name=b"l")).key
    waiter = Caller(cluster)
    set_permissions(waiter, write=[PREFIX])
    waiting = asyncio.ensure_future(waiter.call(method, name=b"l"))
    await asyncio.sleep(1)
    set_permissions(waiter, read=[PREFIX])
    await holder.call("Unlock", key=key)
    with pytest.raises(EtcdError, match="request timed out") as raised:
        await waiting
    assert "lost its permission" in str(raised.value.__cause__)
    await asyncio.wait_for(holder.call("Lock", name=b"l"), 5)


@on_simulated_cluster(nodes=1)
async def test_campaign_whose_value_stays_is_not_reported_as_denied(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A failed call does not delete a key that an earlier attempt with the same lease has created."""
    leader = await create(cluster)
    proof = (await leader.call("Campaign", name=b"e")).leader
    waiter = Caller(cluster)
    set_permissions(waiter, write=[PREFIX])
    lease = (await waiter.call("LeaseGrant", TTL=600)).ID
    await waiter.call("Put", key=b"e/%x" % lease, value=b"old", lease=lease)
    waiting = asyncio.ensure_future(waiter.call("Campaign", name=b"e", lease=lease, value=b"new"))
    await asyncio.sleep(1)
    set_permissions(waiter, write=[PREFIX + b"other"])
    await asyncio.sleep(1)
    await leader.call("Resign", leader=proof)
    assert (await leader.call("Leader", name=b"e")).kv.value == b"new"
    with pytest.raises(EtcdError, match="request timed out") as raised:
        await waiting
    assert "PERMISSION_DENIED" in str(raised.value.__cause__)
    assert proof.key.decode() not in str(raised.value.__cause__)


@pytest.mark.parametrize(
    ("path", "body", "error"),
    [
        ("kv/range", {"key": "ZS8x"}, b"permission denied"),
        ("kv/deleterange", {"key": "ZS8x", "prev_kv": True}, b"request timed out"),
        ("election/observe", {"name": "ZQ=="}, b"permission denied"),
        ("watch", {"create_request": {"key": "ZS8x", "start_revision": 1}}, b"resume the watches"),
    ],
)
@on_simulated_cluster(nodes=1)
async def test_gateway_discards_a_response_whose_permission_ends_while_it_is_rendered(
    cluster: SimulatedCluster,
    kv: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    body: Any,
    error: bytes,
) -> None:
    etcd = await create(cluster)
    await etcd.put(b"e/1", bytes(2 * gateway.RENDERED_PER_TURN_BYTES))
    set_permissions(etcd, write=[PREFIX])
    render = gateway_json.render

    def render_and_revoke(response: Any) -> Iterator[bytes]:
        if response.ByteSize() > gateway.RENDERED_PER_TURN_BYTES:
            asyncio.get_running_loop().call_soon(lambda: set_permissions(etcd, write=[PREFIX + b"other"]))
        yield from render(response)

    monkeypatch.setattr(gateway_json, "render", render_and_revoke)
    client = etcd.post(path, body)
    await asyncio.sleep(5)
    assert len(client.received) < gateway.RENDERED_PER_TURN_BYTES
    assert error in client.received.partition(b"\r\n\r\n")[2]


@pytest.mark.parametrize("method", ["Lock", "Campaign"])
@on_simulated_cluster(nodes=1)
async def test_denied_call_without_a_lease_leaves_none(
    cluster: SimulatedCluster, kv: AsyncClient, method: str
) -> None:
    """Invariant 12: the node has granted a lease before it finds that the caller may not write the key."""
    admin = await create(cluster)
    user = Caller(cluster)
    set_permissions(user, write=[PREFIX + b"own/"])
    with pytest.raises(EtcdError, match="permission denied"):
        await user.call(method, name=b"other")
    assert not (await admin.call("LeaseLeases")).leases


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_denied_call_reports_a_lease_that_it_cannot_revoke(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invariant 12: the call has had an effect, so its error must not be definite."""
    admin = await create(cluster)
    user = Caller(cluster)
    set_permissions(user, write=[PREFIX + b"own/"])
    undo_grant = locks._undo_grant

    async def lose_permissions_and_undo(*arguments: Any) -> None:
        set_permissions(user, read=[PREFIX])
        await undo_grant(*arguments)

    monkeypatch.setattr(locks, "_undo_grant", lose_permissions_and_undo)
    with pytest.raises(EtcdError, match="request timed out") as raised:
        await user.call("Lock", name=b"other")
    assert "may remain for 60 s" in str(raised.value.__cause__)
    assert len((await admin.call("LeaseLeases")).leases) == 1
