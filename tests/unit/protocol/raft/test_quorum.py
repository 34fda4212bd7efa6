"""Tests of majority quorum arithmetic."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.protocol.raft.quorum import majority, reached_by_majority


@pytest.mark.parametrize(("voters", "expected"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (7, 4)])
def test_majority_is_the_smallest_number_above_half(voters: int, expected: int) -> None:
    assert majority(voters) == expected
    assert 2 * majority(voters) > voters >= 2 * (majority(voters) - 1)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([7], 7),
        ([5, 3], 3),
        ([5, 3, 9], 5),
        ([9, 9, 0], 9),
        ([4, 3, 2, 1], 2),
        ([5, 4, 3, 2, 1], 3),
        ([0, 0, 8], 0),
    ],
)
def test_reached_by_majority_is_the_lower_median(values: list[int], expected: int) -> None:
    assert reached_by_majority(values) == expected


@given(st.lists(st.integers(0, 50), min_size=1, max_size=9))
def test_reached_by_majority_is_the_largest_value_that_a_majority_has_reached(values: list[int]) -> None:
    reached = reached_by_majority(values)
    assert sum(value >= reached for value in values) >= majority(len(values))
    assert sum(value > reached for value in values) < majority(len(values))
