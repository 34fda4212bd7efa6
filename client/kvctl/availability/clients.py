"""Computes success rates as clients saw them, from the clients' traces.

An SDK operation counts once, however many attempts it made. The rates are accurate only if the application
samples operations regardless of their outcome.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvctl.availability.intervals import Interval as Window
from kvctl.availability.model import SuccessRate
from kvctl.availability.outcomes import success_rates
from kvctl.traces.span import Span


def client_success_rates(
    spans: Iterable[Span], from_ms: int | None = None, to_ms: int | None = None
) -> tuple[SuccessRate, ...]:
    """Return the success rates of the operations that started within the window, by the clients' clocks.

    Duplicate spans count once.
    """
    window = Window(0 if from_ms is None else from_ms, 1 << 62 if to_ms is None else to_ms)
    counts: dict[tuple[str, str, str], int] = {}
    seen: dict[tuple[str, str], None] = {}
    for span in spans:
        # Skip the span of a batch RPC, which has no attempts attribute. Its operations have their own spans.
        if span.kind != "client" or not span.operation or "kvnode.attempts" not in span.attributes:
            continue
        if (
            span.trace_id,
            span.span_id,
        ) in seen or not window.from_ms <= span.start_ns // 1_000_000 < window.to_ms:
            continue
        seen[span.trace_id, span.span_id] = None
        key = span.operation, span.consistency.upper(), span.error or "OK"
        counts[key] = counts.get(key, 0) + 1
    return success_rates(counts)
