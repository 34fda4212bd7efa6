"""Runs the few mutants whose turn it is in CI. Each of them must be killed."""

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
SEEDS_MAX = 25
"""The saved seed and 24 others. Only a mutant that its saved seed no longer kills costs more than one."""


def mutants_of(turn: int) -> list[Mutant]:
    """Return the mutants of a turn. They are spread over the catalog, so that few share a saved seed."""
    return [MUTANTS[(turn % TURNS + step * TURNS) % len(MUTANTS)] for step in range(MUTANTS_PER_TURN)]


def passes(mutants: Sequence[Mutant], jobs: int, workers: Workers | None = None) -> bool:
    """Return True if every directed test kills its mutant, and seeds kill all other mutants."""
    tests = directed.load()
    kills = [directed.kills(mutant.name, tests[mutant.name]) for mutant in mutants if mutant.name in tests]
    others = [mutant for mutant in mutants if mutant.name not in tests]
    # Repeating each seed on the unchanged product would double the cost. Other tests simulate that product.
    runner = MutantRunner(
        others, seeds.load(), seeds=SEEDS_MAX, first=1, checks_unchanged=False, workers=workers
    )
    asyncio.run(runner.run(jobs))
    for run in runner.runs:
        name = run.mutant.name
        if run.killed_by is None:
            print(
                f"FAILED: {name} survived {run.tried} seeds. Name a test that kills it in "
                f"tests/seeds/directed.txt; `python -m tests.sim.mutants.search {name}` looks for one.",
                *run.notes[:3],
                sep="\n  ",
            )
        elif run.tried > 1:
            print(f"{name} needed {run.tried} seeds; `make mutants ONLY={name}` saves the one that kills it")
    print(f"{sum(kills) + len(others) - len(runner.survivors)} of {len(mutants)} mutants killed")
    return all(kills) and not runner.survivors
