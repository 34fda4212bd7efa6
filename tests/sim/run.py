"""The simulator's command line: runs many seeds in parallel, or replays one.

Run seeds with `python -m tests.sim.run --seeds 100`, and replay one with `--scenario mixed --seed 42`. To
verify determinism, one run in twenty is repeated in another process with a different PYTHONHASHSEED.
"""

from __future__ import annotations

import argparse
import itertools
import math
import multiprocessing
import os
import secrets
import subprocess
import sys
import time
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from .faults import SCENARIOS
from .history import Violation
from .minimise import minimise
from .named_crash_points import CRASH_POINTS, table
from .simulation import BUSY, FOLLOW, SPLIT, Result, simulate
from .trace import window

ROOT = Path(__file__).parents[2]
RECHECKED_OF = 20
"""One in this many runs is repeated to verify determinism."""
PROGRESS_S = 10.0
NEVER_SHOWN_MAX = 20
"""The maximum number of unreached crash points that the summary lists."""


@dataclass
class Total:
    """The totals over all runs."""

    runs: int = 0
    failed: list[Result] = field(default_factory=list)
    rechecked: int = 0
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    operations: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    visits: Counter[str] = field(default_factory=Counter)
    crashes: Counter[str] = field(default_factory=Counter)
    started: float = field(default_factory=time.perf_counter)
    replayed_s: float = 0.0
    """The real time of runs that had finished before these totals were created."""

    def add(self, result: Result) -> None:
        """Add the result of one run."""
        self.runs += 1
        self.rechecked += is_rechecked(result.seed, result.scenario)
        self.simulated_s += result.simulated_s
        self.cpu_s += result.cpu_s
        for mine, other in (
            (self.operations, result.operations),
            (self.faults, result.faults),
            (self.counts, result.counts),
            (self.visits, result.visits),
            (self.crashes, result.crashes),
        ):
            mine.update(other)
        if not result.ok:
            self.failed.append(result)

    def progress(self) -> str:
        """Return a one-line progress report."""
        real = time.perf_counter() - self.started + self.replayed_s
        return (
            f"{self.runs} seeds, {len(self.failed)} failed; "
            f"{self.simulated_s:,.0f} s simulated in {real:,.0f} s "
            f"({self.simulated_s / max(real, 1e-9):.1f}x); {sum(self.operations.values()):,} operations, "
            f"{sum(self.faults.values()):,} faults; "
            f"crashed at {sum(map(bool, self.crashes.values()))} of {len(CRASH_POINTS)} points"
        )

    def summary(self) -> str:
        """Return the multi-line summary."""
        never = [name for name in CRASH_POINTS if not self.visits[name]]
        some = (
            f", and {len(never) - NEVER_SHOWN_MAX} more (--crash-points shows all)"
            if len(never) > NEVER_SHOWN_MAX
            else ""
        )
        lines = [
            self.progress(),
            f"CPU time of the seeds: {self.cpu_s / 60:,.1f} minutes, without the determinism checks",
            f"operations per CPU second: {self.operations.total() / max(self.cpu_s, 1e-9):,.1f}",
            f"determinism checks: {self.rechecked}",
            f"operations: {_show(self.operations)}",
            f"faults: {_show(self.faults)}",
            f"events: {_show(self.counts)}",
            f"crash points never reached: {', '.join(never[:NEVER_SHOWN_MAX]) or 'none'}{some}",
        ]
        return "\n".join(lines)


def _show(counter: Counter[str]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in counter.most_common()) or "none"


def is_rechecked(seed: str, scenario: str) -> bool:
    """Return True if this run is repeated to verify determinism."""
    return zlib.crc32(f"{scenario}/{seed}".encode()) % RECHECKED_OF == 0


def hash_in_subprocess(seed: str, scenario: str, hash_seed: int) -> str:
    """Repeat a run in a new process with the given PYTHONHASHSEED, and return its trace hash."""
    code = f"from tests.sim.simulation import simulate; print(simulate({seed!r}, {scenario!r}).trace_hash)"
    environment = {
        **os.environ,
        "PYTHONHASHSEED": str(hash_seed),
        "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "client"))),
    }
    process = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, env=environment, capture_output=True, text=True, check=True
    )
    return process.stdout.strip()


def run_one(task: tuple[str, str]) -> Result:
    """Run one (scenario, seed) pair, and verify its determinism if it is selected for that."""
    scenario, seed = task
    result = simulate(seed, scenario)
    if is_rechecked(seed, scenario):
        other = hash_in_subprocess(seed, scenario, zlib.crc32(seed.encode()))
        if other != result.trace_hash:
            message = (
                f"trace {result.trace_hash} here, {other} in another process under another PYTHONHASHSEED"
            )
            result.violations.append(Violation("runs are deterministic", message))
    return result


def command(result: Result) -> str:
    """Return the command that replays a run."""
    without = f" WITHOUT='{','.join(result.without)}'" if result.without else ""
    return f"make sim-replay SCENARIO={result.scenario} SEED={result.seed}{without}"


def report(result: Result, tail: int) -> str:
    """Format a failure with the end of its trace and the replay command."""
    lines = [f"FAILED: {result.scenario} {result.seed}"]
    lines += [f"  {str(violation)[:2500]}" for violation in result.violations[:5]]
    if result.limits:
        lines.append(
            "  shrunk limits: " + ", ".join(f"{name}={value}" for name, value in result.limits.items())
        )
    head, *events = result.tail.splitlines() or [""]
    lines += [head, *events[window(events, tail)]] if tail and events else []
    return "\n".join([*lines, f"replay: {command(result)}"])


