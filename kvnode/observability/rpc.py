"""Instruments calls of the public gRPC services with a trace context and a timeline.

This module reads the W3C Trace Context headers and `x-kvnode-timing: 1`, which requests the stage durations
in the trailing metadata. It also reads the time that a request has waited in the SDK. The originator of a
trace decides whether it is sampled.

Spans follow the semantic conventions at https://opentelemetry.io/docs/specs/semconv/rpc/grpc/.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvnode.errors import KvnodeError
from kvnode.observability.outcomes import outcome_of
from kvnode.observability.recorder import Recorder
from kvnode.observability.span_context import (
    CURRENT_SPAN,
    TRACEPARENT,
    TRACESTATE,
    SpanContext,
    span_context_of,
)
from kvnode.observability.stages import Timeline, server_timing
from kvnode.observability.tracing import Tracing

TIMING: Final = "x-kvnode-timing"
NONBLOCKING: Final = "x-kvnode-nonblocking"
CLIENT_WAIT: Final = "x-kvnode-client-wait-ms"
_CLIENT_WAIT_DIGITS_MAX: Final = 5

Metadata = Iterable[tuple[str, str | bytes]]
Trailers = tuple[tuple[str, str], ...]


class Headers:
    """The metadata of a call that concerns tracing, timing and waiting."""

    def __init__(self, traceparent: str = "", tracestate: str = "", wants_timing: bool = False) -> None:
        self.traceparent = traceparent
        self.tracestate = tracestate
        self.wants_timing = wants_timing
        self.is_nonblocking = False
        self.client_wait_s = 0.0

    def remote_span(self) -> SpanContext | None:
        """Return the caller's span context, or None if it sent no valid one."""
        return span_context_of(self.traceparent, self.tracestate)


def headers_of(metadata: Metadata | None) -> Headers:
    """Extract the `Headers` from a call's metadata in one pass."""
    headers = Headers()
    for key, value in metadata or ():
        if key == TRACEPARENT and isinstance(value, str):
            headers.traceparent = value
        elif key == TRACESTATE and isinstance(value, str):
            headers.tracestate = value
        elif key == TIMING:
            headers.wants_timing = value in ("1", b"1")
        elif key == NONBLOCKING:
            headers.is_nonblocking = value in ("1", b"1")
        elif key == CLIENT_WAIT and isinstance(value, str):
            if len(value) <= _CLIENT_WAIT_DIGITS_MAX and value.isdecimal():
                headers.client_wait_s = int(value) / 1000
    return headers


class RpcInstrumentation:
    """Starts and finishes the timelines of a node's calls and batch operations."""

    def __init__(self, recorder: Recorder, tracing: Tracing) -> None:
        self._recorder = recorder
        self._tracing = tracing

    def start(self, operation: str, consistency: int, headers: Headers, peer: str) -> Timeline:
        """Start the timeline of a call. It gets a span context if it is sampled or the caller sent one."""
        remote = headers.remote_span()
        span = self._tracing.begin(remote)
        timeline = self._recorder.begin(operation, consistency, span, remote)
        timeline.peer = peer
        timeline.client_wait_s = headers.client_wait_s
        return timeline

    def start_batch_item(
        self, operation: str, consistency: int, batch: Timeline, traceparent: str, number: int
    ) -> Timeline:
        """Start the timeline of a batch operation. With its own `traceparent`, it joins that trace."""
        remote = span_context_of(traceparent)
        span = None if remote is None else self._tracing.begin(remote)
        timeline = self._recorder.begin(operation, consistency, span, remote or batch.span)
        timeline.set_attribute("kvnode.batch.index", number)
        timeline.batch = batch
        timeline.user = batch.user
        return timeline

    def count_rejected(self, operation: str, error: KvnodeError) -> None:
        """Count a call that was rejected before its timeline started."""
        self._recorder.count(operation, error.reason)

    def finish(self, timeline: Timeline, error: BaseException | None) -> None:
        """Finish a timeline with the error of its request, if there is one."""
        outcome, status = outcome_of(error)
        self._recorder.end(timeline, outcome, status)


def trailers_of(timeline: Timeline, headers: Headers) -> Trailers:
    """Return the trailing metadata for a call whose timeline is finished."""
    return ((TIMING, server_timing(timeline)),) if headers.wants_timing else ()


def make_current(timeline: Timeline) -> None:
    """Make the request's span current for the rest of this task, so that its logs have the trace id."""
    span = timeline.parent_for_calls()
    if span is not None:
        CURRENT_SPAN.set(span)  # No reset is needed, because the context ends with the task.
