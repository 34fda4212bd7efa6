"""Searches all schedules of the handover of a split with Spin. `pytest -s` prints what each one finds."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from tests.support import spin

search = partial(spin.search, Path(__file__).with_name("split.pml"))


def test_no_schedule_violates_a_guarantee(tmp_path: Path) -> None:
    """Invariant 42."""
    result = search(tmp_path, "", is_large=True)
    assert result.violated is None, result.schedule


@pytest.mark.parametrize(
    "bug",
    [
        "MAJORITY_SUFFICES",
        "NO_LEADER_AMONG_VOTES",
        "FREEZE_IS_NOT_DURABLE",
        "VOTE_WITH_PENDING_WRITE",
        "VOTE_OF_EARLIER_FREEZE",
        "FROZEN_LEADER_PROPOSES",
        "LEASE_WHILE_FROZEN",
        "APPEND_ACROSS_LAYOUTS",
    ],
)
def test_search_finds_deliberate_bug(tmp_path: Path, bug: str) -> None:
    assert search(tmp_path, f"BUG={bug}", is_large=True).violated is not None
