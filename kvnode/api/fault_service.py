"""Implements the `kvapi.v1.Fault` service for fault injection, which requires `faults.enabled`."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import fault_pb2, fault_pb2_grpc
from kvnode.errors import KvnodeError
from kvnode.faults.injector import Injector
from kvnode.faults.validation import check_lease_time
from kvnode.grpc_status import abort
from kvnode.leases.lessor import Lessor


class FaultService(fault_pb2_grpc.FaultServicer):
    """Passes requests to the node's fault injector and lessor."""

    def __init__(self, injector: Injector, lessor: Lessor) -> None:
        self._injector = injector
        self._lessor = lessor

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

    async def AdvanceLeaseTime(
        self, request: fault_pb2.AdvanceLeaseTimeRequest, context: Any
    ) -> fault_pb2.AdvanceLeaseTimeResponse:
        """Move the lease time of a shard forward."""
        try:
            check_lease_time(request.lease_time_ms)
            reached_ms = await self._lessor.advance(request.shard, request.lease_time_ms)
            return fault_pb2.AdvanceLeaseTimeResponse(lease_time_ms=reached_ms)
        except KvnodeError as error:
            await abort(context, error)
            raise
