"""Traces a sample of the benchmark's operations and writes the client spans as OTLP JSON lines.

The sampling decision propagates to the nodes through W3C Trace Context, so nodes with tracing enabled add
their spans to the same traces. A background thread exports spans in batches, and spans are dropped if it
cannot keep up.
"""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Any

from opentelemetry.context import Context
from opentelemetry.sdk.resources import Resource
from opentelemetry.trace import get_current_span

from kvcommon.otel_sdk import BatchSpanProcessor, TracerProvider, sampling, without_variables
from kvcommon.otlp_json import JsonLinesExporter
from kvctl.bench.plan import Plan

SPAN_QUEUE_SIZE_MAX = 8_192
_DROPPED = sampling.SamplingResult(sampling.Decision.DROP)
_SAMPLED = sampling.SamplingResult(sampling.Decision.RECORD_AND_SAMPLE)


class _RatioSampler(sampling.Sampler):
    """Samples a fraction of the operations while it is enabled. Child spans follow their parent."""

    def __init__(self, ratio: float, rng: random.Random) -> None:
        self.is_enabled = False
        self._ratio = ratio
        self._random = rng.random

    def should_sample(
        self, parent_context: Context | None, trace_id: int, name: str, *_: Any, **__: Any
    ) -> sampling.SamplingResult:
        parent = get_current_span(parent_context).get_span_context()
        if parent.is_valid:
            return _SAMPLED if parent.trace_flags.sampled else _DROPPED
        return _SAMPLED if self.is_enabled and self._random() < self._ratio else _DROPPED

    def get_description(self) -> str:
        return f"{self._ratio:g} of the operations"


class Traces:
    """The tracer provider of one worker. Several workers may append to the same file."""

    def __init__(self, plan: Plan, index: int) -> None:
        """Set up tracing. Raise OSError if the span file cannot be opened."""
        self._sampler = _RatioSampler(plan.sample_ratio, random.Random(f"{plan.seed}/{index}/traces"))
        identity = {"service.name": "kvctl bench", "service.instance.id": str(index)}
        resource = Resource.create(identity)
        exporter = JsonLinesExporter(Path(plan.traces))
        os.environ.pop("OTEL_PYTHON_METER_PROVIDER", None)  # Each new tracer would load it, and might fail.
        with without_variables():  # They are meant for applications, and the SDK raises for invalid ones.
            self.provider = TracerProvider(self._sampler, resource, shutdown_on_exit=False)
            self.provider.add_span_processor(BatchSpanProcessor(exporter, SPAN_QUEUE_SIZE_MAX))

    def begin(self) -> None:
        """Start sampling operations."""
        self._sampler.is_enabled = True

    def end(self) -> None:
        """Stop sampling, and block until the pending spans are written."""
        self._sampler.is_enabled = False
        self.provider.shutdown()
