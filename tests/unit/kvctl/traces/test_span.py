"""Tests decoding spans from OTLP JSON, including other exporters' variants and corrupt lines."""

from __future__ import annotations

import json
from typing import Any

import pytest
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.trace import Link, SpanKind, Status, StatusCode

from kvcommon.otlp_json import as_line
from kvctl.traces.span import NotTraces, Span, decode_line


class _Collected(SpanExporter):
    """An exporter that keeps the spans in a list."""

    def __init__(self) -> None:
        self.spans: list[ReadableSpan] = []

    def export(self, spans: Any) -> SpanExportResult:
        self.spans += spans
        return SpanExportResult.SUCCESS


def _line(span: dict[str, Any], resource: dict[str, Any] | None = None) -> str:
    attributes = [{"key": key, "value": {"stringValue": value}} for key, value in (resource or {}).items()]
    return json.dumps(
        {"resourceSpans": [{"resource": {"attributes": attributes}, "scopeSpans": [{"spans": [span]}]}]}
    )


def _decoded(**fields: Any) -> Span:
    return next(decode_line(_line({"traceId": "A" * 32, "spanId": "B" * 16, **fields})))


def test_span_round_trips_through_otlp_json() -> None:
    collected = _Collected()
    provider = TracerProvider(resource=Resource({"service.name": "kvnode", "service.instance.id": "n1"}))
    provider.add_span_processor(SimpleSpanProcessor(collected))
    tracer = provider.get_tracer("test")
    other = tracer.start_span("other")
    attributes: dict[str, Any] = {
        "kvnode.stage": "quorum",
        "n": 1 << 40,
        "x": 0.5,
        "b": True,
        "names": ["n2", "n3"],
    }
    with tracer.start_as_current_span("root") as root:
        link = Link(other.get_span_context())
        child = tracer.start_span("quorum", kind=SpanKind.SERVER, attributes=attributes, links=[link])
        child.set_status(Status(StatusCode.ERROR, "why"))
        child.end()
    span = next(decode_line(as_line(collected.spans[:1])))
    made = collected.spans[0]
    assert (span.trace_id, span.span_id) == (f"{made.context.trace_id:032x}", f"{made.context.span_id:016x}")
    assert span.parent_id == f"{root.get_span_context().span_id:016x}"
    assert (span.name, span.kind, span.start_ns, span.end_ns) == (
        "quorum",
        "server",
        made.start_time,
        made.end_time,
    )
    assert dict(span.attributes) == attributes
    assert (span.stage, span.node, span.process) == ("quorum", "n1", "kvnode/n1/n1")
    assert [link.span_id for link in span.links] == [f"{other.get_span_context().span_id:016x}"]
    assert (span.failed, span.message, span.error) == (True, "why", "error")


def test_span_of_other_exporters_is_decoded() -> None:
    """Protobuf's JSON mapping allows enum names, unquoted integers and omitted fields. Ids ignore case."""
    span = _decoded(
        kind="SPAN_KIND_CLIENT",
        startTimeUnixNano=5,
        endTimeUnixNano="7",
        status={"code": "STATUS_CODE_ERROR"},
    )
    assert (span.trace_id, span.span_id, span.parent_id) == ("a" * 32, "b" * 16, "")
    assert (span.kind, span.duration_ns, span.failed) == ("client", 2, True)
    assert (span.service, span.node, dict(span.attributes), span.links) == ("", "", {}, ())


def test_unknown_span_kind_is_unspecified() -> None:
    """Future versions of OTLP may add kinds."""
    assert [_decoded(kind=kind).kind for kind in (3, "3", "SERVER", 99, "7x", None)] == [
        "client",
        "client",
        "server",
        "unspecified",
        "unspecified",
        "unspecified",
    ]


def test_span_of_an_application_has_no_node() -> None:
    """An instance id does not make an application a node."""
    line = _line(
        {"traceId": "a" * 32, "spanId": "b" * 16}, {"service.name": "shop", "service.instance.id": "n1"}
    )
    span = next(decode_line(line))
    assert (span.node, span.process) == ("", "shop/n1/")


def test_attribute_values_become_python_values() -> None:
    values = [
        ({"intValue": "7"}, 7),
        ({"doubleValue": 0.5}, 0.5),
        ({"arrayValue": {"values": [{"stringValue": "n3"}]}}, ["n3"]),
        ({"arrayValue": {}}, []),
        ({"kvlistValue": {"values": [{"key": "a", "value": {"boolValue": True}}]}}, {"a": True}),
        ({}, None),
    ]
    for value, plain in values:
        assert _decoded(attributes=[{"key": "it", "value": value}]).attributes["it"] == plain


def test_span_error_falls_back_to_status_code() -> None:
    """`error.type` takes precedence over `db.response.status_code`, and the status OK is not an error."""

    def error(**attributes: str) -> str:
        pairs = [
            {"key": key.replace("__", "."), "value": {"stringValue": value}}
            for key, value in attributes.items()
        ]
        return _decoded(attributes=pairs).error

    assert error(error__type="NO_LEADER", db__response__status_code="NO_LEADER") == "NO_LEADER"
    assert error(db__response__status_code="COMPARE_FAILED") == "COMPARE_FAILED"
    assert error(db__response__status_code="OK") == ""
    assert error() == ""


@pytest.mark.parametrize(
    ("value", "shard"),
    [
        ({"intValue": "7"}, 7),
        ({"intValue": str(1 << 40)}, None),
        ({"intValue": "-1"}, None),
        ({"stringValue": "x"}, None),
    ],
)
def test_invalid_shard_attribute_is_ignored(value: dict[str, Any], shard: int | None) -> None:
    assert _decoded(attributes=[{"key": "kvnode.shard", "value": value}]).shard == shard


@pytest.mark.parametrize("line", ['{"resourceLogs":[]}', "[1]", '"text"', "7", '{"resourceSpans":{}}'])
def test_line_with_other_json_raises_not_traces(line: str) -> None:
    """Logs and metrics may share a file with traces, and must not count as corrupt."""
    with pytest.raises(NotTraces):
        decode_line(line)


@pytest.mark.parametrize(
    "line",
    [
        '{"resourceSpans":[{"scopeSpans":[{"spans":[{"traceId":"aa"',
        '{"resourceSpans":[{"scopeSpans":[{"spans":[{"spanId":"b"}]}]}]}',
        '{"resourceSpans":[{"scopeSpans":[{"spans":[{"traceId":7,"spanId":"b"}]}]}]}',
        '{"resourceSpans":[7]}',
        _line({"traceId": "a", "spanId": "b", "startTimeUnixNano": "soon"}),
        _line({"traceId": "a", "spanId": "b", "startTimeUnixNano": str(1 << 63)}),
        _line({"traceId": "a", "spanId": "b", "startTimeUnixNano": -1}),
        _line({"traceId": "a", "spanId": "b", "name": "\ud800"}),
        "[" * 100_000,
    ],
)
def test_corrupt_line_raises_value_error(line: str) -> None:
    with pytest.raises(ValueError) as raised:
        decode_line(line)
    assert not isinstance(raised.value, NotTraces)


def test_line_with_invalid_utf8_is_corrupt() -> None:
    """A crash can truncate a line in the middle of a character."""
    with pytest.raises(ValueError):
        decode_line(b'{"resourceSpans":[\xff]}')
