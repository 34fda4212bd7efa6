"""Tests of the phi formula, its inverse, and the window of heartbeat intervals."""

from __future__ import annotations

import math
from itertools import pairwise
from statistics import mean, pstdev

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvnode.invariant import InvariantViolated
from kvnode.protocol.failure_detection.phi import PHI_MAX, ArrivalWindow, deviations_at, phi


@pytest.mark.parametrize(
    ("elapsed", "expected"),
    [
        # The expected values are tabulated upper tails of the standard normal distribution.
        (0.1, -math.log10(0.5)),
        (0.2, -math.log10(0.158655254)),
        (0.3, -math.log10(0.022750132)),
        (0.4, -math.log10(0.001349898)),
        (0.7, -math.log10(9.865876e-10)),
        (1.1, -math.log10(7.619853e-24)),
    ],
)
def test_phi_matches_the_normal_distribution_tables(elapsed: float, expected: float) -> None:
    """The mean and the standard deviation are both 100 ms, and phi is -log10 of the upper tail."""
    assert phi(elapsed, 0.1, 0.1) == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize(
    ("elapsed", "expected"),
    [(0.0, 0.0), (-1e308, 0.0), (1e9, PHI_MAX), (1e308, PHI_MAX), (math.inf, PHI_MAX)],
)
def test_phi_is_finite_for_extreme_silences(elapsed: float, expected: float) -> None:
    """The tail probability may underflow and the squared deviation may overflow."""
    assert phi(elapsed, 0.1, 0.01) == pytest.approx(expected, abs=1e-12)


def test_phi_is_smooth_where_it_switches_from_erfc_to_the_asymptotic_series() -> None:
    values = [phi(29.99 + n / 1000, 0.0, 1.0) for n in range(21)]
    growth = [later - earlier for earlier, later in pairwise(values)]
    assert min(growth) > 0.0
    assert max(growth) == pytest.approx(min(growth), rel=1e-2)


def test_phi_with_zero_deviation_violates_an_invariant() -> None:
    """The caller must enforce a minimum standard deviation."""
    with pytest.raises(InvariantViolated):
        phi(1.0, 0.1, 0.0)


@settings(max_examples=100, deadline=None)
@given(st.floats(0, 1e6), st.floats(0, 1e6), st.floats(0, 1e3), st.floats(1e-3, 1e3))
def test_phi_is_monotonic_and_bounded(first: float, second: float, mean_s: float, std_s: float) -> None:
    shorter, longer = sorted((first, second))
    assert 0.0 <= phi(shorter, mean_s, std_s) <= phi(longer, mean_s, std_s) <= PHI_MAX


@pytest.mark.parametrize(
    ("threshold", "deviations"), [(1.0, 1.28155), (5.0, 4.26489), (8.0, 5.61200), (12.0, 7.03448)]
)
def test_deviations_at_is_the_inverse_of_phi(threshold: float, deviations: float) -> None:
    """The expected values are tabulated quantiles of the normal distribution."""
    assert deviations_at(threshold) == pytest.approx(deviations, abs=1e-4)
    assert phi(deviations_at(threshold), 0.0, 1.0) == pytest.approx(threshold, rel=1e-9)


def test_window_enforces_a_minimum_mean_and_deviation() -> None:
    """Perfectly regular heartbeats and bursts must not make the detector oversensitive."""
    window = ArrivalWindow(expected=0.1, samples_max=100)
    for interval in [0.1] * 50 + [0.0] * 200:
        window.add(interval)
    assert (window.mean, window.std) == (0.1, 0.1)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.integers(0, 5_000_000), min_size=1, max_size=40))
@example([5_000_000] * 5 + [100_000, 300_000] * 10)
def test_window_statistics_match_a_direct_computation_over_the_latest_samples(
    intervals_us: list[int],
) -> None:
    window = ArrivalWindow(expected=1e-6, samples_max=10)
    for interval in intervals_us:
        window.add(interval / 1e6)
    latest = [1e-6, *(interval / 1e6 for interval in intervals_us)][-10:]
    assert len(window) == len(latest)
    assert window.mean == pytest.approx(max(1e-6, mean(latest)), rel=1e-9)
    assert window.std == pytest.approx(max(1e-6, pstdev(latest)), rel=1e-6, abs=1e-6)
