"""Runs simulator seeds in worker processes until each mutant is killed or has used all its seeds.

Each round gives a few seeds to every surviving mutant, so the easy kills come first. A seed kills a mutant
only if the same seed passes on the unchanged product. This module does not import the product.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from asyncio.subprocess import PIPE
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from . import verdict
from .mutant import ROOT, Mutant
from .seeds import Seed

SEEDS_PER_ROUND_MAX = 4
"""The maximum number of seeds per mutant and round. Several seeds share the cost of starting a worker."""
SEED_TIMEOUT_S = 300.0
"""The time limit for one seed. A run that hangs does not count as a kill."""
LINE_MAX = 1 << 22
UNCHANGED = "-"
"""The mutant name that makes a worker run the unchanged product."""

RunSeed = Callable[[Seed], Awaitable[list[verdict.Violation] | None]]
"""A function that runs a seed and returns its violations, or None if the worker hung or died."""
Workers = Callable[[str], AbstractAsyncContextManager[RunSeed]]
"""A function that starts a worker for the mutant with the given name."""


@dataclass
class MutantRun:
    """The progress and result of testing one mutant."""

    mutant: Mutant
    saved: Seed | None
    tried: int = 0
    seconds: float = 0.0
    killed_by: Seed | None = None
    rule: str = ""
    notes: list[str] = field(default_factory=list)
    """The reasons why runs were invalid."""

    def seed(self, first: int) -> Seed:
        """Return the next seed to try: the saved one, then new ones that rotate through the scenarios."""
        if self.saved is not None and self.tried == 0:
            return self.saved
        number = self.tried - (self.saved is not None)
        scenarios = self.mutant.scenarios
        return Seed(scenarios[number % len(scenarios)], f"{self.mutant.seed_prefix}{first + number}")


class MutantRunner:
    """Distributes seeds over the surviving mutants, round by round."""

    def __init__(
        self,
        mutants: Sequence[Mutant],
        saved: Mapping[str, Seed],
        *,
        seeds: int,
        first: int,
        checks_unchanged: bool = True,
        workers: Workers | None = None,
    ) -> None:
        """Prepare to try up to `seeds` seeds per mutant, numbered from `first`.

        Without `checks_unchanged`, a failing seed is not repeated on the unchanged product.
        Tests pass `workers` to replace the worker processes.
        """
        self.runs = [MutantRun(mutant, saved.get(mutant.name)) for mutant in mutants]
        self._seeds = seeds
        self._first = first
        self._start_worker = workers or worker_process
        self._checks_unchanged = checks_unchanged
        self._waiting: deque[MutantRun] = deque()
        self._running = 0
        self._started = time.perf_counter()
        self._passes_unchanged: dict[Seed, bool] = {}

    @property
    def survivors(self) -> list[MutantRun]:
        """The runs whose mutants have not been killed so far."""
        return [run for run in self.runs if run.killed_by is None]

    async def run(
        self,
        jobs: int,
        until: Callable[[], bool] = lambda: False,
        on_round: Callable[[], None] = lambda: None,
    ) -> None:
        """Run `jobs` workers until each mutant is killed or has used all its seeds, or `until()` is true."""
        unfinished = [run for run in self.survivors if run.tried < self._seeds]
        self._waiting.extend(sorted(unfinished, key=lambda run: run.tried))
        await asyncio.gather(*(self._job(until, on_round) for _ in range(jobs)))

    def save(self, file: Path) -> None:
        """Write the progress to a file for `resume`."""
        progress = {run.mutant.name: (run.tried, run.seconds, run.rule, run.killed_by) for run in self.runs}
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(progress))

    def resume(self, file: Path) -> None:
        """Continue from the progress that `save` has written."""
        progress = json.loads(file.read_text())
        for run in self.runs:
            if run.mutant.name in progress:
                run.tried, run.seconds, run.rule, seed = progress[run.mutant.name]
                run.killed_by = Seed(*seed) if seed else None

    async def _job(self, until: Callable[[], bool], on_round: Callable[[], None]) -> None:
        while (self._waiting or self._running) and not until():
            if not self._waiting:
                await asyncio.sleep(0.1)
                continue
            run = self._waiting.popleft()
            self._running += 1
            try:
                await self._run_round(run)
            finally:
                self._running -= 1
            if run.killed_by is None and run.tried < self._seeds:
                self._waiting.append(run)
            self._print_progress(run)
            on_round()

    async def _run_round(self, run: MutantRun) -> None:
        started = time.perf_counter()
        async with self._start_worker(run.mutant.name) as run_seed:
            for _ in range(min(SEEDS_PER_ROUND_MAX, run.tried + 1, self._seeds - run.tried)):
                seed = run.seed(self._first)
                run.tried += 1
                violations = await run_seed(seed)
                if violations is None:
                    run.notes.append(f"{seed.scenario} {seed.number}: the run timed out or the worker died")
                    break
                if reason := verdict.invalid_reason(violations):
                    run.notes.append(f"{seed.scenario} {seed.number}: {reason[:600]}")
                rule = verdict.killing_rule(violations)
                if rule and (not self._checks_unchanged or await self._passes_without(seed)):
                    run.killed_by = seed
                    run.rule = rule
                    break
                if rule:
                    run.notes.append(f"{seed.scenario} {seed.number}: also fails without the mutant")
        run.seconds += time.perf_counter() - started

    async def _passes_without(self, seed: Seed) -> bool:
        if seed not in self._passes_unchanged:
            async with self._start_worker(UNCHANGED) as run_seed:
                self._passes_unchanged[seed] = await run_seed(seed) == []
        return self._passes_unchanged[seed]

    def _print_progress(self, run: MutantRun) -> None:
        killed = sum(run.killed_by is not None for run in self.runs)
        seconds = time.perf_counter() - self._started
        status = (
            f"killed after {run.tried} seeds: {run.rule}" if run.killed_by else f"survived {run.tried} seeds"
        )
        print(
            f"{seconds:7.0f} s  {killed} of {len(self.runs)} killed  {run.mutant.name} {status}",
            file=sys.stderr,
        )


@asynccontextmanager
async def worker_process(name: str) -> AsyncIterator[RunSeed]:
    """Start a worker process for the named mutant, or for the unchanged product if `name` is `UNCHANGED`."""
    # Tearing down a simulation writes noise to stderr, so show it only if the worker dies.
    with tempfile.TemporaryFile() as stderr:
        worker = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "tests.sim.mutants.worker",
            name,
            stdin=PIPE,
            stdout=PIPE,
            stderr=stderr,
            cwd=ROOT,
            limit=LINE_MAX,
        )
        assert worker.stdin is not None
        assert worker.stdout is not None
        to_worker = worker.stdin
        from_worker = worker.stdout

        async def run_seed(seed: Seed) -> list[verdict.Violation] | None:
            try:
                to_worker.write(f"{seed.scenario} {seed.number}\n".encode())
                await to_worker.drain()
                line = await asyncio.wait_for(from_worker.readline(), SEED_TIMEOUT_S)
            except TimeoutError, ConnectionError:
                return None
            return [(rule, message) for rule, message in json.loads(line)["violations"]] if line else None

        try:
            yield run_seed
            if from_worker.at_eof():
                await worker.wait()
                stderr.seek(0)
                print(f"{name}: {stderr.read()[-2000:].decode(errors='replace')}", file=sys.stderr)
        finally:
            if worker.returncode is None:
                worker.kill()
            await worker.wait()
