"""Instruments calls of the public gRPC services with a trace context and a timeline.

This module reads the W3C Trace Context headers and `x-kvnode-timing: 1`, which requests the stage durations
in the trailing metadata. Every call that runs in a task has a trace id in its context, sampled or not, so
that the logs of all nodes can be correlated. The originator of a trace decides whether it is sampled.

Spans follow the semantic conventions at https://opentelemetry.io/docs/specs/semconv/rpc/grpc/.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from opentelemetry.context import attach
from opentelemetry.trace import SpanContext

import kvwire
from kvnode.errors import KvnodeError
from kvnode.observability.outcomes import outcome_of, status_name
from kvnode.observability.recorder import Recorder
from kvnode.observability.stages import Timeline, server_timing
from kvnode.observability.tracing import (
    TRACEPARENT,
    TRACESTATE,
    Tracing,
    child_of,
    context_of,
    span_context_of,
)

TIMING: Final = "x-kvnode-timing"
HOPS: Final = "kvnode-hops"
ACCESS_EPOCH: Final = "kvnode-access"
"""Headers of a forwarded request: its hop count, and the epoch of the sender's access rules."""


class Headers(NamedTuple):
    """The metadata of a call that concerns tracing, forwarding and timing."""

    traceparent: str | bytes = ""
    tracestate: str | bytes = ""
    hops: str | bytes = ""
    wants_timing: bool = False


def headers_of(metadata: Sequence[tuple[str, str | bytes]] | None) -> Headers:
    """Extract the `Headers` from a call's metadata in one pass."""
    parent: str | bytes = ""
    state: str | bytes = ""
    hops: str | bytes = ""
    timing = False
    for key, value in metadata or ():
        if key == TRACEPARENT:
            parent = value
        elif key == TRACESTATE:
            state = value
        elif key == HOPS:
            hops = value
        elif key == TIMING:
            timing = value in ("1", b"1")
    return Headers(parent, state, hops, timing)


def _remote_span(headers: Headers) -> SpanContext | None:
    """Return the caller's span context, or None if it sent no valid one."""
    return span_context_of(headers.traceparent, headers.tracestate or None) if headers.traceparent else None


class RpcInstrumentation:
    """Starts and finishes the timelines of a node's calls and batch operations."""

    def __init__(self, recorder: Recorder, tracing: Tracing) -> None:
        self._recorder = recorder
        self._tracing = tracing

    def start(self, operation: str, consistency: int, headers: Headers, call: Any) -> Timeline:
        """Start the timeline of a call that has its own task, and make its span current in that task."""
        remote = _remote_span(headers)
        span = self._tracing.begin() if remote is None else child_of(remote)
        if span is not None:
            attach(context_of(span))  # No detach is needed, because the context ends with the task.
        timeline = self._recorder.begin(operation, consistency, span, remote)
        timeline.peer = call.peer()
        return timeline

    def has_default_headers(self, metadata: Sequence[tuple[str, str | bytes]]) -> bool:
        """Return True if the call is neither forwarded nor asks for timing. It may have a trace context."""
        return all(key not in (HOPS, TIMING) for key, _ in metadata)

    def start_fast(self, operation: str, consistency: int, call: kvwire.ServerCall) -> Timeline:
        """Start the timeline of a fast path call, which has no task.

        Such a call logs nothing, so it needs a span context only if it is sampled or the client sent one.
        """
        remote = _remote_span(headers_of(call.head.metadata)) if call.head.metadata else None
        span = self._tracing.begin_sampled() if remote is None else child_of(remote)
        timeline = self._recorder.begin(operation, consistency, span, remote)
        timeline.peer = call.protocol.peer
        return timeline

    def count_rejected(self, operation: str, error: KvnodeError) -> None:
        """Count a call that was rejected before its timeline started."""
        self._recorder.count(operation, error.reason)

    def finish_fast(self, timeline: Timeline, error: BaseException | None = None) -> None:
        """Finish the timeline of a fast path call."""
        outcome, status = outcome_of(error)
        self._recorder.end(timeline, outcome, status)

    def start_operation_task(
        self, operation: str, consistency: int, batch: Timeline, traceparent: str, number: int
    ) -> Timeline:
        """Start the timeline of a batch operation that has its own task, and make its span current."""
        timeline = self.start_operation(operation, consistency, batch, traceparent, number)
        if timeline.span is not None:
            attach(context_of(timeline.span))
        return timeline

    def start_operation(
        self, operation: str, consistency: int, batch: Timeline, traceparent: str, number: int
    ) -> Timeline:
        """Start the timeline of a batch operation. With its own `traceparent`, it joins that trace."""
        remote = span_context_of(traceparent) if traceparent else None
        span = None if remote is None else child_of(remote)
        timeline = self._recorder.begin(operation, consistency, span, remote or batch.span)
        timeline.set_attribute("kvnode.batch.index", number)
        return timeline

    def finish_operation(self, timeline: Timeline, outcome: str = "OK", code: int = 0) -> None:
        """Finish the timeline of a batch operation."""
        self._recorder.end(timeline, outcome, status_name(code))

    def fail_operation(self, timeline: Timeline, error: BaseException) -> None:
        """Finish the timeline of a batch operation whose call ended before the operation did."""
        self._recorder.end(timeline, *outcome_of(error))

    def finish(
        self, timeline: Timeline, error: BaseException | None, headers: Headers
    ) -> tuple[tuple[str, str], ...]:
        """Finish the timeline of a call that has its own task, and return its trailing metadata."""
        self._recorder.end(timeline, *outcome_of(error))
        return ((TIMING, server_timing(timeline)),) if headers.wants_timing else ()
