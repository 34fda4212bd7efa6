"""The port on which a node serves one keyspace to etcd's clients. It always uses kvwire.

etcd's clients can name a keyspace only by its address, so each keyspace has its own port.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final

import grpc

import kvwire
from kvcommon.addresses import as_target
from kvnode import limits
from kvnode.api.auth.authorizer import UNAUTHENTICATED_SIZE_BYTES_MAX
from kvnode.api.auth.policy import UNAUTHENTICATED_METHOD
from kvnode.api.client_calls import sender_of
from kvnode.api.listener import EVICTION_GRACE
from kvnode.api.wire_limits import WireLimits
from kvnode.codec.messages import KeyspaceDescribe, KeyspaceEndpoint, KeyspaceRequest
from kvnode.errors import KvnodeError
from kvnode.etcd import calls
from kvnode.etcd.errors import grpc_ending
from kvnode.etcd.gateway import Gateway
from kvnode.etcd.services import AUTHENTICATE, METHODS, EtcdMethod
from kvnode.etcd.session import Backend, Session
from kvnode.runtime.http_server import HttpServer
from kvnode.startup_errors import cannot_listen
from kvnode.types import Seconds

ANNOUNCE_INTERVAL: Seconds = 1.0
"""The interval at which a node checks that the keyspace knows its URL."""

SERVER_OPTIONS: Final[Sequence[tuple[str, Any]]] = (
    ("grpc.max_receive_message_length", limits.KEYSPACE_REQUEST_SIZE_BYTES_MAX),
    ("grpc.max_send_message_length", -1),  # A range is never cut short, and `LargeReads` bounds its size.
    ("grpc.so_reuseport", 0),
    # Kubernetes has one watch stream for each watch that bypasses its cache.
    ("grpc.max_concurrent_streams", 16_384),
    ("grpc.http2.min_ping_interval_without_data_ms", 250),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.max_metadata_size", 16 * 1024),
)


def add_methods(server: Any, backend: Backend) -> None:
    """Register etcd's methods on a server that has the interface of grpc.aio."""
    for method in METHODS:
        _, service, name = method.path.split("/")
        shape = "_".join(
            "stream" if side else "unary" for side in (method.request_streaming, method.response_streaming)
        )
        behavior = partial(_serve_stream if method.response_streaming else _serve_unary, backend, method)
        server.add_registered_method_handlers(
            service, {name: getattr(grpc, f"{shape}_rpc_method_handler")(behavior)}
        )
        if method.field and hasattr(server, "add_inline_handlers"):
            inline = partial(calls.serve_inline, backend.guard(method.label), backend.envelope, method.field)
            server.add_inline_handlers(service, {name: inline})


def _session_of(backend: Backend, method: EtcdMethod, context: Any) -> Session:
    remaining = context.time_remaining()
    deadline = None if remaining is None else backend.loop.time() + remaining
    metadata = context.invocation_metadata() or ()
    sender = sender_of(context)
    session = Session(
        backend, method.label, context.auth_context(), metadata, context.peer(), deadline, sender
    )
    sender.add_done_callback(session.release)
    return session


async def _serve_unary(backend: Backend, method: EtcdMethod, message: bytes, context: Any) -> Any:
    session = _session_of(backend, method, context)
    try:
        return await method.handler(session, message)
    except KvnodeError as error:
        await context.abort(*grpc_ending(error))
    finally:
        session.response_authorization = None  # An unread response must not keep its request in memory.


async def _serve_stream(
    backend: Backend, method: EtcdMethod, requests: Any, context: Any
) -> AsyncIterator[bytes]:
    try:
        async with aclosing(method.handler(_session_of(backend, method, context), requests)) as responses:
            async for response in responses:
                yield response
                del response  # The next response may be hours away.
    except KvnodeError as error:
        await context.abort(*grpc_ending(error))


async def announce(backend: Backend) -> None:
    """Keep this node's URL in the keyspace, so that every member can list it.

    This runs until it is cancelled, because the keyspace may be created, dropped or restored at any time.
    """
    while True:
        port = backend.authenticator.ports.get(backend.keyspace)
        own = KeyspaceEndpoint(
            node=backend.me,
            url=backend.url(),
            access=backend.authenticator.access_to(backend.keyspace),
            requires_certificate=port is not None and port.requires_certificate,
        )
        with suppress(KvnodeError):
            status = (await backend.call_as_node(KeyspaceRequest(describe=KeyspaceDescribe()))).status
            if status is not None and status.info is not None and own not in status.info.endpoints:
                await backend.call_as_node(KeyspaceRequest(announce=own))
        await asyncio.sleep(ANNOUNCE_INTERVAL)


class Port:
    """The server on one keyspace's address. A connection's first bytes choose between gRPC and HTTP/1.1."""

    def __init__(self, backend: Backend, listen: str, wire_limits: WireLimits) -> None:
        self._backend = backend
        self._listen = listen
        self.server = kvwire.server(options=SERVER_OPTIONS)
        wire_limits.apply_to(self.server, [method.path for method in METHODS], calls.finish)
        self._http = HttpServer(backend.loop, Gateway(backend).serve, backend.memory)
        self.server.fallback = self._http.connect
        self._tls = backend.authenticator.tls_of(backend.keyspace)
        self._credentials = kvwire.ServerCredentials(None, allow_plaintext=True)
        add_methods(self.server, backend)

    def bind(self) -> None:
        """Start listening, so that connections wait for `start`. Raise `OSError` if that fails."""
        self.reload_tls()
        try:
            self.server.add_secure_port(as_target(self._listen), self._credentials)
        except RuntimeError as error:
            raise cannot_listen(self._listen, f"etcd.listen.{self._backend.keyspace}", error) from error
        self.server.queue_connections()

    async def start(self) -> None:
        """Start serving."""
        await self.server.start()
        self._backend.tasks.start(announce(self._backend), "announce a keyspace's port")

    def reload_tls(self) -> None:
        """Use the authenticator's current TLS settings for new connections."""
        before = self._tls
        tls = self._tls = self._backend.authenticator.tls_of(self._backend.keyspace)
        self._credentials.context = tls.etcd_context if tls else None
        self.update_header_filter()
        if tls and before and tls.trusts_less_than(before):
            self.server.evict(tls.needs_new_handshake, EVICTION_GRACE)
            self._http.evict(tls.needs_new_handshake, EVICTION_GRACE)

    def update_header_filter(self) -> None:
        """Check the headers of each call unless the port has neither TLS nor users."""
        is_guarded = self._tls is not None or self._backend.authenticator.has_users(self._backend.keyspace)
        self.server.header_filter = self._check_headers if is_guarded else None

    def _check_headers(self, call: kvwire.ServerCall) -> bool:
        """Authenticate a call from its headers, so that anonymous clients cannot send large messages."""
        if call.path in (AUTHENTICATE, UNAUTHENTICATED_METHOD):
            call.message_size_max = UNAUTHENTICATED_SIZE_BYTES_MAX
            return True
        link = call.protocol
        try:
            Session(self._backend, "", link.auth_context, call.head.metadata, link.peer).caller()
            self.server.unauthenticated.pop(link, None)
        except KvnodeError as error:
            calls.finish(call, error)
        return not call.done

    async def stop(self, grace: Seconds) -> None:
        """Reject new calls, and wait up to `grace` seconds for those in flight."""
        await asyncio.gather(self.server.stop(grace), self._http.stop(grace))
        await self._backend.tasks.stop()
