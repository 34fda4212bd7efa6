"""Creates the node's gRPC server with the configured transport and TLS settings.

The transport for outgoing calls to peers is chosen in `kvcommon.transport`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

import grpc

import kvwire
from kvcommon.addresses import as_target
from kvnode import limits
from kvnode.api.auth.interceptor import AuthInterceptor
from kvnode.api.grpcio_limits import OpenCallLimiter, memory_options
from kvnode.api.methods import CLIENT_PATHS
from kvnode.api.validation.malformed import DecodingServer
from kvnode.api.wire_limits import WireLimits
from kvnode.errors import Unavailable
from kvnode.grpc_status import finish
from kvnode.memory_budget import MemoryBudget
from kvnode.security.authenticator import Authenticator
from kvnode.startup_errors import cannot_listen
from kvnode.types import Seconds

EVICTION_GRACE: Seconds = 2.0
"""The grace period for calls in flight on a connection whose CA is no longer trusted."""
GRPCIO_REFUSAL: Seconds = 0.25
"""The time for which a grpcio server refuses calls before it stops, so that its clients leave."""
SERVER_OPTIONS: Sequence[tuple[str, Any]] = (
    # Peers send larger messages than clients. `api.validation` limits the fields of client requests.
    ("grpc.max_receive_message_length", limits.PEER_MESSAGE_SIZE_BYTES_MAX),
    ("grpc.max_send_message_length", limits.PEER_MESSAGE_SIZE_BYTES_MAX),
    ("grpc.so_reuseport", 0),
    # This is kvwire's default. grpcio has no limit, so one connection could use up `limits.GRPCIO_CALLS_MAX`.
    ("grpc.max_concurrent_streams", 1_024),
    # Otherwise grpcio also counts ended calls that Python has not freed yet, and refuses correct clients.
    ("grpc.http.overload_protection", 0),
    # Clients send a ping after half a second of silence.
    ("grpc.http2.min_ping_interval_without_data_ms", 250),
    ("grpc.keepalive_permit_without_calls", 1),
    # A client that vanishes keeps its connection and its watches for at most a minute and a half.
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.max_metadata_size", 16 * 1024),
)


class Listener:
    """A gRPC server on the node's address.

    Register services on `services`, so that their calls pass the `AuthInterceptor` and their deserializers
    never raise.
    """

    def __init__(
        self, transport: str, listen: str, authenticator: Authenticator, memory: MemoryBudget
    ) -> None:
        """Create the server. `transport` and `listen` are the settings `node.transport` and `node.listen`."""
        self._limiter = OpenCallLimiter(authenticator, memory)
        create_server: Any = {
            "kvwire": kvwire.server,
            "grpcio": partial(grpc.aio.server, interceptors=[self._limiter]),
        }[transport]
        # kvwire ignores the options for grpcio.
        self.server: grpc.aio.Server = create_server(options=(*SERVER_OPTIONS, *memory_options(memory)))
        self.wire: kvwire.Server | None = self.server if isinstance(self.server, kvwire.Server) else None
        """The same server if it is a kvwire server, which has statistics, or None with grpcio."""
        self.wire_limits = WireLimits(memory)
        """The ports of the keyspaces share these limits."""
        if self.wire is not None:
            self.wire_limits.apply_to(self.wire, CLIENT_PATHS, finish)
        self._listen = listen
        self.authenticator = authenticator
        self._tls = authenticator.tls
        self.interceptor = AuthInterceptor(self.server, authenticator)
        self.services: Any = DecodingServer(self.interceptor)
        # Only kvwire uses these credentials. It accepts plaintext connections even if TLS is configured, for
        # health checks and to tell clients that they need TLS. grpcio cannot serve both on one port.
        self._credentials = kvwire.ServerCredentials(None, allow_plaintext=True)

    async def start(self) -> int:
        """Start listening and return the port number. Raise `OSError` if the address cannot be bound."""
        target = as_target(self._listen)
        tls = self.authenticator.tls
        try:
            if self.wire is not None:
                self.reload_tls()
                port = self.wire.add_secure_port(target, self._credentials)
            elif tls is None:
                port = self.server.add_insecure_port(target)
            else:  # grpcio cannot ask for a certificate without requiring one.
                own = tls.credentials
                required = grpc.ssl_server_credentials(
                    [(own.private_key, own.cert_chain)], own.ca_certs, require_client_auth=True
                )
                port = self.server.add_secure_port(target, required)
        except RuntimeError as error:
            raise cannot_listen(self._listen, "node.listen", error) from error
        await self.server.start()
        return int(port)

    async def stop(self, grace: Seconds) -> None:
        """Reject new calls, and wait up to `grace` seconds for those in flight."""
        if self.wire is None:
            # grpcio's stop cancels the calls that wait for a handler, regardless of the grace period.
            # A client cannot tell that they had no effect, so it could not repeat an eventual write.
            self._limiter.refuse_calls(Unavailable("the node is stopping; use another node"))
            await asyncio.sleep(GRPCIO_REFUSAL)
            grace = max(0.0, grace - GRPCIO_REFUSAL)
        await self.server.stop(grace)

    def reload_tls(self) -> None:
        """Use the authenticator's current TLS settings for new connections. This works only with kvwire."""
        before = self._tls
        tls = self.authenticator.tls
        if self.wire is not None:
            self._tls = tls
            self._credentials.context = tls.context if tls else None
            self.wire.header_filter = self.interceptor.header_filter if tls else None
            if tls and before and tls.trusts_less_than(before):
                self.wire.evict(tls.needs_new_handshake, EVICTION_GRACE)
