"""Latency statistics based on an HdrHistogram with three significant digits.

Input is in microseconds and summaries are in milliseconds. The histogram stores nanoseconds, as HdrHistogram
tools expect.
"""

from __future__ import annotations

import math
from array import array
from collections import Counter
from typing import NamedTuple

from kvctl.formats.hdr import Histogram

NS_MIN = 1_000
NS_MAX = 24 * 3_600 * 10**9
SIGNIFICANT_DIGITS = 3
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
        self.histogram = Histogram(NS_MIN, NS_MAX, SIGNIFICANT_DIGITS)
        self.count = 0
        self._sum_us = 0
        self._min_us = math.inf
        self._max_us = 0

    def record(self, microseconds: array[int]) -> None:
        """Record a batch of latencies."""
        if not microseconds:
            return
        for value, times in Counter(microseconds).items():
            self.histogram.record_value(min(NS_MAX, value * 1_000), times)
        self.count += len(microseconds)
        self._sum_us += sum(microseconds)
        self._min_us = min(self._min_us, min(microseconds))
        self._max_us = max(self._max_us, max(microseconds))

    def add(self, other: Latency) -> None:
        """Merge another histogram into this one."""
        if other.count:
            self.histogram.add(other.histogram)
            self.count += other.count
            self._sum_us += other._sum_us
            self._min_us = min(self._min_us, other._min_us)
            self._max_us = max(self._max_us, other._max_us)

    def summary(self) -> Summary | None:
        """Return the statistics, or None if nothing was recorded. Percentiles have three digits."""
        if not self.count:
            return None
        at = self.histogram.get_percentile_to_value_dict(list(PERCENTILES))
        max_ms = self._max_us / 1e3
        percentiles = (min(at[percentile] / 1e6, max_ms) for percentile in PERCENTILES)
        return Summary(self._sum_us / self.count / 1e3, self._min_us / 1e3, max_ms, *percentiles)
