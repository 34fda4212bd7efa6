"""Samples traces, keeps their recent spans, and exports them through OpenTelemetry.

Exporting never blocks a request: a background thread sends spans in batches, and drops them if it cannot keep
up. The originator of a trace decides whether it is sampled. An unsampled request gets a trace id when it
calls another node or is logged, so that the logs of all nodes can be correlated.
"""

from __future__ import annotations

import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from opentelemetry import trace
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.util.types import AttributeValue

from kvcommon.otel_sdk import ReadableSpan, SpanExporter
from kvcommon.otlp_json import as_line
from kvnode import __version__
from kvnode.config.settings import Tracing as TracingSettings
from kvnode.observability.export import batch_processor, node_resource, open_exporters
from kvnode.observability.span_context import FLAG_SAMPLED, SAMPLED, SpanContext, child_of, root
from kvnode.observability.token_bucket import TokenBucket
from kvnode.types import Seconds

SPANS_KEPT: Final = 4_096
"""The number of recent spans kept in memory, enough for about 400 requests."""
SPANS_PER_LINE: Final = 256
SHUTDOWN_MAX: Final[Seconds] = 5.0
_OK: Final = trace.Status()
_ERROR: Final = trace.Status(trace.StatusCode.ERROR)


class Span:
    """A completed span, with times in Unix nanoseconds.

    Most spans leave the node's memory unread, so they become OpenTelemetry's `ReadableSpan` only on export.
    """

    __slots__ = (
        "attributes",
        "context",
        "end_ns",
        "is_error",
        "is_server",
        "links",
        "name",
        "parent",
        "start_ns",
    )

    def __init__(
        self,
        name: str,
        context: SpanContext,
        parent: SpanContext | None,
        start_ns: int,
        end_ns: int,
        attributes: dict[str, Any],
    ) -> None:
        self.name = name
        self.context = context
        self.parent = parent
        self.start_ns = start_ns
        self.end_ns = end_ns
        self.attributes = attributes
        self.is_server = False
        """True if the span covers a call that this node served."""
        self.is_error = False
        self.links: Sequence[SpanContext] = ()

    def overlaps(self, from_ms: int, to_ms: int) -> bool:
        """Return True if a part of the span lies in a period of Unix milliseconds, whose end may be 0."""
        return self.end_ns >= from_ms * 1_000_000 and (not to_ms or self.start_ns < to_ms * 1_000_000)


class Tracing:
    """Makes the sampling decision for new traces, and exports the spans of this process."""

    def __init__(
        self,
        settings: TracingSettings,
        node: str = "",
        address: str = "",
        cluster: str = "",
        exporters: Iterable[SpanExporter] = (),
        silent: bool = False,
        monotonic: Callable[[], Seconds] = time.monotonic,
    ) -> None:
        """Export to the configured targets and to `exporters`. Raises `OSError` for an unusable file."""
        self.settings = settings
        self._sample_ratio = settings.sample_ratio
        self._is_parent_based = settings.parent_based
        self.is_silent = silent
        host, _, port = address.rpartition(":")
        self.server: dict[str, AttributeValue] = (
            {"server.address": host.strip("[]"), "server.port": int(port)} if port else {}
        )
        """The server attributes for the span of every call."""
        self._resource = node_resource(node, cluster)
        self._scope = InstrumentationScope("kvnode", __version__)
        self._random = random.Random().random
        self._monotonic = monotonic
        self._rate_limit = TokenBucket()
        self._latest: deque[Span] = deque(maxlen=SPANS_KEPT)
        configured = [] if silent else open_exporters(settings)
        self._processors = [batch_processor(exporter) for exporter in (*configured, *exporters)]

    def configure(self, settings: TracingSettings) -> None:
        """Apply the sampling settings of `settings`. The exporters stay as they are."""
        self.settings = settings
        self._sample_ratio = settings.sample_ratio
        self._is_parent_based = settings.parent_based

    def begin(self, parent: SpanContext | None) -> SpanContext | None:
        """Return the span context of a request, or None if it needs none yet. `parent` is its caller's."""
        if not self._is_parent_based:
            return self._sample_by_trace_id(root(SAMPLED) if parent is None else child_of(parent))
        if parent is not None:
            return child_of(parent)
        return None if self.is_silent or not self._should_sample() else root(SAMPLED)

    def _sample_by_trace_id(self, span: SpanContext) -> SpanContext:
        """Decide as OpenTelemetry's `TraceIdRatioBased` does, so that all nodes agree about a trace."""
        is_sampled = int(span.trace_id[16:], 16) < round(self._sample_ratio * 2.0**64)
        flags = span.flags | FLAG_SAMPLED if is_sampled else span.flags & ~FLAG_SAMPLED
        return SpanContext(span.trace_id, span.span_id, flags, span.state, False)

    def _should_sample(self) -> bool:
        ratio = self._sample_ratio
        return self._random() < ratio and (
            ratio == 1
            or self._rate_limit.take(self._monotonic(), ratio * self.settings.head_sample_base_rate_max)
        )

    def emit(self, spans: list[Span]) -> None:
        """Keep completed spans in memory, and pass them to the exporters."""
        self._latest.extend(spans)
        if self._processors:
            for span in spans:
                readable = self._readable(span)
                for processor in self._processors:
                    processor.on_end(readable)

    def latest(self, trace_id: str = "", spans_max: int = 0, from_ms: int = 0, to_ms: int = 0) -> list[str]:
        """Return the recent spans of the traces with an id prefix and in a period, as OTLP JSON lines.

        The default of each argument means no restriction.
        """
        spans = [span for span in list(self._latest) if span.context.trace_id.startswith(trace_id)]
        traces = {span.context.trace_id for span in spans if span.overlaps(from_ms, to_ms)}
        found = [span for span in spans if span.context.trace_id in traces]
        wanted = found[-spans_max:] if spans_max else found
        return [
            self.line_of(wanted[at : at + SPANS_PER_LINE]) for at in range(0, len(wanted), SPANS_PER_LINE)
        ]

    def line_of(self, spans: list[Span]) -> str:
        """Encode spans as one line of OTLP JSON. Any thread may call this."""
        return as_line([self._readable(span) for span in spans])

    def _readable(self, span: Span) -> ReadableSpan:
        return ReadableSpan(
            name=span.name,
            context=_exported(span.context),
            parent=None if span.parent is None else _exported(span.parent),
            resource=self._resource,
            attributes=span.attributes,
            links=[trace.Link(_exported(link)) for link in span.links],
            kind=trace.SpanKind.SERVER if span.is_server else trace.SpanKind.INTERNAL,
            instrumentation_scope=self._scope,
            status=_ERROR if span.is_error else _OK,
            start_time=span.start_ns,
            end_time=span.end_ns,
        )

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


def _exported(span: SpanContext) -> trace.SpanContext:
    """Convert a span context, and set its sampled flag, because exporters drop unsampled spans."""
    flags = trace.TraceFlags(span.flags | FLAG_SAMPLED)
    state = trace.TraceState.from_header([span.state]) if span.state else None
    return trace.SpanContext(int(span.trace_id, 16), int(span.span_id, 16), span.is_remote, flags, state)
