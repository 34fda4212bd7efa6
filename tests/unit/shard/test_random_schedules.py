"""Runs random schedules on three and five pure replicas. `random_schedule.py` lists the invariants."""

from __future__ import annotations

import pytest

from tests.unit.shard.random_schedule import Schedule

SEEDS_PER_TEST = 25
REGRESSION_SEEDS = (54, 1720, 3415)
"""Seeds that found bugs: an acknowledged entry after a snapshot marker, and a crashed snapshot receiver."""


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 200, SEEDS_PER_TEST))
def test_random_schedules_preserve_invariants(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        run(seed)


@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_regression_seeds_preserve_invariants(seed: int) -> None:
    run(seed)


def run(seed: int) -> None:
    """Run one schedule. On failure, add the command that replays it to the error."""
    try:
        Schedule(seed).run(800)
    except BaseException as error:
        error.add_note(f"seed {seed}: python -m tests.unit.shard.random_schedule {seed}")
        raise
