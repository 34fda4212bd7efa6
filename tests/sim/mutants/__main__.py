"""Run the simulator against each mutant, and report which mutants were killed and which survived."""

from __future__ import annotations

import argparse
import asyncio
import math
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from . import directed, seeds, turn
from .catalog import MUTANTS, find
from .mutant import Mutant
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
    """Run the mutants, and return 1 if too many survived or a directed test did not kill its mutant."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants", description=__doc__)
    parser.add_argument("--only", nargs="+", metavar="NAME", help="run only these mutants")
    parser.add_argument("--seeds", type=int, default=1000, help="maximum number of seeds per mutant")
    parser.add_argument("--first", type=int, default=1, help="number of the first seed")
    parser.add_argument("--jobs", type=int, default=2, help="number of parallel worker processes")
    parser.add_argument("--fresh", action="store_true", help="do not try the saved seeds first")
    parser.add_argument("--minutes", type=float, default=math.inf, help="start no round after this time")
    parser.add_argument(
        "--progress", type=Path, metavar="FILE", help="save the progress here, and resume from it"
    )
    parser.add_argument(
        "--turn",
        type=int,
        metavar="N",
        help="run the turn of CI for a history of N commits, and change no file",
    )
    arguments = parser.parse_args()
    if arguments.turn is not None:
        return not turn.passes(turn.mutants_of(arguments.turn), arguments.jobs)
    try:
        mutants = [find(name) for name in arguments.only] if arguments.only else MUTANTS
    except KeyError as error:
        parser.error(error.args[0])
    ends_at = time.monotonic() + 60 * arguments.minutes
    tests = directed.load()
    kills = {m.name: directed.kills(m.name, tests[m.name]) for m in mutants if m.name in tests}
    runner = _run_seeds(mutants, arguments, ends_at)
    for run in runner.runs:
        for note in run.notes[:3]:
            print(f"{run.mutant.name}: {note}", file=sys.stderr)
    print(table(runner.runs))
    killed = len(mutants) - len(runner.survivors)
    print(f"{killed} of {len(mutants)} mutants killed by seeds ({100 * killed / len(mutants):.1f} %)")
    minutes = sum(run.seconds for run in runner.runs) / 60
    print(
        f"{sum(run.tried for run in runner.runs):,} seeds in {minutes:.1f} minutes, summed over the workers"
    )
    if tried := [run.tried for run in runner.survivors]:
        print(f"the survivors have had {min(tried)} to {max(tried)} of their {arguments.seeds} seeds")
    print(f"{sum(kills.values())} of {len(kills)} directed tests killed their mutants")
    if alive := [run.mutant.name for run in runner.survivors if not kills.get(run.mutant.name)]:
        print(f"killed by neither: {' '.join(alive)}; try more seeds, or see docs/mutants.md")
    return killed / len(mutants) < KILL_RATE_MIN or not all(kills.values())


def _run_seeds(mutants: Sequence[Mutant], arguments: argparse.Namespace, ends_at: float) -> MutantRunner:
    """Run seeds until the monotonic time `ends_at`, and save the kills after every round."""
    saved = seeds.load()
    runner = MutantRunner(
        mutants, {} if arguments.fresh else saved, seeds=arguments.seeds, first=arguments.first
    )
    if arguments.progress and arguments.progress.exists():
        runner.resume(arguments.progress)

    def save() -> None:
        latest = saved | {run.mutant.name: run.killed_by for run in runner.runs if run.killed_by}
        seeds.save({mutant.name: latest[mutant.name] for mutant in MUTANTS if mutant.name in latest})
        if arguments.progress:
            runner.save(arguments.progress)

    try:
        asyncio.run(runner.run(arguments.jobs, until=lambda: time.monotonic() >= ends_at, on_round=save))
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
    return runner


if __name__ == "__main__":
    sys.exit(main())
