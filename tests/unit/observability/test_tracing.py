"""Tests of trace context propagation, head sampling and span export."""

from __future__ import annotations

import io
import json
import threading
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import TraceIdRatioBased

from kvnode.config.settings import Log
from kvnode.config.settings import Tracing as Settings
from kvnode.observability.logging import configure_logging
from kvnode.observability.rpc import headers_of
from kvnode.observability.span_context import NOT_SAMPLED, child_of, root, span_context_of, traceparent_of
from kvnode.observability.tracing import SPANS_KEPT, Span, Tracing

TRACE = "0af7651916cd43dd8448eb211c80319c"
SPAN = "b7ad6b7169203331"
PARENT = f"00-{TRACE}-{SPAN}-01"


def test_parsed_trace_context_gives_the_same_headers() -> None:
    span = span_context_of(PARENT, "vendor=1")
    assert span is not None
    assert (traceparent_of(span), span.state) == (PARENT, "vendor=1")


@pytest.mark.parametrize(
    "parent",
    [
        "",
        "garbage",
        f"00-{'0' * 32}-{SPAN}-01",
        f"00-{TRACE}-{'0' * 16}-01",
        f"ff-{TRACE}-{SPAN}-01",
        f"00-{TRACE.upper()}-{SPAN}-01",
        f"00-{TRACE}-{SPAN}-01-more",
        f"00-{TRACE}-{SPAN}-01\n",
        f"01-{TRACE}-{SPAN}-01more",
        PARENT.encode(),
    ],
)
def test_malformed_traceparent_is_ignored(parent: str | bytes) -> None:
    """W3C Trace Context, section 2.2.1, requires this."""
    assert headers_of([("traceparent", parent)]).remote_span() is None


def test_traceparent_of_a_later_version_is_parsed() -> None:
    """A future version may append fields. Unknown flags are not propagated."""
    span = span_context_of(f"01-{TRACE}-{SPAN}-ff-more")
    assert span is not None
    assert traceparent_of(span) == f"00-{TRACE}-{SPAN}-03"


@pytest.mark.parametrize(
    "state", ["no pairs", "a=1,a=2", "v=" + "x" * 600, ",".join(f"k{at}=v" for at in range(40)), "é=1", b"b"]
)
def test_malformed_tracestate_is_dropped_without_logging(state: str | bytes) -> None:
    """A client must not be able to fill the spans or the log."""
    stream = io.BytesIO()
    configure_logging(Log(), node="n1", stream=stream)
    span = headers_of([("traceparent", PARENT), ("tracestate", state)]).remote_span()
    assert span is not None
    assert (traceparent_of(span), span.state) == (PARENT, "")
    assert stream.getvalue() == b""


@pytest.mark.parametrize(
    ("address", "host"),
    [("127.0.0.1:7401", "127.0.0.1"), ("[::1]:7401", "::1"), ("db.example:7401", "db.example")],
)
def test_server_address_attribute_has_no_ipv6_brackets(address: str, host: str) -> None:
    """The SDK uses the same form, so client and server spans can be joined."""
    assert Tracing(Settings(), "n1", address).server == {"server.address": host, "server.port": 7401}


def test_new_traces_are_sampled_at_the_configured_ratio() -> None:
    for ratio, least, most in ((0.0, 0, 0), (0.5, 60, 140), (1.0, 200, 200)):
        tracing = Tracing(Settings(sample_ratio=ratio))
        begun = [span for _ in range(200) if (span := tracing.begin(None)) is not None]
        assert least <= sum(span.is_sampled for span in begun) <= most
        assert len({span.trace_id for span in begun}) == len(begun)


def test_sampling_is_rate_limited_unless_the_ratio_is_one() -> None:
    """The load is 10,000 requests per second for ten seconds."""
    clock = SimpleNamespace(now=0.0)
    for ratio, least, most in ((0.01, 100, 110), (1.0, 100_000, 100_000)):
        tracing = Tracing(Settings(sample_ratio=ratio), monotonic=lambda: clock.now)
        sampled = 0
        for number in range(100_000):
            clock.now = number / 10_000
            sampled += tracing.begin(None) is not None
        assert least <= sampled <= most


@pytest.mark.parametrize("ratio", [0.0, 0.5, 1.0])
def test_sampling_that_is_not_parent_based_agrees_with_opentelemetry(ratio: float) -> None:
    tracing = Tracing(Settings(sample_ratio=ratio, parent_based=False))
    for parent in [parent for _ in range(20) for parent in (None, root(), root(NOT_SAMPLED))]:
        span = tracing.begin(parent)
        assert span is not None
        expected = TraceIdRatioBased(ratio).should_sample(None, int(span.trace_id, 16), "")
        assert span.is_sampled == expected.decision.is_sampled()
        assert parent is None or span.trace_id == parent.trace_id


