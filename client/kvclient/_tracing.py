"""Creates the client's OpenTelemetry spans, and propagates W3C Trace Context to the nodes.

Attribute names follow the semantic conventions for databases and RPC. Only the OpenTelemetry API is required,
and without an SDK an operation costs one check. The API is slow to import, so the client imports it only if
the application uses it.

A traced operation is a CLIENT span. Its children are the stages of its attempts, which have no gaps:

- client.discover: The client waits for its first cluster map.
- client.queue: The operation waits for admission, is routed, and waits for an RPC slot.
- client.call: The RPC is in flight. The node's spans are its children.
- client.resume: The response of a batched operation has arrived, but its caller has not resumed yet.
- client.backoff: The operation waits before a retry.

An RPC with several operations has a CLIENT span "Batch", which links to the traced ones. An application's
batch is one operation with a `client.call` for each of its RPCs, so its stages may overlap.

Times come from the monotonic clock. All spans of an operation share one offset to the wall clock, so that a
step of the wall clock does not distort a duration.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import math
import os
import sys
import time
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from kvapi.v1 import kv_pb2
from kvclient._requests import BATCH, Call, Method
from kvclient.errors import KvError
from kvclient.types import Consistency
from kvcommon.status import outcome_of

if TYPE_CHECKING:
    from opentelemetry.trace import Span, SpanContext, Tracer, TracerProvider
    from opentelemetry.util.types import AttributeValue

    Attributes = dict[str, AttributeValue]

Metadata = tuple[tuple[str, str], ...]

PROVIDER_CHECK_INTERVAL = 64
"""The number of operations after which a client without a tracer provider checks for one again."""
OFFSET_S_MAX = 1.0
"""The maximum age of the cached offset between the monotonic clock and the wall clock."""
LINKS_MAX = 128
"""The default limit of SDKs on the links of a span. Further operations are found by `kvnode.batch.id`."""

DISCOVER = "client.discover"
REPORTED_WAIT_S_MIN = 0.01
"""Shorter waits are usual for a busy client, and not worth a header."""

QUEUE = "client.queue"
CALL = "client.call"
RESUME = "client.resume"
BACKOFF = "client.backoff"


def may_have_provider(api: str, variable: str) -> bool:
    """Return False if the module `api` of OpenTelemetry has no global provider, without importing it.

    An application sets a provider either through that module or through the environment variable.
    """
    return f"opentelemetry.{api}" in sys.modules or variable in os.environ


class ServerAttributes:
    """The span attributes that identify the node at "host:port"."""

    __slots__ = ("peer", "server")

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        host = host.strip("[]")
        self.server: Attributes = {"server.address": host} | (
            {"server.port": int(port)} if port.isdecimal() else {}
        )
        self.peer = self.server
        """The attributes of `server`, plus the network peer if the host is an IP address."""
        with contextlib.suppress(ValueError):
            peer = str(ipaddress.ip_address(host))
            self.peer = {**self.server, "network.peer.address": peer, "network.peer.port": int(port)}


class Tracing:
    """Starts the spans of one client's operations."""

    def __init__(self, tracer_provider: TracerProvider | None = None) -> None:
        self._provider = tracer_provider
        self._cached_tracer: Tracer | None = None
        self._lookups = 0
        self._offset_ns = 0
        self._offset_until = -math.inf

    def start(self, call: Call) -> OperationSpan | None:
        """Start the span of an operation. Return None if it is not sampled."""
        tracer = self._tracer()
        if tracer is None:
            return None
        operation = self._record(tracer, call.method, call.consistency, call.started)
        if operation is not None and call.key is not None:
            operation.attributes["kvnode.key.size"] = len(call.key)
        return operation

    def start_many(self, calls: Sequence[Call], started: float) -> OperationSpan | None:
        """Start one span for an application's batch. Return None if it is not sampled."""
        tracer = self._tracer()
        if tracer is None or not calls:
            return None
        operation = self._record(tracer, BATCH, shared_consistency(calls), started)
        if operation is not None and len(calls) > 1:
            operation.attributes["db.operation.batch.size"] = len(calls)
        return operation

    def _record(
        self, tracer: Tracer, method: Method, consistency: Consistency | None, started: float
    ) -> OperationSpan | None:
        from opentelemetry.trace import SpanKind

        if started > self._offset_until:
            self._offset_ns = _offset_ns()
            self._offset_until = started + OFFSET_S_MAX
        offset_ns = self._offset_ns
        span = tracer.start_span(
            method.name,
            kind=SpanKind.CLIENT,
            attributes=_base_attributes(method, consistency),
            start_time=offset_ns + int(started * 1e9),
        )
        return OperationSpan(tracer, span, offset_ns, started) if span.is_recording() else None

    def _tracer(self) -> Tracer | None:
        """Return the tracer, or None if tracing is not set up.

        The lookup is costly, so it is repeated rarely.
        """
        if self._cached_tracer is None:
            self._lookups += 1
            if self._lookups % PROVIDER_CHECK_INTERVAL == 1 and (
                self._provider or may_have_provider("trace", "OTEL_PYTHON_TRACER_PROVIDER")
            ):
                from opentelemetry import trace

                try:
                    provider = self._provider or trace.get_tracer_provider()
                    if not isinstance(provider, (trace.ProxyTracerProvider, trace.NoOpTracerProvider)):
                        self._cached_tracer = provider.get_tracer("kvclient")
                except Exception:  # An OTEL_PYTHON_*_PROVIDER is unusable, which OpenTelemetry has logged.
                    self._provider = trace.NoOpTracerProvider()
        return self._cached_tracer


