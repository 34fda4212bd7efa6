"""Tests how a replica that receives no entries continues lease time (invariant 19)."""

from __future__ import annotations

import pytest

from kvnode.protocol.lease_clock import STALLED_AFTER, LeaseTimeEstimate

DRIFT_MAX = 0.05


@pytest.fixture
def estimate() -> LeaseTimeEstimate:
    """Return the estimate of a replica that has applied index 5, with lease time 1,000 ms, at time 0."""
    return LeaseTimeEstimate(5, 1_000, 0.0, DRIFT_MAX)


def test_estimate_does_not_advance_during_a_normal_wait(estimate: LeaseTimeEstimate) -> None:
    assert estimate.read(5, STALLED_AFTER - 0.01) == 1_000


@pytest.mark.parametrize("real_ms", [2_000, 60_000, 86_400_000])
def test_estimate_stays_just_behind_real_time_on_the_fastest_clock(
    estimate: LeaseTimeEstimate, real_ms: int
) -> None:
    passed_ms = estimate.read(5, real_ms / 1000 * (1 + DRIFT_MAX)) - 1_000
    assert 0.9 * real_ms < passed_ms <= real_ms


def test_catching_up_keeps_the_estimate_only_for_the_earlier_keys(estimate: LeaseTimeEstimate) -> None:
    """A key from the backlog may have been written a moment ago."""
    reached_ms = estimate.read(5, 60.0)
    estimate.on_applied(6, 2_000, 60.0, is_current=False)
    assert [estimate.read(written, 60.0) for written in (5, 6, 7)] == [reached_ms, 2_000, 0]


def test_replica_that_has_caught_up_follows_the_log_again(estimate: LeaseTimeEstimate) -> None:
    estimate.on_applied(6, 2_000, 60.0, is_current=True)
    assert estimate.read(5, 60.0) == 2_000