def _tasks(scenarios: list[str], names: Iterable[str]) -> Iterator[tuple[str, str]]:
    return zip(itertools.cycle(scenarios), names, strict=False)


def run_many(
    tasks: Iterable[tuple[str, str]],
    jobs: int,
    until: float,
    *,
    keep_going: bool,
    tail: int,
    cpu_s_max: float = math.inf,
) -> Total:
    """Run tasks until all are done, `until` or `cpu_s_max` is reached, or one fails without `keep_going`."""
    total = Total()
    reported_at = time.perf_counter()
    live = sys.stderr.isatty()
    # Workers must inherit this process's modules, and since Python 3.14 the default start method is not fork.
    with multiprocessing.get_context("fork").Pool(jobs, maxtasksperchild=20) as pool:
        in_flight: list[multiprocessing.pool.AsyncResult[Result]] = []
        waiting = iter(tasks)
        stopping = False
        while True:
            while not stopping and len(in_flight) < jobs:
                has_time = time.perf_counter() < until and total.cpu_s < cpu_s_max
                task = next(waiting, None) if has_time else None
                if task is None:
                    stopping = True
                else:
                    in_flight.append(pool.apply_async(run_one, (task,)))
            if not in_flight:
                break
            in_flight[0].wait(0.2 if len(in_flight) > 1 else 1.0)
            done = [pending for pending in in_flight if pending.ready()]
            for finished in done:
                in_flight.remove(finished)
                result = finished.get()
                total.add(result)
                if not result.ok:
                    print(("\n" if live else "") + report(result, tail), flush=True)
                    stopping = stopping or not keep_going
            if live or (done and time.perf_counter() - reported_at > PROGRESS_S):
                reported_at = time.perf_counter()
                print(
                    f"\r\x1b[K{total.progress()}" if live else total.progress(),
                    end="" if live else "\n",
                    file=sys.stderr,
                )
    if live:
        print(file=sys.stderr)
    return total


def _replay(arguments: argparse.Namespace) -> int:
    scenario = "mixed" if arguments.scenario == "all" else arguments.scenario
    without = [kind.strip() for kind in arguments.without.split(",") if kind.strip()]
    if arguments.trace:
        with open(arguments.trace, "w") as sink:
            result = simulate(arguments.seed, scenario, sink=sink, without=without)
    else:
        result = simulate(arguments.seed, scenario, tail=arguments.tail, without=without)
    print(f"{scenario} {arguments.seed}: trace hash {result.trace_hash}")
    if not result.ok:
        print(report(result, arguments.tail))
    total = Total(replayed_s=result.real_s)
    total.add(result)
    print(total.summary())
    return not result.ok


def main() -> int:
    """Run the command line and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.run", description=__doc__)
    parser.add_argument("--seeds", type=int, default=50, help="number of seeds to run (default: 50)")
    parser.add_argument("--minutes", type=float, help="run for this long instead of a fixed number of seeds")
    parser.add_argument("--cpu-minutes", type=float, help="run until the seeds have used this much CPU time")
    parser.add_argument(
        "--first", type=int, help="use consecutive seeds from this number instead of fresh random ones"
    )
    parser.add_argument("--scenario", choices=[*SCENARIOS, "all"], default="all")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="number of processes (default: one per core)"
    )
    parser.add_argument("--splits", action="store_true", help="split the shards in every run, not in half")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first failure")
    parser.add_argument(
        "--tail", type=int, default=60, help="number of trace lines to show for a failure (default: 60)"
    )
    parser.add_argument(
        "--crash-points", action="store_true", help="print how often each crash point was reached"
    )
    parser.add_argument("--seed", help="replay this seed")
    parser.add_argument(
        "--without", default="", help="with --seed: fault kinds or workloads (transactions, sdk) to disable"
    )
    parser.add_argument("--trace", help="with --seed: write the whole trace to this file")
    arguments = parser.parse_args()
    if arguments.seed is not None:
        return _replay(arguments)
    fresh = secrets.token_hex(3)
    prefixes = [
        busy + split + follow + fresh
        for busy in ("", BUSY)
        for split in ("", SPLIT)[arguments.splits :]
        for follow in ("", FOLLOW)
    ]
    numbers = itertools.count(0 if arguments.first is None else arguments.first)
    names = (
        str(number) if arguments.first is not None else secrets.choice(prefixes) + f".{number}"
        for number in numbers
    )
    until = time.perf_counter() + (arguments.minutes * 60 if arguments.minutes else 1e9)
    scenarios = list(SCENARIOS) if arguments.scenario == "all" else [arguments.scenario]
    is_timed = arguments.minutes or arguments.cpu_minutes
    tasks = _tasks(scenarios, names if is_timed else itertools.islice(names, arguments.seeds))
    cpu_s_max = 60 * (arguments.cpu_minutes or math.inf)
    total = run_many(
        tasks,
        arguments.jobs,
        until,
        keep_going=arguments.keep_going,
        tail=arguments.tail,
        cpu_s_max=cpu_s_max,
    )
    if arguments.crash_points:
        print(table(total.visits, total.crashes))
    print(total.summary())
    if total.failed:
        print(minimise(total.failed[0], command))
    return bool(total.failed)


if __name__ == "__main__":
    sys.exit(main())
