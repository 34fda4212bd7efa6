"""Implements the `kvapi.v1.Fault` service for fault injection, which requires `faults.enabled`."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import fault_pb2, fault_pb2_grpc
from kvnode.errors import KvnodeError
from kvnode.faults.injector import Injector
from kvnode.grpc_status import abort


class FaultService(fault_pb2_grpc.FaultServicer):
    """Passes requests to the node's fault injector."""

    def __init__(self, injector: Injector) -> None:
        self._injector = injector

    async def InjectFault(
        self, request: fault_pb2.InjectFaultRequest, context: Any
    ) -> fault_pb2.InjectFaultResponse:
        """Start a fault."""
        try:
            return fault_pb2.InjectFaultResponse(fault=self._injector.inject(request.fault))
        except KvnodeError as error:
            await abort(context, error)
            raise

    async def ListFaults(
        self, request: fault_pb2.ListFaultsRequest, context: Any
    ) -> fault_pb2.ListFaultsResponse:
        """List the active faults."""
        return fault_pb2.ListFaultsResponse(faults=self._injector.active_faults())

    async def Heal(self, request: fault_pb2.HealRequest, context: Any) -> fault_pb2.HealResponse:
        """End one fault, or all faults."""
        try:
            return fault_pb2.HealResponse(healed=self._injector.heal(request.id))
        except KvnodeError as error:
            await abort(context, error)
            raise
