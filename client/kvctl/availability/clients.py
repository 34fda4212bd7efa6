"""Computes success rates as clients saw them, from the clients' traces.

An SDK operation counts once, however many attempts it made. The rates are accurate only if the application
samples operations regardless of their outcome.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from kvctl.availability.model import SuccessRate
from kvctl.availability.outcomes import success_rates
from kvctl.traces.span import Span


def client_success_rates(
    spans: Iterable[Span], from_ms: int | None = None, to_ms: int | None = None
) -> tuple[SuccessRate, ...]:
    """Return the success rates of the operations that started within the window, by the clients' clocks.

    Duplicate spans count once.
    """
    counts: Counter[tuple[str, str, str]] = Counter()
    seen: set[tuple[str, str]] = set()
    for span in spans:
        # Skip the span of a batch RPC, which has no attempts attribute. Its operations have their own spans.
        if span.kind != "client" or not span.operation or "kvnode.attempts" not in span.attributes:
            continue
        start_ms = span.start_ns // 1_000_000
        in_window = (from_ms is None or from_ms <= start_ms) and (to_ms is None or start_ms < to_ms)
        if in_window and (span.trace_id, span.span_id) not in seen:
            seen.add((span.trace_id, span.span_id))
            counts[span.operation, span.consistency.upper(), span.error or "OK"] += 1
    return success_rates(counts)
