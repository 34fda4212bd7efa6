"""Runs the few mutants whose turn it is in CI, and tolerates saved seeds that no longer kill."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence

from . import directed, seeds
from .catalog import MUTANTS
from .mutant import Mutant
from .runner import MutantRunner, Workers

MUTANTS_PER_TURN = 15
TURNS = math.ceil(len(MUTANTS) / MUTANTS_PER_TURN)
SURVIVORS_MAX = 4
SEEDS_MAX = 12
"""If one mutant in 20 survives this many seeds by chance, fewer than one turn in 1,000 fails by chance."""


def mutants_of(turn: int) -> list[Mutant]:
    """Return the mutants of a turn. They are spread over the catalog, so that few share a saved seed."""
    return [MUTANTS[(turn % TURNS + step * TURNS) % len(MUTANTS)] for step in range(MUTANTS_PER_TURN)]


def passes(mutants: Sequence[Mutant], jobs: int, workers: Workers | None = None) -> bool:
    """Return True if every directed test kills its mutant, and seeds kill enough of the other mutants."""
    tests = directed.load()
    kills = [directed.kills(mutant.name, tests[mutant.name]) for mutant in mutants if mutant.name in tests]
    others = [mutant for mutant in mutants if mutant.name not in tests]
    # Repeating each seed on the unchanged product would double the cost. Other tests simulate that product.
    runner = MutantRunner(
        others, seeds.load(), seeds=SEEDS_MAX, first=1, checks_unchanged=False, workers=workers
    )

    def has_enough_kills() -> bool:
        # Each note describes an invalid run. A drifted seed does not explain a mutant that never runs.
        return (
            all(run.tried > len(run.notes) for run in runner.runs) and len(runner.survivors) <= SURVIVORS_MAX
        )

    asyncio.run(runner.run(jobs, until=has_enough_kills))
    for run in runner.survivors:
        name = run.mutant.name
        advice = f"save a new one with `python -m tests.sim.mutants --only {name}`"
        print(f"{name} survived {run.tried} seeds; {advice}", *run.notes[:3], sep="\n  ")
    if not has_enough_kills():
        print(f"FAILED: more than {SURVIVORS_MAX} mutants survived, or one had no valid run; see above")
    print(f"{sum(kills) + len(others) - len(runner.survivors)} of {len(mutants)} mutants killed")
    return all(kills) and has_enough_kills()