class OperationSpan:
    """The span of one traced operation, and its current stage.

    The operation's caller drives it, except for `start_call` and `end_call`, which may run on the thread that
    sends the batch. If a thread times out just as its operation is sent, that `client.call` is never
    exported.
    """

    __slots__ = (
        "_at",
        "_attempt",
        "_attempt_at",
        "_context",
        "_offset_ns",
        "_open",
        "_paused_by",
        "_stage",
        "_tracer",
        "attributes",
        "span",
    )

    def __init__(self, tracer: Tracer, span: Span, offset_ns: int, started: float) -> None:
        from opentelemetry.trace import set_span_in_context

        self.span = span
        self.attributes: Attributes = {}
        """The attributes that the span gets when it ends."""
        self._tracer = tracer
        self._context = set_span_in_context(span)
        self._offset_ns = offset_ns
        self._stage = ""
        self._at = self._attempt_at = started
        """The monotonic times at which the last stage ended and at which the attempt began."""
        self._attempt = 1
        self._paused_by = ""
        self._open: set[Span] = set()
        """The spans of the RPCs in flight. The thread that removes a span ends it."""

    def start_discovery(self) -> None:
        """Start the stage of waiting for the first cluster map."""
        self.end_stage()
        self._stage = DISCOVER

    def start_attempt(self, attempt: int, shard: int | None) -> None:
        """Start the queue stage of an attempt, unless the wait for admission has already started it."""
        if self._stage != QUEUE:
            self.end_stage()
            self._attempt = attempt
            self._attempt_at = self._at
            self._stage = QUEUE
        if shard is not None:
            self.attributes["kvnode.shard"] = shard

    def start_call(self, at: float, server: ServerAttributes, extra: Mapping[str, AttributeValue]) -> Span:
        """End the queue stage, and return the span of the RPC to `server`."""
        self._emit(QUEUE, self._attempt_at, at)
        self._at = at
        self._stage = CALL
        self.attributes |= server.peer
        attributes = {"kvnode.stage": CALL, "kvnode.attempt": self._attempt, **server.server, **extra}
        call = self.start_child(CALL, at, attributes)
        self._open.add(call)
        return call

    def end_call(self, call: Span, at: float, error: BaseException | None) -> None:
        """End the span of an RPC before the caller resumes. Do nothing if the caller has already ended it."""
        if self._end_call(call, at, error):
            self._at = at
            if not self._open:
                self._stage = RESUME

    def end_stage(self, error: BaseException | None = None) -> None:
        """End the current stage and all open RPC spans, with `error` if the attempt failed."""
        now = time.monotonic()
        for call in tuple(self._open):
            self._end_call(call, now, error)
        if self._stage and self._stage != CALL:
            self._emit(self._stage, self._at, now, error if self._stage != RESUME else None)
        if self._stage:
            self._at = now
            self._stage = ""

    def start_backoff(self, error: KvError) -> None:
        """Start the stage of waiting before the retry of `error`."""
        self._stage = BACKOFF
        self._paused_by = error.reason

    def end(self, attempts: int, error: BaseException | None) -> None:
        """End the operation's span at the end of its last stage."""
        self.end_stage(error)
        self.attributes["kvnode.attempts"] = attempts
        if error is None:
            self.attributes["rpc.response.status_code"] = "OK"
        elif isinstance(error, KvError):
            self.attributes["rpc.response.status_code"] = error.code.name
            self.attributes["db.response.status_code"] = error.reason
        self.span.set_attributes(self.attributes)
        self._close(self.span, self._at, error)

    def start_child(self, name: str, at: float, attributes: Attributes, **options: Any) -> Span:
        """Start a child of the operation's span at the monotonic time `at`, with `start_span`'s options."""
        return self._tracer.start_span(
            name, context=self._context, attributes=attributes, start_time=self.wall_ns(at), **options
        )

    def wall_ns(self, at: float) -> int:
        """Convert a monotonic time to Unix nanoseconds."""
        return self._offset_ns + int(at * 1e9)

    def _end_call(self, call: Span, at: float, error: BaseException | None) -> bool:
        try:
            self._open.remove(call)
        except KeyError:
            return False
        self._close(call, at, error)
        return True

    def _emit(self, stage: str, since: float, until: float, error: BaseException | None = None) -> None:
        attributes: Attributes = {"kvnode.stage": stage, "kvnode.attempt": self._attempt}
        if stage == BACKOFF:
            attributes["error.type"] = self._paused_by
            error = None
        self._close(self.start_child(stage, since, attributes), until, error)

    def _close(self, span: Span, at: float, error: BaseException | None) -> None:
        _end(span, self.wall_ns(at), error)


