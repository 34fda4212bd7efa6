"""`kvapi.v1.Cluster`: what this node knows of the cluster, for operators and SDKs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, observability_pb2
from kvnode.api.diagnostics import DiagnosticsHandlers
from kvnode.api.members_admin import MembersAdmin
from kvnode.api.shard_admin import ShardAdmin
from kvnode.api.status import StatusHandlers
from kvnode.api.topology import TopologyHandlers
from kvnode.api.transaction_admin import TransactionAdmin
from kvnode.errors import KvnodeError
from kvnode.grpc_status import abort
from kvnode.observability.rpc import RpcInstrumentation, headers_of

Request = TypeVar("Request")
Response = TypeVar("Response")


@dataclass(frozen=True, kw_only=True)
class ClusterService(cluster_pb2_grpc.ClusterServicer):
    """Instruments each call, passes it to its handler, and translates errors into gRPC statuses."""

    calls: RpcInstrumentation
    topology: TopologyHandlers
    status: StatusHandlers
    shards: ShardAdmin
    members: MembersAdmin
    transactions: TransactionAdmin
    diagnostics: DiagnosticsHandlers

    async def Locate(self, request: cluster_pb2.LocateRequest, context: Any) -> cluster_pb2.LocateResponse:
        """Where a key lives."""
        return await self._serve(self.topology.locate, request, context)

    async def Topology(
        self, request: cluster_pb2.TopologyRequest, context: Any
    ) -> cluster_pb2.TopologyResponse:
        """The shard map."""
        return await self._serve(self.topology.topology, request, context)

    async def Members(self, request: cluster_pb2.MembersRequest, context: Any) -> cluster_pb2.MembersResponse:
        """The members."""
        return await self._serve(self.topology.members, request, context)

    async def Status(self, request: cluster_pb2.StatusRequest, context: Any) -> cluster_pb2.StatusResponse:
        """This node."""
        return await self._serve(self.status.status, request, context)

    async def TransferLeadership(
        self, request: cluster_pb2.TransferLeadershipRequest, context: Any
    ) -> cluster_pb2.TransferLeadershipResponse:
        """Hands a shard over."""
        return await self._serve(self.shards.transfer_leadership, request, context)

    async def Superseded(
        self, request: cluster_pb2.SupersededRequest, context: Any
    ) -> cluster_pb2.SupersededResponse:
        """Eventual writes without effect."""
        return await self._serve(self.shards.superseded, request, context)

    async def Events(self, request: cluster_pb2.EventsRequest, context: Any) -> cluster_pb2.EventsResponse:
        """The failure detector's record."""
        return await self._serve(self.diagnostics.events, request, context)

    async def Transactions(
        self, request: cluster_pb2.TransactionsRequest, context: Any
    ) -> cluster_pb2.TransactionsResponse:
        """Transactions that this node's replicas know."""
        return await self._serve(self.transactions.list, request, context)

    async def ResolveTransaction(
        self, request: cluster_pb2.ResolveTransactionRequest, context: Any
    ) -> cluster_pb2.ResolveTransactionResponse:
        """Ends a transaction as its anchor says."""
        return await self._serve(self.transactions.resolve, request, context)

    async def Stats(
        self, request: observability_pb2.StatsRequest, context: Any
    ) -> observability_pb2.StatsResponse:
        """This node's metrics."""
        return await self._serve(self.diagnostics.stats, request, context)

    async def Latency(
        self, request: observability_pb2.LatencyRequest, context: Any
    ) -> observability_pb2.LatencyResponse:
        """How long requests took here."""
        return await self._serve(self.diagnostics.latency, request, context)

    async def Availability(
        self, request: cluster_pb2.AvailabilityRequest, context: Any
    ) -> cluster_pb2.AvailabilityResponse:
        """What availability is computed from."""
        return await self._serve(self.diagnostics.availability, request, context)

    async def Traces(
        self, request: observability_pb2.TracesRequest, context: Any
    ) -> observability_pb2.TracesResponse:
        """Traces that were kept lately."""
        return await self._serve(self.diagnostics.traces, request, context)

    async def ChangeMembers(
        self, request: cluster_pb2.ChangeMembersRequest, context: Any
    ) -> cluster_pb2.ChangeMembersResponse:
        """Takes a node in, replaces one, or lets one go."""
        return await self._serve(self.members.change, request, context)

    async def Nodes(self, request: cluster_pb2.NodesRequest, context: Any) -> cluster_pb2.NodesResponse:
        """The nodes, and what moves."""
        return await self._serve(self.members.nodes, request, context)

    async def Compact(self, request: cluster_pb2.CompactRequest, context: Any) -> cluster_pb2.CompactResponse:
        """Start a compaction of this node's store."""
        return await self._serve(self.status.compact, request, context)

    async def _serve(
        self,
        operation: Callable[[Request], Awaitable[Response]],
        request: Request,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> Response:
        calls = self.calls
        headers = headers_of(context.invocation_metadata())  # type: ignore[arg-type]
        timeline = calls.arrive(
            "cluster." + type(request).__name__.removesuffix("Request"), 0, headers, context
        )
        try:
            response = await operation(request)
        except KvnodeError as error:
            await abort(context, error, calls.leave(timeline, error, headers))
            raise
        except BaseException as error:
            calls.leave(timeline, error, headers)
            raise
        if trailing := calls.leave(timeline, None, headers):
            context.set_trailing_metadata(trailing)
        return response
