"""The span type and its decoder for OTLP JSON.

The decoder follows "JSON Protobuf Encoding" in opentelemetry-proto and accepts the variants that collectors
write.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

KINDS = ("unspecified", "internal", "server", "client", "producer", "consumer")
"""Span kinds, indexed by their OTLP enum value."""
CONTENTION = ("CONFLICT", "WOULD_BLOCK")
"""The outcomes with which a node makes a request queue for its key or start again. They are no failures."""
SHARD_MAX = (1 << 31) - 1
TIME_NS_MAX = (1 << 63) - 1
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
"""Matches an escaped UTF-16 surrogate. An unpaired surrogate cannot be encoded as UTF-8."""
_STATUS_ERROR = (2, "2", "STATUS_CODE_ERROR")


class NotTraces(ValueError):
    """The line is valid JSON but not a TracesData message."""


@dataclass(frozen=True, slots=True)
class Link:
    """A reference to a related span."""

    trace_id: str
    span_id: str


@dataclass(frozen=True, slots=True)
class Span:
    """An OpenTelemetry span. Ids are lower-case hex, and times are Unix nanoseconds on its own clock."""

    trace_id: str
    span_id: str
    parent_id: str
    """The id of the parent span, or empty for a root span."""
    name: str
    kind: str
    """One of KINDS."""
    start_ns: int
    end_ns: int
    service: str = ""
    """The `service.name` attribute, which for a node is "kvnode" by default."""
    instance: str = ""
    """The `service.instance.id` attribute, which for a node is its name by default."""
    failed: bool = False
    """True if the span's status is an error."""
    message: str = ""
    """The status message."""
    attributes: Mapping[str, Any] = field(default_factory=dict)
    links: tuple[Link, ...] = ()
    node: str = ""
    """The node that recorded the span, or empty for a client or an application."""

    @property
    def duration_ns(self) -> int:
        return max(self.end_ns - self.start_ns, 0)

    @property
    def process(self) -> str:
        """The process that recorded the span. Spans of one process share a clock."""
        return f"{self.service}/{self.instance}/{self.node}"

    @property
    def stage(self) -> str:
        """The request stage that the span covers, or empty if it is not a stage."""
        return str(self.attributes.get("kvnode.stage", ""))

    @property
    def operation(self) -> str:
        """The store operation, such as "put", or empty if the span is not an operation."""
        if self.attributes.get("db.system.name") != "kvnode":
            return ""
        return str(self.attributes.get("db.operation.name", "")).lower()

    @property
    def consistency(self) -> str:
        """The consistency, such as "strong", or empty if the operation has none."""
        return str(self.attributes.get("kvnode.consistency", ""))

    @property
    def shard(self) -> int | None:
        """The shard, or None if unknown."""
        value = self.attributes.get("kvnode.shard")
        return value if isinstance(value, int) and 0 <= value <= SHARD_MAX else None

    @property
    def batch_id(self) -> str:
        """The id of the group commit or SDK batch that included the span, or empty."""
        return str(self.attributes.get("kvnode.batch.id", ""))

    @property
    def sampled_by(self) -> str:
        """The reason for tracing the request, such as "slow", or empty if the span does not record it."""
        return str(self.attributes.get("kvnode.sampled_by", ""))

    @property
    def error(self) -> str:
        """The error reason, such as "NO_LEADER" or "COMPARE_FAILED", or empty on success."""
        found = self.attributes.get("error.type") or self.attributes.get("db.response.status_code", "")
        return "" if found == "OK" else str(found) or ("error" if self.failed else "")

    def number(self, attribute: str) -> float:
        """Return a numeric attribute, or 0 if it is missing or not a finite number."""
        value = self.attributes.get(attribute, 0)
        return value if isinstance(value, int | float) and math.isfinite(value) else 0


def decode_line(line: str | bytes) -> Iterator[Span]:
    """Decode the spans in one line of OTLP JSON.

    Raises:
        NotTraces: The line is JSON but contains no traces.
        ValueError: The line is corrupt.
    """
    text = line.decode() if isinstance(line, bytes) else line
    try:
        message = json.loads(text, parse_constant=lambda name: None)
        if not isinstance(message, dict) or not isinstance(message.get("resourceSpans"), list):
            raise NotTraces("the message has no resourceSpans")
        if _SURROGATE.search(text):
            json.dumps(message, ensure_ascii=False).encode()
        return iter([span for resource in message["resourceSpans"] for span in _resource_spans(resource)])
    except (AttributeError, KeyError, TypeError, RecursionError) as error:
        raise ValueError(f"invalid OTLP JSON: {error!r}") from None


def _resource_spans(message: Mapping[str, Any]) -> Iterator[Span]:
    resource = _attributes((message.get("resource") or {}).get("attributes"))
    service = str(resource.get("service.name", ""))
    instance = str(resource.get("service.instance.id", ""))
    node = str(resource.get("kvnode.node.name", instance if service == "kvnode" else ""))
    for scope in message.get("scopeSpans") or ():
        for span in scope.get("spans") or ():
            yield _span(span, service, instance, node)


def _span(message: Mapping[str, Any], service: str, instance: str, node: str) -> Span:
    status = message.get("status") or {}
    return Span(
        trace_id=message["traceId"].lower(),
        span_id=message["spanId"].lower(),
        parent_id=(message.get("parentSpanId") or "").lower(),
        name=str(message.get("name", "")),
        kind=_kind(message.get("kind", 0)),
        start_ns=_time_ns(message.get("startTimeUnixNano")),
        end_ns=_time_ns(message.get("endTimeUnixNano")),
        service=service,
        instance=instance,
        node=node,
        attributes=_attributes(message.get("attributes")),
        links=tuple(
            Link(link["traceId"].lower(), link["spanId"].lower()) for link in message.get("links") or ()
        ),
        failed=status.get("code") in _STATUS_ERROR,
        message=str(status.get("message") or ""),
    )


def _time_ns(value: object) -> int:
    number = int(str(value or 0))
    if not 0 <= number <= TIME_NS_MAX:
        raise ValueError(f"timestamp {number} is out of range")
    return number


def _kind(value: object) -> str:
    """Decode a span kind from a number or a name such as "SPAN_KIND_SERVER". Default to unspecified."""
    name = str(value).removeprefix("SPAN_KIND_").lower()
    number = int(name) if name.isdecimal() else KINDS.index(name) if name in KINDS else 0
    return KINDS[number] if number < len(KINDS) else KINDS[0]


def _attributes(pairs: Sequence[Mapping[str, Any]] | None) -> dict[str, Any]:
    return {pair["key"]: _value(pair.get("value") or {}) for pair in pairs or ()}


def _value(value: Mapping[str, Any]) -> Any:
    for kind, content in value.items():
        if kind == "intValue":
            return int(content)
        if kind == "arrayValue":
            return [_value(item) for item in content.get("values") or ()]
        if kind == "kvlistValue":
            return _attributes(content.get("values"))
        return content
    return None
