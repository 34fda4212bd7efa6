"""Tests the latency histogram: contiguous buckets, percentiles within 1/32, and lossless merging."""

from __future__ import annotations

import random
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import observability_pb2
from kvcommon.histogram import VALUE_US_MAX, Histogram, lower_bound, merged, rank, summarize

durations = st.lists(st.integers(min_value=0, max_value=VALUE_US_MAX), max_size=200)


def histogram_of(values: list[int]) -> Histogram:
    histogram = Histogram()
    for value in values:
        histogram.record(value)
    return histogram


@given(st.integers(min_value=0, max_value=VALUE_US_MAX))
def test_bucket_contains_its_value_and_is_at_most_a_32nd_as_wide(value: int) -> None:
    (bucket,) = histogram_of([value]).counts
    assert lower_bound(bucket) <= value < lower_bound(bucket + 1)
    assert lower_bound(bucket + 1) - lower_bound(bucket) <= max(1, value / 32)


def test_buckets_are_contiguous() -> None:
    bounds = [lower_bound(bucket) for bucket in range(1000)]
    assert bounds == sorted(set(bounds))
    for bucket in range(1, 1000):
        assert list(histogram_of([bounds[bucket] - 1]).counts) == [bucket - 1]


@pytest.mark.parametrize("percent", [0, 50, 95, 99, 99.9, 100])
def test_percentiles_are_within_a_32nd_of_the_exact_value(percent: float) -> None:
    rng = random.Random(7)
    values = sorted(int(rng.lognormvariate(8, 1.5)) for _ in range(5_000))
    exact = values[rank(len(values), percent) - 1]
    assert histogram_of(values).percentile(percent) == pytest.approx(exact, rel=1 / 32, abs=1)


@pytest.mark.parametrize(
    ("count", "percent", "expected"),
    [
        (60, 99, 60),
        (100, 99, 99),
        (101, 99, 100),
        (1_000, 99.9, 999),
        (1_001, 99.9, 1_000),
        (2, 50, 1),
        (3, 50, 2),
        (1, 0, 1),
    ],
)
def test_rank_of_a_percentile_is_rounded_up(count: int, percent: float, expected: int) -> None:
    """A floating-point error must not raise an exact rank to the next one."""
    assert rank(count, percent) == expected


@given(durations, durations)
def test_merging_subtracting_and_serializing_histograms_is_lossless(one: list[int], other: list[int]) -> None:
    both = histogram_of(one + other)
    first = histogram_of(one)
    second = histogram_of(other)
    assert summarize(merged([first, second])) == summarize(both)
    assert summarize(Histogram.from_pb(both.to_pb())) == summarize(both)
    later = both.since(first)
    assert (later.counts, later.sum_us, later.count) == (second.counts, second.sum_us, second.count)


@given(durations)
def test_cumulative_at_a_bucket_bound_is_exact(values: list[int]) -> None:
    bounds = [63, 127, 1023, VALUE_US_MAX]
    expected = [sum(value <= bound for value in values) for bound in bounds]
    assert list(histogram_of(values).cumulative(bounds)) == expected


def test_negative_duration_is_recorded_as_zero() -> None:
    """A duration between two processes can be negative because their clocks differ."""
    histogram = histogram_of([-5])
    assert (histogram.count, histogram.min_us, histogram.sum_us) == (1, 0, 0)


def test_durations_below_the_longest_take_no_more_memory() -> None:
    """A node's histograms hit their rare buckets only over hours, which must not look like a leak."""
    histogram = histogram_of([1_000_000])
    values = range(0, 1_000_000, 500)
    tracemalloc.start()
    try:
        for value in values:
            histogram.record(value)
        grown_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert grown_bytes < 1_024


def test_from_pb_rejects_a_bucket_that_no_duration_has() -> None:
    """The highest bucket index determines how much memory the histogram uses."""
    (last,) = histogram_of([VALUE_US_MAX]).counts
    assert Histogram.from_pb(observability_pb2.Histogram(count=1, buckets=[last], counts=[1])).counts == {
        last: 1
    }
    with pytest.raises(ValueError, match="bucket"):
        Histogram.from_pb(observability_pb2.Histogram(count=1, buckets=[last + 1], counts=[1]))
