"""Intervals and traces for the tests of the history."""

from __future__ import annotations

import random

from kvapi.v1.observability_pb2 import HistoryInterval
from kvcommon.histogram import Histogram
from kvnode.history.database import StoredTrace

START_MS = 1_800_000_000_000
"""The start of an hour."""


def interval_at(
    at_s: float, seconds: float = 5, *, ok: int = 50, failed: int = 0, ms: float = 2
) -> HistoryInterval:
    """Return an interval that starts `at_s` after `START_MS`, with strong puts that all take `ms`."""
    histogram = Histogram()
    histogram.record(int(ms * 1000), ok + failed)
    from_ms = START_MS + int(at_s * 1000)
    length_ms = int(seconds * 1000)
    interval = HistoryInterval(
        from_ms=from_ms, to_ms=from_ms + length_ms, observed_ms=length_ms, requests=histogram.to_pb()
    )
    for outcome, count in (("OK", ok), ("NO_LEADER", failed)):
        interval.outcomes.add(operation="put", consistency="CONSISTENCY_STRONG", outcome=outcome, count=count)
    interval.series.add(operation="put", consistency="CONSISTENCY_STRONG", histogram=histogram.to_pb())
    return interval


def trace_at(
    at_s: float, name: str, ms: int = 2, group: str = "slow put", size_bytes: int = 20
) -> StoredTrace:
    """Return a trace whose span id is `name`. Its line compresses to about half of `size_bytes`."""
    rng = random.Random(name)
    from_ms = START_MS + int(at_s * 1000)
    line = rng.randbytes(size_bytes // 2).hex()
    return StoredTrace(from_ms, from_ms + ms, group, ms, name, rng.randbytes(16).hex(), line)
