"""Run the simulator against each mutant, and report which mutants were killed and which survived."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Sequence

from . import seeds
from .catalog import MUTANTS, find
from .mutant import ROOT
from .runner import MutantRun, MutantRunner

KILL_RATE_MIN = 0.95
"""The fraction of the mutants that must be killed."""


def table(runs: Sequence[MutantRun]) -> str:
    """Return a Markdown table of the seed that killed each mutant, with the survivors last."""
    rows = [("mutant", "killed by", "seeds", "first invariant violated", "seconds")]
    for run in sorted(runs, key=lambda run: (run.killed_by is None, run.tried)):
        outcome = f"{run.killed_by.scenario} {run.killed_by.number}" if run.killed_by else "survived"
        rows.append((run.mutant.name, outcome, str(run.tried), run.rule or "-", f"{run.seconds:.0f}"))
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    lines = [
        "| " + " | ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) + " |"
        for row in rows
    ]
    lines.insert(1, "|" + "|".join("-" * (width + 2) for width in widths) + "|")
    return "\n".join(lines)


def main() -> int:
    """Run the mutants, save the seeds that killed them, and return 1 if too many survived."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants", description=__doc__)
    parser.add_argument("--only", nargs="+", metavar="NAME", help="run only these mutants")
    parser.add_argument("--seeds", type=int, default=1000, help="maximum number of seeds per mutant")
    parser.add_argument("--first", type=int, default=1, help="number of the first seed")
    parser.add_argument("--jobs", type=int, default=2, help="number of parallel worker processes")
    parser.add_argument("--fresh", action="store_true", help="do not try the saved seeds first")
    arguments = parser.parse_args()
    try:
        mutants = [find(name) for name in arguments.only] if arguments.only else MUTANTS
    except KeyError as error:
        parser.error(error.args[0])
    saved = seeds.load()
    runner = MutantRunner(
        mutants, {} if arguments.fresh else saved, seeds=arguments.seeds, first=arguments.first
    )
    try:
        asyncio.run(runner.run(arguments.jobs))
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
    for run in runner.runs:
        for note in run.notes[:3]:
            print(f"{run.mutant.name}: {note}", file=sys.stderr)
    print(table(runner.runs))
    kills = {run.mutant.name: run.killed_by for run in runner.runs if run.killed_by is not None}
    changed = {name: seed for name, seed in kills.items() if saved.get(name) != seed}
    if changed:
        seeds.save(
            {name: seed for name, seed in {**saved, **changed}.items() if name in {m.name for m in MUTANTS}}
        )
        print(f"{seeds.FILE.relative_to(ROOT)}: saved {len(changed)} new seeds")
    kill_rate = len(kills) / len(runner.runs)
    print(f"{len(kills)} of {len(runner.runs)} mutants killed ({100 * kill_rate:.1f} %)")
    return kill_rate < KILL_RATE_MIN


if __name__ == "__main__":
    sys.exit(main())
