"""The methods of etcd's API, in one table for gRPC and for the JSON gateway.

A handler takes a `Session` and serialized requests, and returns or yields serialized responses. It raises
`KvnodeError`, which the transport translates with `kvnode.etcd.errors`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing
from functools import partial
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvapi.v1 import etcd_pb2 as pb
from kvnode import limits
from kvnode.api.auth.authorization import Authorization
from kvnode.api.methods import KEEP_ALIVE
from kvnode.codec import protobuf
from kvnode.codec.messages import EtcdRangeRequest, EtcdRangeResponse, KeyspaceRequest
from kvnode.errors import ErrorKind, InvalidRequest, KeyspaceError, KvnodeError
from kvnode.etcd import cluster, locks
from kvnode.etcd.calls import embed, unwrap
from kvnode.etcd.session import Session, check_still_allowed
from kvnode.etcd.watch import watch
from kvnode.shard.keyspace.evaluate import DESCEND

RENEWALS_IN_FLIGHT_MAX: Final = 1_024
"""The renewals of one stream that wait together. They share the lessor's next log entry."""
KEEP_ALIVE_SIZE_BYTES_MAX: Final = 1_024
STREAM_PAGE_KEYS: Final = 1_000
STREAM_PAGE_SIZE_BYTES: Final = 4 * 1024 * 1024
"""The size that a response of `RangeStream` aims at."""
_Renewed = tuple[bytes | KvnodeError, Authorization | None]


class EtcdMethod(NamedTuple):
    """One method of etcd's API."""

    path: str
    """The gRPC path."""
    http_paths: tuple[str, ...]
    """The gateway's paths, without the prefix /v3."""
    request: Any
    response: Any
    """The library's classes of the messages."""
    handler: Callable[[Session, Any], Any]
    request_streaming: bool = False
    response_streaming: bool = False
    field: int = 0
    """The field of `KeyspaceRequest` that takes the request unchanged, or 0 if there is none."""

    @property
    def label(self) -> str:
        """The method's name in metrics and traces."""
        return self.path.rpartition("/")[2].lower()


async def _direct(field: int, session: Session, message: bytes) -> bytes:
    return unwrap(await session.send(embed(session.backend.envelope, field, message)))


def _parse(request_class: Any, message: bytes) -> Any:
    try:
        return protobuf.parse(request_class, message, limits.REQUEST_PARTS_MAX)
    except DecodeError as error:
        raise InvalidRequest("request", f"cannot be parsed: {error}") from None


async def _parsed(
    request_class: Any, serve: Callable[..., Awaitable[Any]], session: Session, message: bytes
) -> Any:
    return (await serve(session, _parse(request_class, message))).SerializeToString()


async def _observe(session: Session, message: bytes) -> AsyncIterator[bytes]:
    async with aclosing(locks.observe(session, _parse(pb.EtcdLeaderRequest, message))) as responses:
        async for response in responses:
            yield response.SerializeToString()


