"""The standard gRPC health service.

The reference implementation holds a lock while it writes, so one caller that does not read would block the
others and the node. This one does not. It also ends its `Watch` streams when the node stops, because they
would otherwise use up the whole grace period.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Any

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

KV_SERVICE = "kvapi.v1.KV"
LEADER_SERVICE = "kvapi.v1.KV.leader"
"""The health name that is SERVING only while this node leads at least one shard."""

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
SERVICE_UNKNOWN = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN


class HealthService(health_pb2_grpc.HealthServicer):
    """See GRPC Health Checking Protocol; "" is the server as a whole."""

    def __init__(self) -> None:
        self._states: dict[str, Any] = {}
        self._changed = asyncio.Event()
        self._over = False

    def set(self, states: Mapping[str, bool]) -> None:
        """Whether services are serving, by name; tells those who watch."""
        new = {name: SERVING if serving else NOT_SERVING for name, serving in states.items()}
        if any(self._states.get(name) != state for name, state in new.items()):
            self._states.update(new)
            self._tell()

    def end(self) -> None:
        """Ends every `Watch`, as soon as it has told the latest state."""
        self._over = True
        self._tell()

    def _tell(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def Check(
        self, request: health_pb2.HealthCheckRequest, context: Any
    ) -> health_pb2.HealthCheckResponse:
        """The state now; NOT_FOUND for a service that is none."""
        state = self._states.get(request.service)
        if state is None:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"no service is called {request.service!r}")
        return health_pb2.HealthCheckResponse(status=state)

    async def List(self, request: Any, context: Any) -> Any:
        """Not served; what newer releases of gRPC generate instead would write a traceback into the log."""
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "ask Check for each service")

    async def Watch(
        self, request: health_pb2.HealthCheckRequest, context: Any
    ) -> AsyncIterator[health_pb2.HealthCheckResponse]:
        """The state now, and each time it changes; of a service that is none, SERVICE_UNKNOWN until it is one."""
        told = None
        while True:
            changed = self._changed
            state = self._states.get(request.service, SERVICE_UNKNOWN)
            if state != told:
                told = state
                yield health_pb2.HealthCheckResponse(status=state)
            elif self._over:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the node is stopping")
            else:
                await changed.wait()
