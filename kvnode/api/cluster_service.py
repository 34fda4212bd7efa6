"""Implements the `kvapi.v1.Cluster` service: topology, status and administration for SDKs and operators."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, observability_pb2
from kvnode.api.activity import ActivityHandler
from kvnode.api.diagnostics import DiagnosticsHandlers
from kvnode.api.members_admin import MembersAdmin
from kvnode.api.quarantine_admin import QuarantineAdmin
from kvnode.api.shard_admin import ShardAdmin
from kvnode.api.status import StatusHandlers
from kvnode.api.topology import TopologyHandlers
from kvnode.api.transaction_admin import TransactionAdmin
from kvnode.errors import KvnodeError
from kvnode.grpc_status import abort
from kvnode.observability.rpc import RpcInstrumentation, headers_of, make_current, trailers_of
from kvnode.resharding.coordinator import SplitCoordinator


@dataclass(frozen=True, kw_only=True)
class ClusterService(cluster_pb2_grpc.ClusterServicer):
    """Instruments each call, passes it to its handler, and translates errors into gRPC statuses."""

    instrumentation: RpcInstrumentation
    topology: TopologyHandlers
    status: StatusHandlers
    shards: ShardAdmin
    quarantine: QuarantineAdmin
    members: MembersAdmin
    splits: SplitCoordinator
    transactions: TransactionAdmin
    diagnostics: DiagnosticsHandlers
    activity: ActivityHandler

    async def Locate(self, request: cluster_pb2.LocateRequest, context: Any) -> cluster_pb2.LocateResponse:
        """Return the shard, leader and replicas of a key."""
        return await self._serve(self.topology.locate, request, context)

    async def Topology(
        self, request: cluster_pb2.TopologyRequest, context: Any
    ) -> cluster_pb2.TopologyResponse:
        """Return the shard map."""
        return await self._serve(self.topology.topology, request, context)

    async def Members(self, request: cluster_pb2.MembersRequest, context: Any) -> cluster_pb2.MembersResponse:
        """Return the members and their liveness."""
        return await self._serve(self.topology.members, request, context)

    async def Status(self, request: cluster_pb2.StatusRequest, context: Any) -> cluster_pb2.StatusResponse:
        """Return the status of this node."""
        return await self._serve(self.status.status, request, context)

    async def TransferLeadership(
        self, request: cluster_pb2.TransferLeadershipRequest, context: Any
    ) -> cluster_pb2.TransferLeadershipResponse:
        """Transfer the leadership of a shard to another replica."""
        return await self._serve(self.shards.transfer_leadership, request, context)

    async def Superseded(
        self, request: cluster_pb2.SupersededRequest, context: Any
    ) -> cluster_pb2.SupersededResponse:
        """List the eventual writes that were superseded."""
        return await self._serve(self.shards.superseded, request, context)

    async def Quarantined(
        self, request: cluster_pb2.QuarantinedRequest, context: Any
    ) -> cluster_pb2.QuarantinedResponse:
        """Return a page of a shard's quarantined writes."""
        return await self._serve(self.quarantine.read, request, context)

    async def DiscardQuarantined(
        self, request: cluster_pb2.DiscardQuarantinedRequest, context: Any
    ) -> cluster_pb2.DiscardQuarantinedResponse:
        """Discard a shard's oldest quarantined writes."""
        return await self._serve(self.quarantine.discard, request, context)

    async def Events(self, request: cluster_pb2.EventsRequest, context: Any) -> cluster_pb2.EventsResponse:
        """List the recent changes of node states."""
        return await self._serve(self.diagnostics.events, request, context)

    async def Transactions(
        self, request: cluster_pb2.TransactionsRequest, context: Any
    ) -> cluster_pb2.TransactionsResponse:
        """List the transactions that this node's replicas know."""
        return await self._serve(self.transactions.list, request, context)

    async def ResolveTransaction(
        self, request: cluster_pb2.ResolveTransactionRequest, context: Any
    ) -> cluster_pb2.ResolveTransactionResponse:
        """Resolve a transaction according to its anchor's decision."""
        return await self._serve(self.transactions.resolve, request, context)

    async def Stats(
        self, request: observability_pb2.StatsRequest, context: Any
    ) -> observability_pb2.StatsResponse:
        """Return this node's metrics."""
        return await self._serve(self.diagnostics.stats, request, context)

    async def Latency(
        self, request: observability_pb2.LatencyRequest, context: Any
    ) -> observability_pb2.LatencyResponse:
        """Return this node's latency histograms."""
        return await self._serve(self.diagnostics.latency, request, context)

    async def Availability(
        self, request: cluster_pb2.AvailabilityRequest, context: Any
    ) -> cluster_pb2.AvailabilityResponse:
        """Return the records from which availability is computed."""
        return await self._serve(self.diagnostics.availability, request, context)

    async def Traces(
        self, request: observability_pb2.TracesRequest, context: Any
    ) -> observability_pb2.TracesResponse:
        """Return recent traces, and those of the history."""
        return await self._serve(self.diagnostics.traces, request, context)

    async def History(
        self, request: observability_pb2.HistoryRequest, context: Any
    ) -> observability_pb2.HistoryResponse:
        """Return this node's measurements of a past period."""
        return await self._serve(self.diagnostics.past, request, context)

    async def ChangeMembers(
        self, request: cluster_pb2.ChangeMembersRequest, context: Any
    ) -> cluster_pb2.ChangeMembersResponse:
        """Change the cluster's membership."""
        return await self._serve(self.members.change, request, context)

    async def Nodes(self, request: cluster_pb2.NodesRequest, context: Any) -> cluster_pb2.NodesResponse:
        """List the nodes with their shards and pending shard moves."""
        return await self._serve(self.members.nodes, request, context)

    async def SplitStatus(
        self, request: cluster_pb2.SplitStatusRequest, context: Any
    ) -> cluster_pb2.SplitStatusResponse:
        """Report the progress of a split, or what one would need."""
        return await self._serve(self.splits.status, request, context)

    async def Compact(self, request: cluster_pb2.CompactRequest, context: Any) -> cluster_pb2.CompactResponse:
        """Start a compaction of this node's store."""
        return await self._serve(self.status.compact, request, context)

    async def Activity(
        self, request: observability_pb2.ActivityRequest, context: Any
    ) -> observability_pb2.ActivityResponse:
        """Return the busiest and most contended keys and users that the caller may see."""
        return await self._serve(self.activity.report, request, context)

    async def _serve[Request, Response](
        self,
        operation: Callable[[Request], Awaitable[Response]],
        request: Request,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> Response:
        instrumentation = self.instrumentation
        headers = headers_of(context.invocation_metadata())
        name = "cluster." + type(request).__name__.removesuffix("Request")
        timeline = instrumentation.start(name, 0, headers, context.peer())
        make_current(timeline)
        try:
            response = await operation(request)
        except BaseException as error:
            instrumentation.finish(timeline, error)
            if isinstance(error, KvnodeError):
                await abort(context, error, trailers_of(timeline, headers))
            raise
        instrumentation.finish(timeline, None)
        if trailers := trailers_of(timeline, headers):
            context.set_trailing_metadata(trailers)
        return response
