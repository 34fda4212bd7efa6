"""A mergeable latency histogram that is fast enough to record every request.

The buckets are log-linear as in HdrHistogram, 32 for each power of two, so a percentile is off by at most
1/32. `kvapi.v1.Histogram` uses the same buckets. The HdrHistogram package is slower (ADR 10), so only
`kvctl bench --hdr` uses it, for its file format.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from kvapi.v1 import observability_pb2

VALUE_US_MAX: Final = (1 << 36) - 1
"""About 19 hours. Longer durations are recorded as this value."""
BUCKET_MAX: Final = 1023
"""The bucket of `VALUE_US_MAX`."""


def rank(count: int, percent: float) -> int:
    """Compute the nearest rank of a percentile, as Java's HdrHistogram and SQL's `percentile_disc` do.

    Args:
        count: The number of values.
        percent: The percentile, from 0 to 100.

    Returns:
        The position among the sorted values, from 1. For example, the 99th percentile of 60 values is the
        60th.
    """
    # Without this, a rounding error could make 99.9 % of 1,000 values the 1,000th.
    just_below = math.nextafter(percent, 0.0)
    return max(1, math.ceil(just_below * count / 100))


class Histogram:
    """A distribution of durations in whole microseconds."""

    __slots__ = ("_counts", "count", "max_us", "min_us", "sum_us")

    def __init__(self) -> None:
        self._counts: list[int] = []
        """The count of each bucket up to the highest one used. A dict would keep growing for hours."""
        self.count = 0
        self.sum_us = 0
        self.max_us = 0
        self.min_us = VALUE_US_MAX

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, Histogram)
            and self.counts == other.counts
            and self.count == other.count
            and self.sum_us == other.sum_us
            and self.min_us == other.min_us
            and self.max_us == other.max_us
        )

    @property
    def counts(self) -> dict[int, int]:
        """A new dict with the count of each non-empty bucket, in ascending order of the buckets."""
        return {bucket: count for bucket, count in enumerate(self._counts) if count}

    def _increase(self, bucket: int, count: int) -> None:
        counts = self._counts
        if bucket >= len(counts):
            counts.extend([0] * (bucket + 1 - len(counts)))
        # mypyc compiles `+=` on a list item to a generic operation.
        previous = counts[bucket]
        counts[bucket] = previous + count

    def record(self, value_us: int, count: int = 1) -> None:
        """Record a duration.

        Args:
            value_us: The duration in microseconds. A negative one, which clock skew can cause, counts as 0.
            count: The number of times that the duration has occurred, at least 1.
        """
        if value_us < 64:
            bucket = value_us = max(value_us, 0)
        else:
            if value_us > VALUE_US_MAX:
                value_us = VALUE_US_MAX
            shift = value_us.bit_length() - 6
            bucket = (shift << 5) + (value_us >> shift)
        self._increase(bucket, count)
        self.count += count
        self.sum_us += value_us * count
        if value_us > self.max_us:
            self.max_us = value_us
        if value_us < self.min_us:
            self.min_us = value_us

    def add(self, other: Histogram) -> None:
        """Merge another histogram into this one.

        Args:
            other: The histogram whose values are added.
        """
        for bucket, count in other.counts.items():
            self._increase(bucket, count)
        self.count += other.count
        self.sum_us += other.sum_us
        self.max_us = max(self.max_us, other.max_us)
        self.min_us = min(self.min_us, other.min_us)

    def since(self, earlier: Histogram) -> Histogram:
        """Subtract an earlier state of this histogram.

        Args:
            earlier: A copy that was taken earlier.

        Returns:
            The values that were recorded since. Their minimum and maximum are estimated from the buckets.
        """
        later = Histogram()
        before = earlier._counts
        for bucket, count in enumerate(self._counts):
            more = count - before[bucket] if bucket < len(before) else count
            if more > 0:
                if not later.count:
                    later.min_us = max(lower_bound(bucket), self.min_us)
                later._increase(bucket, more)
                later.count += more
        later.sum_us = max(self.sum_us - earlier.sum_us, 0)
        if later.count:
            later.max_us = min(lower_bound(len(later._counts)) - 1, self.max_us)
        return later

    def copy(self) -> Histogram:
        """Copy the histogram.

        Returns:
            An independent histogram with the same values.
        """
        copied = Histogram()
        copied._counts = self._counts.copy()
        copied.count = self.count
        copied.sum_us = self.sum_us
        copied.max_us = self.max_us
        copied.min_us = self.min_us
        return copied

    @property
    def average_us(self) -> float:
        """The exact mean in microseconds, or 0 if the histogram is empty."""
        return self.sum_us / self.count if self.count else 0.0

    def percentile(self, percent: float) -> float:
        """Estimate a percentile.

        Args:
            percent: The percentile, from 0 to 100.

        Returns:
            The middle of its bucket in microseconds, or the exact maximum for the last rank. 0 if there are
            no values.
        """
        wanted = rank(self.count, percent)
        if wanted >= self.count:
            return self.max_us
        seen = 0
        for bucket, count in enumerate(self._counts):
            seen += count
            if seen >= wanted:
                middle = (lower_bound(bucket) + lower_bound(bucket + 1) - 1) / 2
                return min(max(middle, self.min_us), self.max_us)
        return 0.0

    def cumulative(self, bounds_us: Iterable[int]) -> Iterator[int]:
        """Count the values up to each bound by whole buckets, as a Prometheus histogram does.

        Args:
            bounds_us: Inclusive upper bounds in microseconds, in ascending order.

        Yields:
            The cumulative count for each bound.
        """
        counts = self._counts
        seen = 0
        at = 0
        for bound in bounds_us:
            while at < len(counts) and lower_bound(at + 1) - 1 <= bound:
                seen += counts[at]
                at += 1
            yield seen

    def to_pb(self) -> observability_pb2.Histogram:
        """Encode the histogram.

        Returns:
            The protobuf message.
        """
        counts = self.counts
        return observability_pb2.Histogram(
            count=self.count,
            sum_us=self.sum_us,
            min_us=self.min_us if self.count else 0,
            max_us=self.max_us,
            buckets=list(counts),
            counts=list(counts.values()),
        )

    @classmethod
    def from_pb(cls, message: observability_pb2.Histogram) -> Histogram:
        """Decode a histogram.

        Args:
            message: The protobuf message.

        Returns:
            The histogram.

        Raises:
            ValueError: The lists of buckets and counts differ in length, or a bucket is out of range.
        """
        histogram = cls()
        for bucket, count in zip(message.buckets, message.counts, strict=True):
            if not 0 <= bucket <= BUCKET_MAX:
                raise ValueError(f"histogram bucket {bucket} is outside the range 0 to {BUCKET_MAX}")
            histogram._increase(bucket, count)
        histogram.count = message.count
        histogram.sum_us = message.sum_us
        histogram.max_us = message.max_us
        histogram.min_us = message.min_us if message.count else VALUE_US_MAX
        return histogram


def lower_bound(bucket: int) -> int:
    """Compute the start of a bucket.

    Args:
        bucket: The index of the bucket.

    Returns:
        Its smallest duration in microseconds.
    """
    if bucket < 64:
        return bucket
    shift = (bucket >> 5) - 1
    return (32 + (bucket & 31)) << shift


@dataclass(frozen=True, slots=True)
class Summary:
    """The count, mean, extremes and common percentiles of a histogram, with durations in microseconds."""

    count: int
    average: float
    min: float
    max: float
    p50: float
    p95: float
    p99: float
    p999: float


def summarize(histogram: Histogram) -> Summary:
    """Summarize a histogram.

    Args:
        histogram: The histogram, which may be empty.

    Returns:
        Its summary.
    """
    return Summary(
        histogram.count,
        histogram.average_us,
        histogram.min_us if histogram.count else 0,
        histogram.max_us,
        *(histogram.percentile(percent) for percent in (50, 95, 99, 99.9)),
    )


def merged(histograms: Iterable[Histogram]) -> Histogram:
    """Merge histograms.

    Args:
        histograms: The histograms, which are not modified.

    Returns:
        A new histogram with all of their values.
    """
    total = Histogram()
    for histogram in histograms:
        total.add(histogram)
    return total


SeriesKey = tuple[str, int, str]
"""The operation, the consistency level and the stage. The stage is "" for the whole request."""


def series_from_pb(
    response: observability_pb2.LatencyResponse | observability_pb2.HistoryInterval,
) -> Mapping[SeriesKey, Histogram]:
    """Decode a node's latency statistics.

    Args:
        response: The node's response, or an interval of its history.

    Returns:
        The histograms by operation, consistency level and stage.
    """
    return {
        (series.operation, series.consistency, series.stage): Histogram.from_pb(series.histogram)
        for series in response.series
    }
