"""Imports OpenTelemetry's tracing SDK so that no OTEL_* variable can make the import fail.

The SDK parses its span limits when it is imported, and raises `ValueError` for an invalid one. The node and
kvctl therefore take its classes from this module.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

__all__ = [
    "BatchSpanProcessor",
    "ReadableSpan",
    "SpanExportResult",
    "SpanExporter",
    "TracerProvider",
    "sampling",
    "without_variables",
]


@contextmanager
def without_variables() -> Iterator[None]:
    """Remove the OTEL_* variables from the environment of this process until the block ends."""
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("OTEL_")}
    try:
        yield
    finally:
        os.environ.update(hidden)


with without_variables():
    from opentelemetry.sdk.trace import ReadableSpan, TracerProvider, sampling
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
