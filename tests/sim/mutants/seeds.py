"""Loads and saves the seed that last killed each mutant. The runner tries that seed first."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from .mutant import ROOT

FILE = ROOT / "tests" / "seeds" / "mutants.txt"
HEADER = "# The seed that last killed each mutant: name, scenario, seed. Written by `make mutants`.\n"


class Seed(NamedTuple):
    """The scenario and seed number that identify one simulation."""

    scenario: str
    number: str


def load() -> dict[str, Seed]:
    """Return the saved seeds by mutant name."""
    lines = FILE.read_text().splitlines() if FILE.exists() else []
    words = [line.split() for line in lines if line and not line.startswith("#")]
    return {name: Seed(scenario, number) for name, scenario, number in words}


def save(seeds: Mapping[str, Seed]) -> None:
    """Replace the file's contents with `seeds`."""
    lines = [f"{name} {seed.scenario} {seed.number}\n" for name, seed in sorted(seeds.items())]
    FILE.write_text(HEADER + "".join(lines))
