"""Runs random schedules of two-phase commit. `two_phase_schedule.py` lists the invariants."""

from __future__ import annotations

import pytest

from tests.golden.two_phase_schedule import Schedule

SEEDS_PER_TEST = 25


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 200, SEEDS_PER_TEST))
def test_random_transaction_schedules_preserve_invariants(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        try:
            Schedule(seed).run()
        except BaseException as error:
            error.add_note(f"seed {seed}: python -m tests.golden.two_phase_schedule {seed}")
            raise
