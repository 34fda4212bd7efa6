"""Defines the identity of a span, and its encoding as W3C Trace Context.

Every request that involves another node has a span context, although few are sampled. This module therefore
keeps ids as the hex strings that travel between nodes. `tracing` converts them to OpenTelemetry's types only
for the spans that it exports.
"""

from __future__ import annotations

import random
import re
from contextvars import ContextVar
from typing import Final

from opentelemetry.trace import TraceState

TRACEPARENT: Final = "traceparent"
TRACESTATE: Final = "tracestate"
FLAG_SAMPLED: Final = 0x01
_FLAG_RANDOM: Final = 0x02
_FLAGS_KNOWN: Final = FLAG_SAMPLED | _FLAG_RANDOM
"""The flags of W3C Trace Context Level 2. Other bits are not propagated."""
SAMPLED: Final = _FLAG_RANDOM | FLAG_SAMPLED
NOT_SAMPLED: Final = _FLAG_RANDOM

_HEX_DIGITS: Final = "0123456789abcdef"
_MATCH_TRACEPARENT: Final = re.compile(
    r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?:-.*)?"
).fullmatch
_TRACEPARENT_LENGTH: Final = 55
"""The length of version 00. Later versions may append fields."""
_TRACESTATE_LENGTH_MAX: Final = 512
"""The length to propagate (W3C Trace Context, 3.3.1.5). Every span carries it, so more is ignored."""
_RANDOM_BYTES_AT_ONCE: Final = 2_048


class SpanContext:
    """The immutable identity of a span. Its ids are lower-case hex, with 32 and 16 digits."""

    __slots__ = ("flags", "is_remote", "span_id", "state", "trace_id")

    def __init__(self, trace_id: str, span_id: str, flags: int, state: str, is_remote: bool) -> None:
        self.trace_id = trace_id
        self.span_id = span_id
        self.flags = flags
        self.state = state
        """A valid `tracestate` value, or the empty string."""
        self.is_remote = is_remote

    @property
    def is_sampled(self) -> bool:
        """True if the originator of the trace has asked for its spans."""
        return self.flags & FLAG_SAMPLED != 0


CURRENT_SPAN: Final[ContextVar[SpanContext | None]] = ContextVar("span", default=None)
"""The span for which the current task works. Log events and calls to a shard's leader carry its ids."""


class _RandomDigits:
    """A supply of random hex digits. Drawing and formatting many at once makes each id a mere slice."""

    def __init__(self) -> None:
        # The generator is not seeded, because ids must differ between nodes. No decision depends on them.
        self._random = random.Random()
        self._digits = ""
        self._used = 0

    def take(self, count: int) -> str:
        """Return `count` digits that were not returned before."""
        start = self._used
        if start + count > len(self._digits):
            self._digits = self._random.randbytes(_RANDOM_BYTES_AT_ONCE).hex()
            start = 0
        self._used = start + count
        return self._digits[start : start + count]


_IDS: Final = _RandomDigits()


def root(flags: int = SAMPLED) -> SpanContext:
    """Return the span context for the root of a new trace."""
    return SpanContext(_IDS.take(32), _IDS.take(16), flags, "", False)


def child_of(parent: SpanContext) -> SpanContext:
    """Return a new span context with the trace id, flags and trace state of `parent`."""
    return SpanContext(parent.trace_id, _IDS.take(16), parent.flags, parent.state, False)


def span_context_of(parent: str, state: str = "") -> SpanContext | None:
    """Return the span context of W3C `traceparent` and `tracestate` values, or None if it is malformed."""
    if len(parent) < _TRACEPARENT_LENGTH or _MATCH_TRACEPARENT(parent) is None:
        return None
    if len(parent) > _TRACEPARENT_LENGTH and parent.startswith("00"):
        return None
    flags = _HEX_DIGITS.find(parent[_TRACEPARENT_LENGTH - 1]) & _FLAGS_KNOWN
    valid_state = ""
    if 0 < len(state) <= _TRACESTATE_LENGTH_MAX:
        valid_state = TraceState.from_header([state]).to_header()
    return SpanContext(parent[3:35], parent[36:52], flags, valid_state, True)


def traceparent_of(span: SpanContext) -> str:
    """Return the `traceparent` value for a span context."""
    return f"00-{span.trace_id}-{span.span_id}-0{_HEX_DIGITS[span.flags]}"
