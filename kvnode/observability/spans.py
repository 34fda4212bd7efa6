"""Builds spans after the fact, from request timelines and from background work.

Names and attributes follow OpenTelemetry's semantic conventions for RPC and databases. This code runs only
for selected requests, after they have completed. The leader builds the spans of followers' appends from the
timings in their responses, so a tail-sampled request has as much detail as a head-sampled one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from kvapi.v1 import kv_pb2
from kvnode.observability.span_context import SpanContext, child_of, root
from kvnode.observability.stages import BATCH_OPS, WAL_WRITE, Stage, Timeline
from kvnode.observability.trace_selection import TraceSelection
from kvnode.observability.tracing import Span, Tracing
from kvnode.observability.wal_timings import FollowerAppend, WalTimings, WalWrite

LINKS_MAX: Final = 128
"""The OpenTelemetry SDKs' limit on links per span. Unlinked requests are found by `kvnode.batch.id`."""
SERVER_ERRORS: Final = frozenset(
    {"UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"}
)
"""The gRPC statuses that count as server errors in the semantic conventions for gRPC."""
CLOCK_STEP_NS: Final = 5_000_000
"""The smallest change in the offset between the wall clock and the stage clock that is applied."""
CONSISTENCIES: Final[dict[int, str]] = {
    kv_pb2.CONSISTENCY_EVENTUAL: "eventual",
    kv_pb2.CONSISTENCY_STRONG: "strong",
    kv_pb2.CONSISTENCY_SESSION: "session",
    kv_pb2.CONSISTENCY_BOUNDED: "bounded",
}
_KV_METHODS: Final[dict[str, str]] = {
    name.lower(): name for name in kv_pb2.DESCRIPTOR.services_by_name["KV"].methods_by_name
}
DELAY_S_MIN: Final = 0.005
"""Spans omit a shorter lag of an event loop or delay of the network, which a healthy node has too."""

DelaysOf = Callable[[str], tuple[float, float]]
"""Returns the recent lag of a peer's event loop, and the network's part of a round trip to it, in seconds.

The empty name stands for this node, and for its round trip to a majority.
"""