class RpcSpans:
    """The spans of one RPC: a `client.call` for each traced operation, and "Batch" if it has several."""

    def __init__(
        self, indexes: Mapping[OperationSpan, Sequence[int]], size: int, at: float, server: ServerAttributes
    ) -> None:
        self._first = next(iter(indexes))
        self._batch: Span | None = None
        self._legs: list[tuple[OperationSpan, Span, Sequence[int]]] = []
        """For each traced operation: its span, its RPC span, and the indexes of its items in the RPC."""
        common: Attributes = {}
        if size > 1:
            self._batch = _start_batch(self._first, indexes, size, at, server)
            common = {
                "kvnode.batch.id": f"{self._batch.get_span_context().span_id:016x}",
                "kvnode.batch.size": size,
            }
            self._batch.set_attribute("kvnode.batch.id", common["kvnode.batch.id"])
        for operation, own in indexes.items():
            extra = dict(common)
            if len(own) > 1:
                extra["db.operation.batch.size"] = len(own)
            elif size > 1:
                extra["kvnode.batch.index"] = own[0]
            self._legs.append((operation, operation.start_call(at, server, extra), own))

    @property
    def metadata(self) -> Metadata | None:
        """The RPC's trace context as gRPC metadata."""
        return metadata_of(self._batch if self._batch is not None else self._legs[0][1])

    def inject(self, request: kv_pb2.BatchRequest) -> None:
        """Put each traced operation's own trace context into the batch request."""
        for _, call, own in self._legs:
            traceparent = _traceparent(call.get_span_context())
            for index in own:
                request.operations[index].traceparent = traceparent

    def end(self, at: float, error: KvError | None, errors: Sequence[KvError | None]) -> None:
        """End the spans. `error` is that of the RPC, and `errors` are those of its operations."""
        if self._batch is not None:
            self._batch.set_attribute("rpc.response.status_code", "OK" if error is None else error.code.name)
            _end(self._batch, self._first.wall_ns(at), error)
        for operation, call, own in self._legs:
            operation.end_call(
                call, at, next((errors[index] for index in own if errors[index] is not None), None)
            )


