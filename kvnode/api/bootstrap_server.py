"""The server of a node that has not joined a cluster yet.

It answers introductions from other nodes, and rejects all other calls with the reason why it is waiting.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from grpc_health.v1 import health_pb2_grpc

from kvapi.v1 import members_pb2
from kvnode.api.health import HealthService
from kvnode.api.listener import Listener
from kvnode.codec.messages import RelayRequest
from kvnode.errors import KvnodeError, NotAMember, Unavailable
from kvnode.grpc_status import abort, await_or_abort
from kvnode.peer.rpcs import PEER_RPCS
from kvnode.types import Seconds

JOIN = PEER_RPCS[members_pb2.JoinRequest]
RELAY = PEER_RPCS[RelayRequest]
STOP_GRACE: Seconds = 0.5
"""The grace period for calls at shutdown. Immediate cancellation would make grpcio clients log errors."""


class BootstrapServer(grpc.GenericRpcHandler):
    """Serves the node's address until the node has bootstrapped or joined a cluster."""

    def __init__(
        self, listener: Listener, introduce: Callable[[Any], Awaitable[Any]], wait_reason: Callable[[], str]
    ) -> None:
        """Register the services.

        `introduce` handles introductions, and `wait_reason` returns what the node waits for.
        """
        self.listener = listener
        self._introduce = introduce
        self._wait_reason = wait_reason
        self._health = HealthService()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, listener.services)
        listener.services.add_registered_method_handlers(
            JOIN.service, {JOIN.name: JOIN.handler(self._on_introduce)}
        )
        listener.server.add_generic_rpc_handlers((self,))

    async def stop(self) -> None:
        """Stop the server and free its address."""
        self._health.end()
        await self.listener.server.stop(STOP_GRACE)

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler that rejects every method without a registered handler."""
        if handler_call_details.method == f"/{RELAY.service}/{RELAY.name}":
            return grpc.stream_stream_rpc_method_handler(self._reject)  # The caller never ends its requests.
        return grpc.unary_unary_rpc_method_handler(self._reject)

    async def _on_introduce(self, request: Any, context: Any) -> Any:
        return await await_or_abort(context, self._introduce(request))

    async def _reject(self, request: Any, context: Any) -> bytes:
        try:
            self.listener.authenticator.authenticate(
                context.auth_context(), context.invocation_metadata() or (), context.peer()
            )
            reason = self._wait_reason()
        except KvnodeError:  # The node has no users yet, and unauthenticated clients get no details.
            reason = "it is waiting to join a cluster"
        await abort(
            context,
            NotAMember(f"this node is not serving yet: {reason}")
            if reason
            else Unavailable("this node is starting"),
        )
        return b""
