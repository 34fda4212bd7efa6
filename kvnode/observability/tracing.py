"""Samples and exports OpenTelemetry traces, and propagates W3C Trace Context in gRPC metadata.

Exporting never blocks a request: a background thread sends spans in batches, and drops them if it cannot keep
up. The originator of a trace decides whether it is sampled. An unsampled request gets a trace id when it
calls another node or is logged, so that the logs of all nodes can be correlated.
"""

from __future__ import annotations

import random
import re
import threading
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, TraceState
from opentelemetry.util.types import AttributeValue

from kvcommon.otlp_json import JsonLinesExporter, as_line
from kvnode import __version__
from kvnode.config.fields import headers
from kvnode.config.settings import Tracing as TracingSettings
from kvnode.observability.token_bucket import TokenBucket
from kvnode.startup_errors import cannot_write_spans
from kvnode.types import Seconds

TRACEPARENT = "traceparent"
TRACESTATE = "tracestate"


_TRACEPARENT = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")
_TRACESTATE_LENGTH_MAX = 512
"""The length to propagate (W3C Trace Context, 3.3.1.5). Every span carries it, so more is ignored."""
_FLAG_RANDOM = 0x02
_FLAGS_KNOWN = TraceFlags.SAMPLED | _FLAG_RANDOM
"""The flags of W3C Trace Context Level 2. Other bits are not propagated."""
_FLAGS = tuple(TraceFlags(bits) for bits in range(_FLAGS_KNOWN + 1))
SAMPLED = _FLAGS[_FLAG_RANDOM | TraceFlags.SAMPLED]
NOT_SAMPLED = _FLAGS[_FLAG_RANDOM]
SPANS_KEPT = 4_096
"""The number of recent spans kept in memory, enough for about 400 requests."""
SPANS_PER_LINE = 256
_EXPORT_DELAY_MS = 1_000
# Not seeded, because ids must differ between nodes. No protocol decision depends on them.
_IDS = random.Random()
SHUTDOWN_MAX: Seconds = 5.0


class Tracing:
    """Makes the sampling decision for new traces, and exports the spans of this process."""

    version = __version__

    def __init__(
        self,
        settings: TracingSettings,
        node: str = "",
        address: str = "",
        exporters: Iterable[SpanExporter] = (),
        silent: bool = False,
    ) -> None:
        """Export to the targets in `settings` and to `exporters`. Raises `OSError` for an unusable file."""
        self.settings = settings
        self.is_silent = silent
        host, _, port = address.rpartition(":")
        self.server: dict[str, AttributeValue] = (
            {"server.address": host.strip("[]"), "server.port": int(port)} if port else {}
        )
        """The server attributes for the span of every call."""
        identity = {"service.name": "kvnode", "service.instance.id": node, "service.version": __version__}
        self.resource = Resource.create(identity)
        self._rate_limit = TokenBucket()
        self._latest: deque[ReadableSpan] = deque(maxlen=SPANS_KEPT)
        self._processors = [
            BatchSpanProcessor(exporter, schedule_delay_millis=_EXPORT_DELAY_MS)
            for exporter in (*_exporters(settings), *exporters)
        ]

    def begin_sampled(self) -> SpanContext | None:
        """Return the root span context of a new trace if it is sampled, or else None."""
        return None if self.is_silent or not self._should_sample() else root(SAMPLED)

    def _should_sample(self) -> bool:
        ratio = self.settings.sample_ratio
        return _IDS.random() < ratio and (
            ratio == 1
            or self._rate_limit.take(time.monotonic(), ratio * self.settings.head_sample_base_rate_max)
        )

    def emit(self, spans: Iterable[ReadableSpan]) -> None:
        """Keep completed spans in memory, and pass them to the exporters."""
        for span in spans:
            self._latest.append(span)
            for processor in self._processors:
                processor.on_end(span)

    def latest(self, trace_id: int = 0, spans_max: int = 0) -> list[str]:
        """Return recent spans as OTLP JSON lines. A `trace_id` or `spans_max` of 0 means no restriction."""
        found = [
            span
            for span in list(self._latest)
            if not trace_id or (span.context and span.context.trace_id == trace_id)
        ]
        wanted = found[-spans_max:] if spans_max else found
        return [as_line(wanted[at : at + SPANS_PER_LINE]) for at in range(0, len(wanted), SPANS_PER_LINE)]

    def shutdown(self, within: Seconds = SHUTDOWN_MAX) -> None:
        """Export the queued spans and stop. This blocks for up to `within` seconds."""
        # The SDK's timeout applies to each export attempt. With an unresponsive collector, the attempts add
        # up to a minute.
        threads = [threading.Thread(target=processor.shutdown, daemon=True) for processor in self._processors]
        for thread in threads:
            thread.start()
        until = time.monotonic() + within
        for thread in threads:
            thread.join(max(0.0, until - time.monotonic()))


def _exporters(settings: TracingSettings) -> list[SpanExporter]:
    exporters: list[SpanExporter] = []
    if settings.file:
        try:
            exporters.append(
                JsonLinesExporter(Path(settings.file), settings.file_size_bytes_max, settings.file_count_max)
            )
        except OSError as error:
            raise cannot_write_spans(settings.file, error) from error
    if settings.otlp_endpoint:
        # This import costs 50 ms and 10 MB, so it happens only when needed.
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

        endpoint = settings.otlp_endpoint
        secret = headers(settings.otlp_headers)
        exporters.append(
            OTLPSpanExporter(endpoint=endpoint, insecure=endpoint.startswith("http://"), headers=secret)
        )
    return exporters


def span_context_of(parent: object, state: object = None) -> SpanContext | None:
    """Return the trace context of W3C `traceparent` and `tracestate` values, or None if it is malformed."""
    if not isinstance(parent, str):
        return None
    match = _TRACEPARENT.fullmatch(parent)
    if match is None:
        return None
    version, trace_id, span_id, flags, rest = match.groups()
    if version == "ff" or (version == "00" and rest):
        return None
    numbers = int(trace_id, 16), int(span_id, 16)
    if not all(numbers):
        return None
    trace_state = None
    if isinstance(state, str) and len(state) <= _TRACESTATE_LENGTH_MAX:
        trace_state = TraceState.from_header([state])
    known = _FLAGS[int(flags, 16) & _FLAGS_KNOWN]
    return SpanContext(*numbers, is_remote=True, trace_flags=known, trace_state=trace_state)


def traceparent_of(span_context: SpanContext) -> str:
    """Return the `traceparent` value for a valid span context."""
    flags = span_context.trace_flags & _FLAGS_KNOWN
    return f"00-{span_context.trace_id:032x}-{span_context.span_id:016x}-{flags:02x}"


def current() -> SpanContext | None:
    """Return the current task's span context, or None."""
    span_context = trace.get_current_span().get_span_context()
    return span_context if span_context.is_valid else None


def context_of(span_context: SpanContext) -> Context:
    """Return an OpenTelemetry context in which `span_context` is current."""
    return trace.set_span_in_context(NonRecordingSpan(span_context), Context())


def root(flags: TraceFlags = SAMPLED) -> SpanContext:
    """Return the span context for the root of a new trace."""
    return SpanContext(_IDS.getrandbits(128) or 1, _IDS.getrandbits(64) or 1, False, flags)


def child_of(parent: SpanContext) -> SpanContext:
    """Return a new span context with the trace id, flags and trace state of `parent`."""
    return SpanContext(
        parent.trace_id, _IDS.getrandbits(64) or 1, False, parent.trace_flags, parent.trace_state or None
    )
