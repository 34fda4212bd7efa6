"""Serves the diagnostic methods of `kvapi.v1.Cluster`, such as events, latency, traces and the history."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from kvapi.v1 import cluster_pb2, observability_pb2
from kvcommon.member_names import is_named
from kvnode.errors import InvalidRequest
from kvnode.history.service import History
from kvnode.metrics.registry import Metrics
from kvnode.observability.telemetry import Telemetry
from kvnode.protocol.raft import leader_history
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.event_log import ClusterEventLog
from kvnode.security.principal import CALLER
from kvnode.shard.replica import Replica
from kvnode.types import Origin, Seconds, Shard


@dataclass(frozen=True, kw_only=True)
class DiagnosticsHandlers:
    """Serves the events, latencies, traces and metrics that this node has recorded."""

    me: Origin
    started_at: Seconds
    loop: asyncio.AbstractEventLoop
    wall_ms: Callable[[], int]
    shard_map: ShardMap
    replicas: Mapping[Shard, Replica]
    event_log: ClusterEventLog
    telemetry: Telemetry
    metrics: Metrics
    history: History | None
    """A simulated node has no history, because that needs threads and real files."""

    async def events(self, request: cluster_pb2.EventsRequest) -> cluster_pb2.EventsResponse:
        """Return the recorded changes of node states, newest first."""
        members = self.shard_map.members
        if request.node and not any(is_named(member, request.node) for member in members):
            raise InvalidRequest(
                "node", f"{request.node[:64]!r} is not a member; the members are {', '.join(members)}"
            )
        events = [
            event
            for event in reversed(self.event_log.events)
            if not request.node or is_named(event.node, request.node)
        ]
        return cluster_pb2.EventsResponse(events=events[: request.limit or 100])

    async def availability(
        self, request: cluster_pb2.AvailabilityRequest
    ) -> cluster_pb2.AvailabilityResponse:
        """Return the recorded node states, leaderships and request outcomes."""
        at_ms = self.wall_ms()
        now = self.loop.time()
        response = cluster_pb2.AvailabilityResponse(
            node=self.me.node,
            at_ms=at_ms,
            started_ms=self._started_ms(at_ms),
            events=self.event_log.events,
            leaderships=self.event_log.leaderships,
        )
        for (operation, consistency, outcome), count in self.telemetry.recorder.outcomes.items():
            response.outcomes.add(operation=operation, consistency=consistency, outcome=outcome, count=count)
        for shard, replica in self.replicas.items():
            if leaderless := leader_history.without_leader(replica.raft):
                previous, since = leaderless
                response.without_leader.add(
                    shard=shard, since_ms=int((now - since) * 1000), previous=previous
                )
        return response

    def _started_ms(self, at_ms: int) -> int:
        return at_ms - int((self.loop.time() - self.started_at) * 1000)

    async def latency(self, request: observability_pb2.LatencyRequest) -> observability_pb2.LatencyResponse:
        """Return the latency histograms by operation, consistency and stage."""
        at_ms = self.wall_ms()
        response = observability_pb2.LatencyResponse(
            node=self.me.node, incarnation=self.me.incarnation, at_ms=at_ms, since_ms=self._started_ms(at_ms)
        )
        for (operation, consistency, stage), histogram in self.telemetry.recorder.latency.items():
            response.series.add(
                operation=operation, consistency=consistency, stage=stage, histogram=histogram.to_pb()
            )
        return response

    async def stats(self, request: observability_pb2.StatsRequest) -> observability_pb2.StatsResponse:
        """Return the metrics in the Prometheus text format."""
        return observability_pb2.StatsResponse(node=self.me.node, metrics=await self.metrics.text())

    async def traces(self, request: observability_pb2.TracesRequest) -> observability_pb2.TracesResponse:
        """Return the requested traces from memory and from the history."""
        if not re.fullmatch(r"[0-9a-f]{0,32}", request.trace_id):
            raise InvalidRequest(
                "trace_id",
                f"{request.trace_id[:64]!r} is not a trace id; expected up to 32 lower-case hex digits",
            )
        self.telemetry.recorder.flush()
        response = observability_pb2.TracesResponse()
        if self.history is not None and (request.history_limit or request.trace_id):
            response = await self.history.traces(request)
        response.node = self.me.node
        if not request.history_only:
            wanted = (request.trace_id, request.limit, request.from_ms, request.to_ms)
            # Encoding thousands of spans would block the event loop, so use a thread.
            response.lines.extend(
                await self.loop.run_in_executor(None, self.telemetry.tracing.latest, *wanted)
            )
        return response

    async def past(self, request: observability_pb2.HistoryRequest) -> observability_pb2.HistoryResponse:
        """Return the history of a period. It names keys and clients only to those who may see traces."""
        response = observability_pb2.HistoryResponse(problem="this node keeps no history")
        if self.history is not None:
            response = await self.history.intervals(request, has_names=b"" in CALLER.get().permissions.read)
        response.node = self.me.node
        response.at_ms = self.wall_ms()
        return response