def start_rpc(calls: Sequence[Call], at: float, server: ServerAttributes) -> RpcSpans | None:
    """Start the spans of an RPC that carries `calls`. Return None if none of them is traced."""
    indexes: dict[OperationSpan, list[int]] = {}
    for index, call in enumerate(calls):
        if call.span is not None:
            indexes.setdefault(call.span, []).append(index)
    return RpcSpans(indexes, len(calls), at, server) if indexes else None


def metadata_of(span: Span | None) -> Metadata | None:
    """Return the W3C Trace Context of `span` or of the current span, or None if there is neither."""
    if "opentelemetry.trace" not in sys.modules:  # No span can exist.
        return None
    from opentelemetry import trace

    span = span or trace.get_current_span()
    if span is trace.INVALID_SPAN or not (context := span.get_span_context()).is_valid:
        return None
    if context.trace_state:
        return (("traceparent", _traceparent(context)), ("tracestate", context.trace_state.to_header()))
    return (("traceparent", _traceparent(context)),)


def with_wait(metadata: Metadata | None, queued_s: float) -> Metadata | None:
    """Add the time that a request has waited in the client, so that the node's own traces show it."""
    if queued_s < REPORTED_WAIT_S_MIN:
        return metadata
    return (*(metadata or ()), ("x-kvnode-client-wait-ms", str(min(int(queued_s * 1000), 99_999))))


def shared_consistency(calls: Sequence[Call]) -> Consistency | None:
    """Return the consistency level of a batch, or None if its operations have several."""
    consistencies = {call.consistency for call in calls}
    return consistencies.pop() if len(consistencies) == 1 else None


def _offset_ns() -> int:
    """Return the offset from monotonic to Unix time. A delay lowers a sample, so take the maximum."""
    return max(time.time_ns() - time.monotonic_ns() for _ in range(3))


def _start_batch(
    first: OperationSpan,
    operations: Mapping[OperationSpan, object],
    size: int,
    at: float,
    server: ServerAttributes,
) -> Span:
    """Start the span of a batch RPC as a child of its first traced operation, with links to all of them."""
    from opentelemetry.trace import Link, SpanKind

    links = [Link(operation.span.get_span_context()) for operation in list(operations)[:LINKS_MAX]]
    attributes = {**_base_attributes(BATCH, None), "db.operation.batch.size": size, **server.peer}
    if len(operations) > LINKS_MAX:
        attributes["kvnode.batch.unlinked"] = len(operations) - LINKS_MAX
    return first.start_child(BATCH.name, at, attributes, kind=SpanKind.CLIENT, links=links)


@functools.cache
def _base_attributes(method: Method, consistency: Consistency | None) -> Mapping[str, AttributeValue]:
    """Return the attributes of an operation that are known before it starts."""
    attributes: Attributes = {
        "db.system.name": "kvnode",
        "db.operation.name": method.name,
        "rpc.system.name": "grpc",
        "rpc.method": f"{method.service}/{method.name}",
    }
    if consistency is not None:
        attributes["kvnode.consistency"] = consistency.name.lower()
    return MappingProxyType(attributes)


def _end(span: Span, end_time: int, error: BaseException | None) -> None:
    if error is not None:
        from opentelemetry.trace import Status, StatusCode

        span.set_attribute("error.type", outcome_of(error))
        span.set_status(Status(StatusCode.ERROR, str(error)))
    span.end(end_time)


def _traceparent(context: SpanContext) -> str:
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags & 0xFF:02x}"
