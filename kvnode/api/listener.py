"""A node's port: which transport serves it is chosen here and nowhere else, and with which TLS.

(Which one carries this node's calls to its peers is chosen in `kvcommon.transport`, as for the SDK.)
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import grpc

import kvwire
from kvcommon.addresses import as_target
from kvnode import limits
from kvnode.api.auth.interceptor import AuthInterceptor
from kvnode.api.validation.malformed import DecodingServer
from kvnode.security.authenticator import Authenticator
from kvnode.startup_errors import cannot_listen
from kvnode.types import Seconds

EVICTED_AFTER: Seconds = 2.0
"""For the calls under way on a connection whose authority is not trusted any more."""
SERVER_OPTIONS: Sequence[tuple[str, Any]] = (
    # Peers' messages are larger than clients': a client's size is bounded field by field in `convert`.
    ("grpc.max_receive_message_length", limits.PEER_MESSAGE_SIZE_BYTES_MAX),
    ("grpc.max_send_message_length", limits.PEER_MESSAGE_SIZE_BYTES_MAX),
    ("grpc.so_reuseport", 0),
    # Clients ask after half a second of silence whether we live.
    ("grpc.http2.min_ping_interval_without_data_ms", 250),
    ("grpc.keepalive_permit_without_calls", 1),
    # A client that vanished without a word keeps its connection, and its watches, for a minute and a half at most.
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.max_metadata_size", 16 * 1024),
)


class Listener:
    """Register services with `services`: their calls pass the `AuthInterceptor`, and their deserializers never raise."""

    def __init__(self, transport: str, listen: str, guard: Authenticator) -> None:
        """`transport` as `node.transport` says."""
        make: Any = {"kvwire": kvwire.server, "grpcio": grpc.aio.server}[transport]
        self.server: grpc.aio.Server = make(options=SERVER_OPTIONS)
        self.wire: kvwire.Server | None = self.server if isinstance(self.server, kvwire.Server) else None
        """The server that counts what it does; None with grpcio, which does not."""
        self._listen = listen
        self.guard = guard
        self._tls = guard.tls
        self.door = AuthInterceptor(self.server, guard)
        self.services: Any = DecodingServer(self.door)
        # (Plain connections are always taken: for health checks, and to be told in words what they lack.)
        self._credentials = kvwire.ServerCredentials(None, takes_plain=True)

    async def start(self) -> int:
        """Listens; answers the port's number. Raises OSError when the address cannot be had."""
        target = as_target(self._listen)
        tls = self.guard.tls
        try:
            if self.wire is not None:
                self.renew()
                number = self.wire.add_secure_port(target, self._credentials)
            elif tls is None:
                number = self.server.add_insecure_port(target)
            else:  # grpcio cannot ask for a certificate without requiring one.
                own = tls.credentials
                required = grpc.ssl_server_credentials(
                    [(own.private_key, own.cert_chain)], own.ca_certs, require_client_auth=True
                )
                number = self.server.add_secure_port(target, required)
        except RuntimeError as error:
            raise cannot_listen(self._listen, "node.listen", error) from error
        await self.server.start()
        return int(number)

    def renew(self) -> None:
        """New connections get the guard's TLS as it is now. Only with kvwire."""
        before = self._tls
        tls = self.guard.tls
        if self.wire is not None:
            self._tls = tls
            self._credentials.context = tls.context if tls else None
            self.wire.gate = self.door.gate if tls else None
            if tls and before and tls.trusts_less_than(before):
                self.wire.evict(tls.doubts, EVICTED_AFTER)
