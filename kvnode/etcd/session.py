"""One call of an etcd client, and the keyspace requests that the node makes on its behalf."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import xxhash

from kvapi.v1 import etcd_pb2
from kvnode import limits
from kvnode.api.auth.authorization import Authorization
from kvnode.api.auth.authorizer import MethodAuthorizer
from kvnode.api.auth.interceptor import await_guarded
from kvnode.api.auth.kv_guard import KvGuard
from kvnode.api.auth.passwords import PasswordHasher
from kvnode.api.client_calls import AwaitedCall
from kvnode.api.kv_service import KvService
from kvnode.api.methods import KEYSPACE, Method
from kvnode.api.shard_admin import ShardAdmin
from kvnode.codec.messages import (
    EtcdResponseHeader,
    KeyspaceDescribe,
    KeyspaceRequest,
    KeyspaceResponse,
    KeyspaceStatus,
)
from kvnode.errors import DeadlineExpired, ErrorKind, KeyspaceError, KvnodeError, Overloaded, Unavailable
from kvnode.etcd.calls import with_bearer_token
from kvnode.etcd.errors import NO_LEADER, etcd_status
from kvnode.memory_budget import MemoryBudget
from kvnode.routing.operation import Callback
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.response_memory import Claim, Sender
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.waiters import resolve
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import Principal
from kvnode.types import NodeName, Seconds
from kvnode.watch.manager import WatchManager

REQUIRE_LEADER: Final = ("hasleader", "true")
"""The metadata with which a client asks to be disconnected from a node that has no leader."""
RETRY_DELAY: Seconds = 0.2


def member_id(name: NodeName) -> int:
    """Return etcd's id of a member. Member names are never reused, so neither are the ids."""
    return xxhash.xxh3_64_intdigest(name.encode()) or 1


def library_header(header: EtcdResponseHeader | None) -> etcd_pb2.EtcdResponseHeader:
    """Convert a header for a response that is a library message."""
    return etcd_pb2.EtcdResponseHeader.FromString(header.encode() if header else b"")


def check_still_allowed(authorization: Authorization | None) -> None:
    """Raise the audited error if a response has lost its permission while it was waiting (invariant 58)."""
    if authorization is not None and (denial := authorization.denial()) is not None:
        raise denial


@dataclass(eq=False, repr=False, kw_only=True)
class Backend:
    """The parts of a node that serve one keyspace's port."""

    keyspace: str
    url: Callable[[], str]
    """Returns the URL at which clients reach the port."""
    me: NodeName
    kv: KvService
    watches: WatchManager
    shards: ShardAdmin
    authenticator: Authenticator
    passwords: PasswordHasher
    memory: MemoryBudget

    def __post_init__(self) -> None:
        self.loop = self.watches.loop
        self.shard_map = self.kv.services.shard_map
        self.member = member_id(self.me)
        self.envelope = KeyspaceRequest(keyspace=self.keyspace, member=self.member).encode()
        """The fields that all requests of the port share, serialized."""
        self.authorizer = MethodAuthorizer(self.authenticator, KEYSPACE.path, self.keyspace)
        self.tasks = BackgroundTasks(self.loop)
        """The work that outlasts its call."""
        self._guards: dict[str, KvGuard] = {}

    def guard(self, label: str, method: Method = KEYSPACE) -> KvGuard:
        """Return the guard for requests that metrics and traces show as the operation `etcd_LABEL`."""
        if label not in self._guards:
            authorizer = MethodAuthorizer(self.authenticator, method.path, self.keyspace)
            self._guards[label] = KvGuard(
                self.authenticator, authorizer, method.labelled(f"etcd_{label}"), self.kv
            )
        return self._guards[label]

    async def call_as_node(
        self, request: KeyspaceRequest, timeout: Seconds = limits.REQUEST_TIMEOUT_S_DEFAULT
    ) -> KeyspaceResponse:
        """Serve a request of the node itself, without authorization. Raise its `KvnodeError`."""
        request.keyspace = self.keyspace
        operation = self.kv.operation_for(request, RequestContext(self.loop.time() + timeout))
        future: asyncio.Future[bytes] = self.loop.create_future()
        operation.start(Callback(partial(resolve, future)))
        try:
            return KeyspaceResponse.decode(await future)
        finally:
            operation.cancel()


