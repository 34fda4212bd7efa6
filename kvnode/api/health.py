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
LIVENESS = "liveness"
"""The health name that is SERVING whenever the node can answer, also while it waits for other members."""
READINESS = "readiness"
"""The health name that is SERVING only while all the node's replicas are up to date."""
NOT_STARTED = {"": False, KV_SERVICE: False, LEADER_SERVICE: False, LIVENESS: True, READINESS: False}
"""The state of every health name before the node serves, and while it stops."""

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
SERVICE_UNKNOWN = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN


class HealthService(health_pb2_grpc.HealthServicer):
    """Implements the gRPC Health Checking Protocol. The service name "" stands for the whole server."""

    def __init__(self) -> None:
        self._states: dict[str, Any] = {}
        self._changed = asyncio.Event()
        self._is_stopping = False
        self.set(NOT_STARTED)

    def set(self, states: Mapping[str, bool]) -> None:
        """Set the serving state of services by name, and notify the watchers of any change."""
        new = {name: SERVING if serving else NOT_SERVING for name, serving in states.items()}
        if any(self._states.get(name) != state for name, state in new.items()):
            self._states.update(new)
            self._notify()

    def end(self) -> None:
        """End every `Watch` stream after it has sent the latest state."""
        self._is_stopping = True
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def Check(
        self, request: health_pb2.HealthCheckRequest, context: Any
    ) -> health_pb2.HealthCheckResponse:
        """Return the service's current state, or fail with NOT_FOUND if the service is unknown."""
        state = self._states.get(request.service)
        if state is None:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"unknown service {request.service!r}")
        return health_pb2.HealthCheckResponse(status=state)

    async def List(self, request: Any, context: Any) -> Any:
        """Fail with UNIMPLEMENTED. The default method of newer gRPC releases would also log a traceback."""
        await context.abort(
            grpc.StatusCode.UNIMPLEMENTED, "List is not supported; call Check for each service"
        )

    async def Watch(
        self, request: health_pb2.HealthCheckRequest, context: Any
    ) -> AsyncIterator[health_pb2.HealthCheckResponse]:
        """Send the service's state now and after every change.

        An unknown service has the state SERVICE_UNKNOWN.
        """
        last_sent = None
        while True:
            changed = self._changed
            state = self._states.get(request.service, SERVICE_UNKNOWN)
            if state != last_sent:
                last_sent = state
                yield health_pb2.HealthCheckResponse(status=state)
            elif self._is_stopping:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the node is stopping")
            else:
                await changed.wait()
