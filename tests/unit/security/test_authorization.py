"""Tests that calls on every port are authorized again and audited in the same way."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from kvapi.v1 import cluster_pb2, etcd_pb2
from kvapi.v1.access_pb2 import AccessRules, ChangeAccessRequest
from kvapi.v1.members_pb2 import ClusterMap
from kvnode.api.auth.authorization import Authorization
from kvnode.api.auth.authorizer import MethodAuthorizer
from kvnode.api.auth.interceptor import AuthInterceptor, TaskCall
from kvnode.api.methods import KEYSPACE
from kvnode.codec.messages import EtcdResponseHeader, KeyspaceStatus
from kvnode.config.settings import Security
from kvnode.errors import KvnodeError, Unavailable
from kvnode.etcd.cluster import move_leader
from kvnode.etcd.session import Session, member_id
from kvnode.security import rbac
from kvnode.security.audit import CHANGE, Audit
from kvnode.security.authenticator import Authenticator
from tests.support.credentials import TOKEN

PEER = "ipv4:127.0.0.1:5000"
BEARER = [("authorization", f"Bearer {TOKEN}")]
Transfer = Callable[..., Awaitable[Any]]


class RecordingAudit(Audit):
    """An audit log that keeps the entries of administrative changes."""

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop())
        self.changes: list[dict[str, Any]] = []

    def record(self, event: str, **fields: Any) -> None:
        if event == CHANGE:
            self.changes.append(fields)


def map_with_root() -> ClusterMap:
    digest = hashlib.sha256(TOKEN.encode()).digest()
    token = {"id": TOKEN[4:16], "user": "root", "sha256": digest, "expires_ms": rbac.EXPIRES_MS_MAX}
    changes: list[dict[str, Any]] = [{"set_user": {"name": "root", "roles": ["admin"]}}, {"add_token": token}]
    rules = AccessRules()
    for change in changes:
        rules = rbac.apply_change(rules, ChangeAccessRequest(**change), 0)
    return ClusterMap(access=rules)


def node_with_root(audit: Audit) -> Authenticator:
    node = Authenticator(Security(), audit)
    node.apply_cluster_map(map_with_root())
    node.has_current_rules = True
    return node


def stream_of(node: Authenticator) -> Authorization:
    authorizer = MethodAuthorizer(node, KEYSPACE.path)
    return Authorization(node, authorizer, authorizer.authenticate({}, BEARER, PEER), {}, BEARER, PEER, None)


async def transfer_natively(node: Authenticator, transfer: Transfer) -> None:
    handlers: dict[str, Any] = {}
    server = SimpleNamespace(
        add_generic_rpc_handlers=lambda _: None,
        add_registered_method_handlers=lambda _, added: handlers.update(added),
    )
    inner: Any = grpc.unary_unary_rpc_method_handler(transfer)
    AuthInterceptor(server, node).add_registered_method_handlers(
        "kvapi.v1.Cluster", {"TransferLeadership": inner}
    )
    context = SimpleNamespace(peer=lambda: PEER, auth_context=dict, invocation_metadata=lambda: BEARER)
    request = cluster_pb2.TransferLeadershipRequest(shard=3, to="n2")
    await handlers["TransferLeadership"].unary_unary(request, context)


async def transfer_on_a_keyspace_port(node: Authenticator, transfer: Transfer) -> None:
    async def status() -> KeyspaceStatus:
        return KeyspaceStatus(header=EtcdResponseHeader(), shard=3)

    backend: Any = SimpleNamespace(
        authenticator=node,
        keyspace="k",
        shard_map=SimpleNamespace(members=["n2"]),
        shards=SimpleNamespace(transfer_leadership=transfer),
    )
    session: Any = Session(backend, "moveleader", {}, BEARER, PEER)
    session.status = status
    await move_leader(session, etcd_pb2.EtcdMoveLeaderRequest(targetID=member_id("n2")))


@pytest.mark.parametrize("call", [transfer_natively, transfer_on_a_keyspace_port])
@pytest.mark.parametrize(
    ("error", "outcome"), [(None, "OK"), (asyncio.CancelledError, "CANCELLED"), (KeyError, "UNKNOWN")]
)
async def test_an_administrative_change_is_audited_once_with_its_outcome(
    call: Callable[[Authenticator, Transfer], Awaitable[None]],
    error: type[BaseException] | None,
    outcome: str,
) -> None:
    async def transfer(*_: object) -> None:
        if error is not None:
            raise error

    audit = RecordingAudit()
    await asyncio.gather(call(node_with_root(audit), transfer), return_exceptions=True)
    entries = [(entry["caller"], entry["request"], entry["outcome"]) for entry in audit.changes]
    assert entries == [("user root", 'shard: 3 to: "n2"', outcome)]


async def test_a_lost_permission_is_reported_once_and_does_not_return_with_the_token() -> None:
    node = node_with_root(RecordingAudit())
    authorization = stream_of(node)
    lost: list[KvnodeError] = []
    authorization.track(lost.append)
    node.apply_cluster_map(ClusterMap())
    node.apply_cluster_map(map_with_root())
    assert [authorization.denial()] == lost
    with pytest.raises(Unavailable, match="was revoked"):
        authorization.check()


async def test_a_call_that_ends_while_the_calls_are_authorized_again_is_not_notified() -> None:
    node = node_with_root(RecordingAudit())
    first = stream_of(node)
    second = stream_of(node)
    lost: list[KvnodeError] = []
    first.track(lambda _: second.close("OK"))
    second.track(lost.append)
    node.apply_cluster_map(ClusterMap())
    assert lost == []


@pytest.mark.parametrize("is_done", [False, True])
async def test_a_lost_permission_interrupts_a_task_unless_its_status_has_been_sent(is_done: bool) -> None:
    node = node_with_root(RecordingAudit())

    async def serve() -> None:
        with TaskCall(stream_of(node), lambda: is_done, is_stream=True):
            asyncio.get_running_loop().call_soon(node.apply_cluster_map, ClusterMap())
            await asyncio.sleep(0)
            reached.append("the end")

    reached: list[str] = []
    (outcome,) = await asyncio.gather(serve(), return_exceptions=True)
    assert (type(outcome), reached) == ((type(None), ["the end"]) if is_done else (Unavailable, []))
