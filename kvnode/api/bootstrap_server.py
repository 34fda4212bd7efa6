"""What a node answers that belongs to no cluster yet: who it is, to other nodes, and why it serves nothing, to everybody
else."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from grpc_health.v1 import health_pb2_grpc

from kvapi.v1 import members_pb2
from kvnode.api.health import KV_SERVICE, LEADER_SERVICE, HealthService
from kvnode.api.listener import Listener
from kvnode.errors import KvnodeError, NotAMember, Unavailable
from kvnode.grpc_status import abort
from kvnode.peer.rpcs import PEER_RPCS
from kvnode.types import Seconds

INTRODUCE = PEER_RPCS[members_pb2.IntroduceRequest]
CALLS_END_WITHIN: Seconds = 0.5
"""Then they are cancelled. (At once would be an error to grpcio's clients, which write it into their logs.)"""


class BootstrapServer(grpc.GenericRpcHandler):
    """A server on the node's own address, until the node has something to serve."""

    def __init__(
        self, port: Listener, introduce: Callable[[Any], Awaitable[Any]], why: Callable[[], str]
    ) -> None:
        """`introduce` answers other nodes; `why` says why this one does not serve."""
        self.port = port
        self._introduce = introduce
        self._why = why
        self._health = HealthService()
        self._health.set({"": False, KV_SERVICE: False, LEADER_SERVICE: False})
        health_pb2_grpc.add_HealthServicer_to_server(self._health, port.services)
        port.services.add_registered_method_handlers(
            INTRODUCE.service, {INTRODUCE.name: INTRODUCE.handler(self._answer)}
        )
        port.server.add_generic_rpc_handlers((self,))

    async def stop(self) -> None:
        """The address is free again."""
        self._health.end()
        await self.port.server.stop(CALLS_END_WITHIN)

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Who answers all other calls."""
        return grpc.unary_unary_rpc_method_handler(self._refuse)

    async def _answer(self, request: Any, context: Any) -> Any:
        try:
            return await self._introduce(request)
        except KvnodeError as error:
            await abort(context, error)

    async def _refuse(self, request: bytes, context: Any) -> bytes:
        try:
            self.port.guard.identify(
                context.auth_context(), context.invocation_metadata() or (), context.peer()
            )
            why = self._why()
        except KvnodeError:  # (It knows no users yet.)
            why = "it waits to become a member"
        await abort(
            context,
            NotAMember(f"this node serves nothing yet: {why}")
            if why
            else Unavailable("this node is starting"),
        )
        return b""
