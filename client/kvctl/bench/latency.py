"""Latency statistics of the benchmark. Input is in microseconds and summaries are in milliseconds."""

from __future__ import annotations

from array import array
from collections import Counter
from typing import NamedTuple

from kvcommon.histogram import Histogram

PERCENTILES = (50.0, 95.0, 99.0, 99.9)


class Summary(NamedTuple):
    """Latency statistics in milliseconds."""

    average: float
    min: float
    max: float
    p50: float
    p95: float
    p99: float
    p99_9: float


class Latency:
    """A latency histogram together with the exact count, sum, minimum and maximum."""

    def __init__(self) -> None:
        self._histogram = Histogram()

    @property
    def count(self) -> int:
        """The number of recorded latencies."""
        return self._histogram.count

    def record(self, microseconds: array[int]) -> None:
        """Record a batch of latencies."""
        for value, times in Counter(microseconds).items():
            self._histogram.record(value, times)

    def add(self, other: Latency) -> None:
        """Merge another histogram into this one."""
        self._histogram.add(other._histogram)

    def summary(self) -> Summary | None:
        """Return the statistics, or None if nothing was recorded. Percentiles are off by at most 1/32."""
        found = self._histogram
        if not found.count:
            return None
        values_us = (found.average_us, found.min_us, found.max_us, *map(found.percentile, PERCENTILES))
        return Summary(*(value / 1e3 for value in values_us))
