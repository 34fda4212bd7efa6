"""Serves the parts of etcd's services `Cluster`, `Maintenance` and `Auth` that have a meaning here."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Final

from kvapi.v1 import cluster_pb2, etcd_pb2
from kvcommon.credentials import TOKEN_FORM
from kvnode.api.auth.authorizer import MethodAuthorizer
from kvnode.errors import (
    InvalidRequest,
    KeyspaceError,
    NotLeader,
    PermissionDenied,
    Unauthenticated,
)
from kvnode.etcd.errors import BY_REASON, NO_LEADER
from kvnode.etcd.session import Session, library_header, member_id

VERSION: Final = "3.6.0"
"""The version of etcd whose API is served. Clients parse it as three numbers, and enable features by it."""
TRANSFER_LEADERSHIP: Final = "/kvapi.v1.Cluster/TransferLeadership"
NOSPACE: Final = etcd_pb2.EtcdAlarmMember.NOSPACE


async def member_list(
    session: Session, request: etcd_pb2.EtcdMemberListRequest
) -> etcd_pb2.EtcdMemberListResponse:
    """List the members that have announced a port for the keyspace."""
    backend = session.backend
    status = await session.status(request.linearizable)
    assert status.info is not None
    urls = {endpoint.node: endpoint.url for endpoint in status.info.endpoints} | {backend.me: backend.url()}
    scheme = backend.url().partition(":")[0]
    response = etcd_pb2.EtcdMemberListResponse(header=library_header(status.header))
    response.header.revision = 0  # As in etcd, the members are not a part of a revision.
    for name, address in sorted(backend.shard_map.members.items()):
        if name in urls:
            response.members.add(
                ID=member_id(name), name=name, peerURLs=[f"{scheme}://{address}"], clientURLs=[urls[name]]
            )
    return response


async def status(session: Session, request: etcd_pb2.EtcdEmptyRequest) -> etcd_pb2.EtcdStatusResponse:
    """Return the status of this node's replica."""
    found = await session.status()
    assert found.info is not None
    assert found.header is not None
    size_bytes = found.info.size_bytes + found.info.history_size_bytes + len(found.info.encode())
    problems = ((not found.leader, NO_LEADER), (found.is_full, BY_REASON["NO_SPACE"]))
    return etcd_pb2.EtcdStatusResponse(
        header=library_header(found.header),
        version=VERSION,
        dbSize=size_bytes,
        dbSizeInUse=size_bytes,
        leader=member_id(found.leader) if found.leader else 0,
        raftIndex=found.commit_index,
        raftTerm=found.header.raft_term,
        raftAppliedIndex=found.applied_index,
        errors=[problem.text for is_present, problem in problems if is_present],
    )


async def alarm(session: Session, request: etcd_pb2.EtcdAlarmRequest) -> etcd_pb2.EtcdAlarmResponse:
    """List NOSPACE while the shard is full. It ends by itself, so disarming has nothing to do."""
    found = await session.status()
    if request.action == request.ACTIVATE:
        raise KeyspaceError(
            "kvnode raises its alarms itself; to rehearse a full disk, use: kvctl fault", kind="unsupported"
        )
    response = etcd_pb2.EtcdAlarmResponse(header=library_header(found.header))
    if found.is_full and request.action == request.GET and request.alarm in (0, NOSPACE):
        response.alarms.add(memberID=session.backend.member, alarm=NOSPACE)
    return response


async def defragment(session: Session, request: etcd_pb2.EtcdEmptyRequest) -> etcd_pb2.EtcdHeaderResponse:
    """Do nothing, because the store reuses its free pages."""
    return etcd_pb2.EtcdHeaderResponse(header=library_header((await session.status()).header))


async def move_leader(
    session: Session, request: etcd_pb2.EtcdMoveLeaderRequest
) -> etcd_pb2.EtcdHeaderResponse:
    """Transfer the leadership of the keyspace's shard. This needs the same permission as the native call."""
    backend = session.backend
    found = await session.status()
    authorizer = MethodAuthorizer(backend.authenticator, TRANSFER_LEADERSHIP, backend.keyspace)
    to = next((name for name in backend.shard_map.members if member_id(name) == request.targetID), "")
    transfer = cluster_pb2.TransferLeadershipRequest(shard=found.shard, to=to)
    with session.authorization(authorizer, transfer):
        await _transfer(session, transfer)
    return etcd_pb2.EtcdHeaderResponse(header=library_header(found.header))


async def _transfer(session: Session, request: cluster_pb2.TransferLeadershipRequest) -> None:
    if not request.to:
        raise KeyspaceError("no member has this id; see etcdctl member list", kind="bad_transferee")
    try:
        await session.backend.shards.transfer_leadership(request)
    except NotLeader as error:
        raise KeyspaceError(error.message, kind="not_leader") from None
    except InvalidRequest as error:
        raise KeyspaceError(error.message, kind="bad_transferee") from None


async def authenticate(
    session: Session, request: etcd_pb2.EtcdAuthenticateRequest
) -> etcd_pb2.EtcdAuthenticateResponse:
    """Return the token of a user's password. A token of that user is accepted as its password too."""
    backend = session.backend
    token = request.password
    is_token = TOKEN_FORM.fullmatch(token) is not None
    if not backend.authenticator.has_users(backend.keyspace):
        if not is_token or backend.keyspace in backend.authenticator.ports:
            raise KeyspaceError("this port has no users; connect without one", kind="auth_disabled")
    user = f"{backend.keyspace}/{request.name}"
    try:
        token = token if is_token else await _log_in(session, user, request.password)
        as_user = replace(session, metadata=(("authorization", f"Bearer {token}"),), sender=None)
        if as_user.caller().user not in (user, request.name) or not request.name:
            raise Unauthenticated("the token belongs to another user")
    except Unauthenticated as error:
        raise KeyspaceError(error.message, kind="auth_failed") from None
    header = etcd_pb2.EtcdResponseHeader(member_id=backend.member)
    with suppress(PermissionDenied):  # A user without a role in the keyspace can log in, but see nothing.
        header = library_header((await as_user.status()).header)
    return etcd_pb2.EtcdAuthenticateResponse(header=header, token=token)


async def _log_in(session: Session, user: str, password: str) -> str:
    backend = session.backend
    try:
        known = backend.authenticator.password_for(user, session.connection, session.address)
    except Unauthenticated as error:
        raise backend.authorizer.audit_denial(error, session.address) from None
    token = await backend.passwords.log_in(session.address.rpartition(":")[0], password, known)
    if not token:
        # An unknown name is not logged, because it may be a password in the wrong field.
        why = (
            f"wrong password for user {user}" if known else f"no such password in keyspace {backend.keyspace}"
        )
        backend.authorizer.audit_denial(Unauthenticated(why), session.address)
        raise Unauthenticated(
            "the user or the password is wrong; use a password from kvctl user password, or a token from "
            "kvctl token new"
        )
    return token


async def auth_status(
    session: Session, request: etcd_pb2.EtcdEmptyRequest
) -> etcd_pb2.EtcdAuthStatusResponse:
    """Tell whether the port has users."""
    authenticator = session.backend.authenticator
    return etcd_pb2.EtcdAuthStatusResponse(
        header=library_header((await session.status()).header),
        enabled=authenticator.has_users(session.backend.keyspace),
        authRevision=authenticator.rules.epoch + 1,
    )