async def _keep_alive(session: Session, requests: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Renew the leases of a stream concurrently, and answer in the order of the requests."""
    loop = session.backend.loop
    renewals: asyncio.Queue[asyncio.Task[_Renewed] | None] = asyncio.Queue()
    slots = asyncio.Semaphore(RENEWALS_IN_FLIGHT_MAX)

    async def renew(message: bytes) -> _Renewed:
        try:
            request = embed(session.backend.envelope, KeyspaceRequest.LEASE_KEEP_ALIVE_FIELD, message)
            response = unwrap(await session.send(request, KEEP_ALIVE))
        except KvnodeError as error:
            return error, session.response_authorization
        return response, session.response_authorization

    async def listen() -> None:
        try:
            async for message in requests:
                if len(message) > KEEP_ALIVE_SIZE_BYTES_MAX:
                    raise InvalidRequest(
                        "request", f"has {len(message)} bytes, but a renewal has only a lease id"
                    )
                await slots.acquire()
                renewals.put_nowait(loop.create_task(renew(message)))
        finally:
            renewals.put_nowait(None)

    listener = loop.create_task(listen(), name="requests of etcd renewals")
    try:
        while (renewal := await renewals.get()) is not None:
            outcome, authorization = await renewal
            check_still_allowed(authorization)
            if isinstance(outcome, KvnodeError):
                raise session.stream_ending(outcome)
            yield outcome
            slots.release()
        await listener
    finally:
        listener.cancel()
        while not renewals.empty():
            if (renewal := renewals.get_nowait()) is not None:
                renewal.cancel()


async def _range_stream(session: Session, message: bytes) -> AsyncGenerator[bytes]:
    """Yield a range in pages of one revision, so that no response holds all of it."""
    _parse(pb.EtcdRangeRequest, message)
    request = EtcdRangeRequest.decode(message)
    is_sorted = request.sort_target or request.sort_order == DESCEND
    limit = request.limit
    sent = 0
    page_keys = 16
    first: EtcdRangeResponse | None = None
    while True:
        if not is_sorted:
            request.limit = min(page_keys, limit - sent) if limit > 0 else page_keys
        page = (await session.call(KeyspaceRequest(range=request))).range
        assert page is not None
        assert page.header is not None
        first = first or page
        sent += len(page.kvs)
        is_last = is_sorted or not page.more or sent == limit
        part = EtcdRangeResponse(kvs=page.kvs)
        if is_last:
            part = EtcdRangeResponse(header=first.header, kvs=page.kvs, more=page.more, count=first.count)
        data = part.encode()
        yield embed(b"", pb.EtcdRangeStreamResponse.RANGE_RESPONSE_FIELD_NUMBER, data)
        if is_last:
            return
        page_keys = max(
            1, min(STREAM_PAGE_KEYS, 2 * page_keys, page_keys * STREAM_PAGE_SIZE_BYTES // len(data))
        )
        request.revision = request.revision if request.revision > 0 else page.header.revision
        request.key = page.kvs[-1].key + b"\0"


async def _unsupported(name: str, advice: str, session: Session, message: bytes) -> bytes:
    raise KeyspaceError(f"kvnode does not support etcd's {name}; {advice}", kind=ErrorKind.UNSUPPORTED)


def _direct_method(path: str, http: str, request: Any, response: Any, field: int) -> EtcdMethod:
    return EtcdMethod(path, tuple(http.split()), request, response, partial(_direct, field), field=field)


def _unary(
    path: str, http: str, request: Any, response: Any, serve: Callable[..., Awaitable[Any]]
) -> EtcdMethod:
    return EtcdMethod(path, tuple(http.split()), request, response, partial(_parsed, request, serve))


def _unsupported_methods() -> Iterator[EtcdMethod]:
    users = "manage users with kvctl user and kvctl token, and their permissions with kvctl role"
    members = "change the members with kvctl node"
    for service, advice, methods in (
        ("Cluster", members, "MemberAdd:cluster/member/add MemberRemove:cluster/member/remove"),
        ("Cluster", members, "MemberUpdate:cluster/member/update MemberPromote:cluster/member/promote"),
        ("Maintenance", "take backups with kvctl backup", "Snapshot:maintenance/snapshot"),
        ("Maintenance", "see kvctl node finish-upgrade, and kvctl backup", "Downgrade:maintenance/downgrade"),
        ("Auth", users, "AuthEnable:auth/enable AuthDisable:auth/disable UserAdd:auth/user/add"),
        ("Auth", users, "UserGet:auth/user/get UserList:auth/user/list UserDelete:auth/user/delete"),
        ("Auth", users, "UserChangePassword:auth/user/changepw UserGrantRole:auth/user/grant"),
        ("Auth", users, "UserRevokeRole:auth/user/revoke RoleAdd:auth/role/add RoleGet:auth/role/get"),
        ("Auth", users, "RoleList:auth/role/list RoleDelete:auth/role/delete"),
        ("Auth", users, "RoleGrantPermission:auth/role/grant RoleRevokePermission:auth/role/revoke"),
    ):
        for name, _, http in (method.partition(":") for method in methods.split()):
            handler = partial(_unsupported, name, advice)
            yield EtcdMethod(
                f"/etcdserverpb.{service}/{name}",
                (f"/{http}",),
                pb.EtcdEmptyRequest,
                pb.EtcdHeaderResponse,
                handler,
            )


KV: Final = "/etcdserverpb.KV"
LEASE: Final = "/etcdserverpb.Lease"
MAINTENANCE: Final = "/etcdserverpb.Maintenance"
ELECTION: Final = "/v3electionpb.Election"
AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
"""The only method that needs no credentials."""
_Fields: Final = KeyspaceRequest

METHODS: Final = (
    _direct_method(
        f"{KV}/Range", "/kv/range", pb.EtcdRangeRequest, pb.EtcdRangeResponse, _Fields.RANGE_FIELD
    ),
    _direct_method(f"{KV}/Put", "/kv/put", pb.EtcdPutRequest, pb.EtcdPutResponse, _Fields.PUT_FIELD),
    _direct_method(
        f"{KV}/DeleteRange",
        "/kv/deleterange",
        pb.EtcdDeleteRangeRequest,
        pb.EtcdDeleteRangeResponse,
        _Fields.DELETE_RANGE_FIELD,
    ),
    _direct_method(f"{KV}/Txn", "/kv/txn", pb.EtcdTxnRequest, pb.EtcdTxnResponse, _Fields.TXN_FIELD),
    _direct_method(
        f"{KV}/Compact",
        "/kv/compaction",
        pb.EtcdCompactionRequest,
        pb.EtcdHeaderResponse,
        _Fields.COMPACT_FIELD,
    ),
    EtcdMethod(
        f"{KV}/RangeStream", (), pb.EtcdRangeRequest, pb.EtcdRangeStreamResponse, _range_stream, False, True
    ),
    EtcdMethod(
        "/etcdserverpb.Watch/Watch", ("/watch",), pb.EtcdWatchRequest, pb.EtcdWatchResponse, watch, True, True
    ),
    _direct_method(
        f"{LEASE}/LeaseGrant",
        "/lease/grant",
        pb.EtcdLeaseGrantRequest,
        pb.EtcdLeaseResponse,
        _Fields.LEASE_GRANT_FIELD,
    ),
    _direct_method(
        f"{LEASE}/LeaseRevoke",
        "/lease/revoke /kv/lease/revoke",
        pb.EtcdLeaseRequest,
        pb.EtcdHeaderResponse,
        _Fields.LEASE_REVOKE_FIELD,
    ),
    _direct_method(
        f"{LEASE}/LeaseTimeToLive",
        "/lease/timetolive /kv/lease/timetolive",
        pb.EtcdLeaseTimeToLiveRequest,
        pb.EtcdLeaseTimeToLiveResponse,
        _Fields.LEASE_TIME_TO_LIVE_FIELD,
    ),
    _direct_method(
        f"{LEASE}/LeaseLeases",
        "/lease/leases /kv/lease/leases",
        pb.EtcdEmptyRequest,
        pb.EtcdLeaseLeasesResponse,
        _Fields.LEASE_LEASES_FIELD,
    ),
    EtcdMethod(
        f"{LEASE}/LeaseKeepAlive",
        ("/lease/keepalive",),
        pb.EtcdLeaseRequest,
        pb.EtcdLeaseResponse,
        _keep_alive,
        True,
        True,
    ),
    _unary(
        "/etcdserverpb.Cluster/MemberList",
        "/cluster/member/list",
        pb.EtcdMemberListRequest,
        pb.EtcdMemberListResponse,
        cluster.member_list,
    ),
    _unary(
        f"{MAINTENANCE}/Status",
        "/maintenance/status",
        pb.EtcdEmptyRequest,
        pb.EtcdStatusResponse,
        cluster.status,
    ),
    _unary(
        f"{MAINTENANCE}/Alarm", "/maintenance/alarm", pb.EtcdAlarmRequest, pb.EtcdAlarmResponse, cluster.alarm
    ),
    _unary(
        f"{MAINTENANCE}/Defragment",
        "/maintenance/defragment",
        pb.EtcdEmptyRequest,
        pb.EtcdHeaderResponse,
        cluster.defragment,
    ),
    _direct_method(
        f"{MAINTENANCE}/Hash",
        "/maintenance/hash",
        pb.EtcdHashRequest,
        pb.EtcdHashResponse,
        _Fields.HASH_FIELD,
    ),
    _direct_method(
        f"{MAINTENANCE}/HashKV",
        "/maintenance/hashkv",
        pb.EtcdHashRequest,
        pb.EtcdHashResponse,
        _Fields.HASH_FIELD,
    ),
    _unary(
        f"{MAINTENANCE}/MoveLeader",
        "/maintenance/transfer-leadership",
        pb.EtcdMoveLeaderRequest,
        pb.EtcdHeaderResponse,
        cluster.move_leader,
    ),
    _unary(
        AUTHENTICATE,
        "/auth/authenticate",
        pb.EtcdAuthenticateRequest,
        pb.EtcdAuthenticateResponse,
        cluster.authenticate,
    ),
    _unary(
        "/etcdserverpb.Auth/AuthStatus",
        "/auth/status",
        pb.EtcdEmptyRequest,
        pb.EtcdAuthStatusResponse,
        cluster.auth_status,
    ),
    _unary("/v3lockpb.Lock/Lock", "/lock/lock", pb.EtcdLockRequest, pb.EtcdLockResponse, locks.lock),
    _unary(
        "/v3lockpb.Lock/Unlock", "/lock/unlock", pb.EtcdUnlockRequest, pb.EtcdHeaderResponse, locks.unlock
    ),
    _unary(
        f"{ELECTION}/Campaign",
        "/election/campaign",
        pb.EtcdCampaignRequest,
        pb.EtcdCampaignResponse,
        locks.campaign,
    ),
    _unary(
        f"{ELECTION}/Proclaim",
        "/election/proclaim",
        pb.EtcdProclaimRequest,
        pb.EtcdHeaderResponse,
        locks.proclaim,
    ),
    _unary(
        f"{ELECTION}/Resign", "/election/resign", pb.EtcdProclaimRequest, pb.EtcdHeaderResponse, locks.resign
    ),
    _unary(
        f"{ELECTION}/Leader", "/election/leader", pb.EtcdLeaderRequest, pb.EtcdLeaderResponse, locks.leader
    ),
    EtcdMethod(
        f"{ELECTION}/Observe",
        ("/election/observe",),
        pb.EtcdLeaderRequest,
        pb.EtcdLeaderResponse,
        _observe,
        False,
        True,
    ),
    *_unsupported_methods(),
)