class Spans:
    """Builds a node's spans, and passes them to `Tracing` and to the selection for the history."""

    def __init__(
        self,
        tracing: Tracing,
        times: WalTimings,
        failed_nodes: Callable[[], Sequence[str]],
        delays_of: DelaysOf,
        wall_ns: Callable[[], int] = time.time_ns,
    ) -> None:
        self._tracing = tracing
        self._times = times
        self._wall_ns = wall_ns
        self._failed_nodes = failed_nodes
        """Returns the nodes that this node currently considers FAILED."""
        self._delays_of = delays_of
        self.selection = TraceSelection()
        self._offset_ns = 0
        """The offset from the stage clock to the wall clock."""

    # ---- requests ------------------------------------------------------------------------------------------

    def request(self, timeline: Timeline, outcome: str, status: str, sampled_by: str) -> None:
        """Build the spans of a completed request. `sampled_by` is the reason why it was selected."""
        self._update_clock_offset()
        span = timeline.own_span()
        spans = self._children(timeline, span, False)
        item = timeline.last_item
        if item is not None and not (item.is_exported and item.parent is span):
            # The operation has no spans in this trace, so its stages appear directly in the batch's stage.
            for stage in [each for each in spans if each.name == BATCH_OPS][-1:]:
                stage.attributes |= item.attributes or {}
                spans += self._children(item, stage.context, True)
        name = _name(timeline.operation) if timeline.peer is None else method_of(timeline)
        attributes = self._attributes(timeline, outcome, status, sampled_by)
        own = self._span(name, span, timeline.parent, timeline.began, timeline.ended, attributes)
        own.is_server = timeline.peer is not None
        own.is_error = status in SERVER_ERRORS
        # Emit the request's own span last. Exporters may split a batch, and a reader that finds this span
        # must also find its children.
        spans.append(own)
        self.selection.offer(spans)
        if timeline.is_exported:
            self._tracing.emit(spans)

    def _children(self, timeline: Timeline, parent: SpanContext, is_copy: bool) -> list[Span]:
        """Return the spans below a request. A copy has new ids, so it has no children on other nodes."""
        spans = [self._stage(parent, stage, None if is_copy else stage.span) for stage in timeline.stages]
        for call in [] if is_copy else timeline.parallel_spans or []:
            attributes = dict(call.attributes)
            spans.append(self._span(call.name, call.span, call.parent, call.start, call.end, attributes))
        if timeline.log_position is not None:
            shard, index = timeline.log_position
            commit = self._times.commit_of(shard, index)
            for peer, append in self._times.appends_of(shard, index).items():
                spans += self._append(parent, peer, append, commit is not None and commit.by == peer)
        return spans

    def _attributes(self, timeline: Timeline, outcome: str, status: str, sampled_by: str) -> dict[str, Any]:
        attributes: dict[str, Any] = {"kvnode.sampled_by": sampled_by}
        if timeline.peer is not None:
            address, port = _parse_peer(timeline.peer)
            attributes |= {
                "rpc.system.name": "grpc",
                "rpc.method": method_of(timeline),
                "rpc.response.status_code": status,
                **self._tracing.server,
                "network.peer.address": address,
                "network.peer.port": port,
            }
        if timeline.operation.isidentifier():
            attributes |= {"db.system.name": "kvnode", "db.operation.name": _name(timeline.operation)}
        if timeline.consistency:
            attributes["kvnode.consistency"] = CONSISTENCIES.get(
                timeline.consistency, str(timeline.consistency)
            )
        if timeline.shard is not None:
            attributes["kvnode.shard"] = timeline.shard
        if timeline.user:
            attributes["user.name"] = timeline.user
        if timeline.size_bytes:
            attributes["kvnode.request.size"] = timeline.size_bytes
        if timeline.client_wait_s:
            attributes["kvnode.client.wait_us"] = int(timeline.client_wait_s * 1e6)
        attributes |= self._delays("")
        if timeline.attributes:
            attributes |= timeline.attributes
        if outcome != "OK":
            attributes["db.response.status_code"] = outcome
            if status in SERVER_ERRORS:
                attributes["error.type"] = outcome
        failed = self._failed_nodes()
        if failed:
            attributes["kvnode.nodes.failed"] = list(failed)
        return attributes

    def _delays(self, peer: str) -> dict[str, Any]:
        """Return the measurements that may explain the time which no stage has measured."""
        lag_s, network_s = self._delays_of(peer)
        attributes: dict[str, Any] = {}
        if lag_s >= DELAY_S_MIN:
            attributes["kvnode.event_loop.lag_us"] = int(lag_s * 1e6)
        if network_s >= DELAY_S_MIN:
            attributes["kvnode.network.delay_us"] = int(network_s * 1e6)
        return attributes

    def _stage(self, parent: SpanContext, stage: Stage, span: SpanContext | None) -> Span:
        attributes: dict[str, Any] = {"kvnode.stage": stage.name}
        detail = stage.attributes
        if isinstance(detail, WalWrite):
            attributes |= self._batch(detail)
        elif isinstance(detail, str):
            attributes["kvnode.quorum.node"] = detail
        elif detail is not None:
            attributes |= detail
        return self._span(stage.name, span or child_of(parent), parent, stage.start, stage.end, attributes)

    def _append(
        self, parent: SpanContext, peer: str, append: FollowerAppend, is_decisive: bool
    ) -> list[Span]:
        """Return the span of an append, and that of the follower's fsync if it had one."""
        transit_us = max(int((append.answered - append.sent) * 1e6) - append.total_us, 0)
        attributes: dict[str, Any] = {
            "kvnode.node": peer,
            "kvnode.quorum": is_decisive,
            "kvnode.append.total_us": append.total_us,
            "kvnode.append.transit_us": transit_us,
            "kvnode.append.wal_queue_us": append.wal_queue_us,
            "kvnode.append.wal_write_us": append.wal_write_us,
            "kvnode.append.fsync_us": append.fsync_us,
        }
        if append.was_throttled:
            attributes["kvnode.append.was_throttled"] = True
        attributes |= self._delays(peer)
        span = child_of(parent)
        spans = [self._span("append", span, parent, append.sent, append.answered, attributes)]
        if append.fsync_us:
            # The follower reports only durations, so this assumes that both directions took equally long.
            end = append.answered - transit_us / 2e6
            start = max(end - append.fsync_us / 1e6, append.sent)
            spans.append(self._span("fsync", child_of(span), span, start, end, {"kvnode.node": peer}))
        return spans

    # ---- background work -----------------------------------------------------------------------------------

    def wal_batch(self, write: WalWrite, requests: Sequence[SpanContext]) -> None:
        """Emit the span of a group commit, with links to the traced requests in it."""
        attributes = {"kvnode.stage": WAL_WRITE, "kvnode.batch.requests": len(requests), **self._batch(write)}
        self.background("kvnode.wal_batch", write.submitted, write.done, attributes, requests[:LINKS_MAX])

    def _batch(self, write: WalWrite) -> dict[str, Any]:
        return {
            "kvnode.batch.id": self._times.batch_id(write),
            "kvnode.batch.records": write.records,
            "kvnode.wal.write_us": int(write.write_s * 1e6),
            "kvnode.wal.fsync_us": int(write.fsync_s * 1e6),
        }

    def background(
        self,
        name: str,
        start: float,
        end: float,
        attributes: dict[str, Any],
        links: Sequence[SpanContext] = (),
        *,
        failed: bool = False,
    ) -> None:
        """Emit a span from `start` to `end` on the stage clock. `links` are the requests that caused it.

        The span is a child of the first of those requests. As traces of their own, such spans would outnumber
        the requests in a trace viewer. Without links, it is the root of a new trace.
        """
        self._update_clock_offset()
        parent = links[0] if links else None
        span = self._span(
            name, root() if parent is None else child_of(parent), parent, start, end, attributes
        )
        span.is_error = failed
        span.links = links
        self.selection.offer([span])
        self._tracing.emit([span])

    def _update_clock_offset(self) -> None:
        """Update the offset to the wall clock, which changes when the clock is set or the machine sleeps.

        Small differences come from reading two clocks in sequence. They are ignored to keep spans aligned.
        """
        offset_ns = self._wall_ns() - int(self._times.clock() * 1e9)
        if abs(offset_ns - self._offset_ns) > CLOCK_STEP_NS:
            self._offset_ns = offset_ns

    def _span(
        self,
        name: str,
        span: SpanContext,
        parent: SpanContext | None,
        start: float,
        end: float,
        attributes: dict[str, Any],
    ) -> Span:
        offset_ns = self._offset_ns
        return Span(name, span, parent, offset_ns + int(start * 1e9), offset_ns + int(end * 1e9), attributes)


def method_of(timeline: Timeline) -> str:
    """Return a request's gRPC method name, such as "kvapi.v1.KV/Put" for the operation "put"."""
    service, _, method = timeline.operation.rpartition(".")
    return f"kvapi.v1.{service.capitalize()}/{method}" if service else f"kvapi.v1.KV/{_name(method)}"


def _name(operation: str) -> str:
    """Return the span name of a batch operation ("Put") or of a step of a transaction ("prepare")."""
    if "/" in operation:
        return operation.rpartition("/")[2]
    return _KV_METHODS.get(operation) or operation.capitalize()


def _parse_peer(peer: str) -> tuple[str, int]:
    """Parse a gRPC peer such as "ipv6:%5B::1%5D:1234" into address and port. A missing port is 0."""
    host, _, port = peer.partition(":")[2].rpartition(":")
    return (host.replace("%5B", "").replace("%5D", ""), int(port)) if port.isdigit() else (peer, 0)