@dataclass(eq=False, repr=False)
class Session:
    """A call on a keyspace's port, over gRPC or HTTP. It has the reading methods of a gRPC context."""

    backend: Backend
    label: str
    """The method's name in metrics and traces."""
    connection: Any
    """The connection's gRPC `auth_context()`."""
    metadata: Any
    address: str
    """The client's address in gRPC's format."""
    deadline: Seconds | None = None
    sender: Sender | None = None
    """The transport's side of the call, or None if no response is sent to the client."""
    response_size_bytes_max: int | None = None
    """The size of the largest response that the transport can send, if it has a limit."""
    response_authorization: Authorization | None = field(default=None, init=False)
    """The permission for the latest response. Read it before the next `await`, which may replace it."""
    _claim: Claim | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self.metadata = with_bearer_token(self.metadata)

    def release(self, _: object = None) -> None:
        """Stop counting the latest response as unread. The creator of a session with a sender calls this."""
        if self._claim is not None:
            self._claim.release()
            self._claim = None

    # ---- the gRPC context ----------------------------------------------------------------------------------

    def time_remaining(self) -> Seconds | None:
        """Return the seconds until the deadline, or None if there is none."""
        return None if self.deadline is None else max(0.0, self.deadline - self.backend.loop.time())

    def auth_context(self) -> Any:
        """Return the security properties of the connection."""
        return self.connection

    def invocation_metadata(self) -> Any:
        """Return the metadata that the client sent."""
        return self.metadata

    def peer(self) -> str:
        """Return the client's address."""
        return self.address

    # ---- requests ------------------------------------------------------------------------------------------

    @property
    def requires_leader(self) -> bool:
        """True if the client wants its streams to end while the node knows no leader."""
        return any(tuple(item) == REQUIRE_LEADER for item in self.metadata)

    def stream_ending(self, error: KvnodeError) -> KvnodeError:
        """Return the error with which a stream of watches or renewals ends after `error`.

        Go's client resumes a stream only after UNAVAILABLE, but never after the text "no leader". That
        text is therefore kept for a client that has asked for it, at a node that is not stopping.
        """
        concerns_shard = error.reason != Unavailable.reason or "shard" in error.metadata
        is_wanted = self.requires_leader and concerns_shard and self.backend.watches.proposer.serving
        if isinstance(error, Overloaded) or (etcd_status(error) == NO_LEADER and not is_wanted):
            return KeyspaceError(error.message, kind=ErrorKind.RESUME)
        return error

    def caller(self, authorizer: MethodAuthorizer | None = None) -> Principal:
        """Authenticate the client, or raise the audited error. `authorizer` is the port's own by default."""
        authorizer = authorizer or self.backend.authorizer
        try:
            return authorizer.authenticate(self.connection, self.metadata, self.address)
        except KvnodeError as error:
            raise authorizer.audit_denial(error, self.address) from None

    def authorization(self, authorizer: MethodAuthorizer, request: Any) -> Authorization:
        """Authenticate the client for work that does not end with `send`. `request` is None for a stream."""
        credentials = self.connection, self.metadata, self.address
        caller = self.caller(authorizer)
        return Authorization(self.backend.authenticator, authorizer, caller, *credentials, request)

    async def send(self, request: bytes, method: Method = KEYSPACE) -> bytes:
        """Serve a serialized `KeyspaceRequest` with the client's permissions. Raise its `KvnodeError`.

        A large response counts as unread until the next request or `release`. A stream makes its next request
        only after it has sent the previous response.
        """
        self.release()
        call = AwaitedCall(self, self.backend.loop)
        outcome, _ = await await_guarded(self.backend.guard(self.label, method), call, request)
        self.release()  # Another request of this session may have finished meanwhile.
        self.response_authorization = call.authorization
        self._claim = call.claim
        if self.sender is None:
            self.release()
        elif self._claim is not None:
            self._claim.keep_for(self.sender)
        if isinstance(outcome, KvnodeError):
            raise outcome
        return outcome

    async def call(self, request: KeyspaceRequest) -> KeyspaceResponse:
        """Serve a request in the port's keyspace, and return its response. Raise its `KvnodeError`."""
        return KeyspaceResponse.decode(await self.send(self.backend.envelope + request.encode()))

    async def read_patiently(self, request: KeyspaceRequest) -> KeyspaceResponse:
        """Repeat a read through outages of any length, for a client that waits for changes.

        The error is raised if the client requires a leader, its deadline has passed, or this node stops.
        """
        while True:
            try:
                return await self.call(request)
            except KvnodeError as error:
                is_outage = error.transient or isinstance(error, DeadlineExpired)
                may_wait = isinstance(error, Overloaded) or (is_outage and not self.requires_leader)
                if not may_wait or self.time_remaining() == 0 or not self.backend.watches.proposer.serving:
                    raise
            await asyncio.sleep(RETRY_DELAY)

    async def status(self, is_linearizable: bool = False) -> KeyspaceStatus:
        """Return the state of the keyspace."""
        response = await self.call(KeyspaceRequest(describe=KeyspaceDescribe(linearizable=is_linearizable)))
        assert response.status is not None
        return response.status