def test_latest_spans_are_kept_in_memory() -> None:
    tracing = Tracing(Settings(), "n1")
    spans = [span_named(f"s{number}") for number in range(SPANS_KEPT + 10)]
    tracing.emit(spans)
    names = [span["name"] for line in tracing.latest() for span in spans_of(line)]
    assert names == [f"s{number}" for number in range(10, SPANS_KEPT + 10)]
    (line,) = tracing.latest(spans_max=2)
    assert [span["name"] for span in spans_of(line)] == names[-2:]
    (line,) = tracing.latest(spans[-1].context.trace_id)
    assert [span["name"] for span in spans_of(line)] == names[-1:]
    assert tracing.latest(TRACE) == []


def test_shutdown_flushes_spans_to_the_file(tmp_path: Path) -> None:
    path = tmp_path / "spans.jsonl"
    tracing = Tracing(Settings(file=str(path)), "n1", "127.0.0.1:7401")
    tracing.emit([span_named("work")])
    tracing.shutdown()
    (resource,) = json.loads(path.read_text())["resourceSpans"]
    identity = {each["key"]: each["value"]["stringValue"] for each in resource["resource"]["attributes"]}
    assert (identity["service.name"], identity["service.instance.id"]) == ("kvnode", "n1")
    assert resource["scopeSpans"][0]["spans"][0]["name"] == "work"


class StuckExporter(SpanExporter):
    """An exporter that blocks, as if its collector were not responding."""

    def __init__(self) -> None:
        self.answered = threading.Event()

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        self.answered.wait()
        return SpanExportResult.SUCCESS


def test_shutdown_does_not_wait_past_its_timeout_for_a_stuck_collector() -> None:
    """The OpenTelemetry SDK alone would wait for 30 s, and for every export in flight."""
    stuck = StuckExporter()
    tracing = Tracing(Settings(), "n1", exporters=[stuck])
    tracing.emit([span_named("work")])
    stopping = threading.Thread(target=tracing.shutdown, args=(0.0,))
    stopping.start()
    stopping.join(20)
    stopped = not stopping.is_alive()
    stuck.answered.set()
    assert stopped


@pytest.mark.parametrize("sampled", [True, False])
def test_child_span_inherits_trace_id_and_sampling(sampled: bool) -> None:
    parent = span_context_of(f"00-{TRACE}-{SPAN}-{'01' if sampled else '00'}")
    assert parent is not None
    child = child_of(parent)
    assert (child.trace_id, child.is_sampled) == (parent.trace_id, sampled)
    assert child.span_id != parent.span_id
    again = span_context_of(traceparent_of(child))
    assert again is not None
    assert (again.trace_id, again.span_id, again.flags) == (
        child.trace_id,
        child.span_id,
        child.flags,
    )


def test_ids_are_unique_and_well_formed_across_refills_of_the_random_digits() -> None:
    spans = [root() for _ in range(1_000)]
    assert all(span_context_of(traceparent_of(span)) for span in spans)
    assert len({span.trace_id for span in spans}) == len({span.span_id for span in spans}) == len(spans)


def test_tail_sampled_span_is_exported_with_its_ids_and_trace_state(tmp_path: Path) -> None:
    """OpenTelemetry's span processor drops a span whose sampled flag is not set."""
    path = tmp_path / "spans.jsonl"
    tracing = Tracing(Settings(file=str(path)), "n1")
    parent = span_context_of(f"00-{TRACE}-{SPAN}-{NOT_SAMPLED:02x}", "vendor=1")
    assert parent is not None
    child = child_of(parent)
    tracing.emit([Span("work", child, parent, 1, 2, {})])
    tracing.shutdown()
    (span,) = spans_of(path.read_text())
    assert (span["traceId"], span["spanId"], span["parentSpanId"]) == (TRACE, child.span_id, SPAN)
    assert span["traceState"] == "vendor=1"


def span_named(name: str) -> Span:
    return Span(name, root(), None, 1, 2, {})


def spans_of(line: str) -> list[dict[str, Any]]:
    return [
        span
        for resource_spans in json.loads(line)["resourceSpans"]
        for scope in resource_spans["scopeSpans"]
        for span in scope["spans"]
    ]
