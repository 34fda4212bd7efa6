"""Searches all schedules of a Promela model with Spin."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.support.programs import program

DEPTH_MAX = 10_000
MEMORY_MIB_MAX = 1024


class IncompleteSearch(Exception):
    """Spin has stopped before it had visited all states, so the search proves nothing."""


class Result(NamedTuple):
    """The result of a search. If a property is violated, `schedule` lists the steps that lead there."""

    states: int
    violated: str | None = None
    schedule: str = ""


def search(
    model: Path,
    directory: Path,
    options: str,
    *,
    is_large: bool = False,
    depth_max: int = DEPTH_MAX,
    memory_mib_max: int = MEMORY_MIB_MAX,
) -> Result:
    """Visit the model's states until one violates a property, or none is left.

    Args:
        model: The Promela file.
        directory: Receives the files that Spin generates.
        options: The model's options, as NAME=VALUE with spaces between them.
        is_large: Optimize the verifier, which takes longer than a small search.
        depth_max: The limit on the steps of one schedule.
        memory_mib_max: The limit on the verifier's memory.

    Raises:
        IncompleteSearch: The search has reached a limit, or has failed for another reason.
    """

    def run(*command: str) -> str:
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True)
        assert done.returncode == 0, f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}"
        return done.stdout

    spin = [program("spin"), *(f"-D{option}" for option in options.split())]
    compiler = [program("cc"), "-w", "-O1" if is_large else "-O0"]
    shutil.copy(model, directory)
    run(*spin, "-a", model.name)
    # Every step uses shared state, so partial order reduction would save nothing. Compressing the states
    # would save little memory.
    run(*compiler, "-DSAFETY", "-DNOREDUCE", "-DNOCOMP", f"-DMEMLIM={memory_mib_max}", "-o", "pan", "pan.c")
    # The model checks its end states itself, so -E turns off Spin's search for blocked processes.
    report = run("./pan", "-E", "-n", f"-m{depth_max}", "-w23" if is_large else "-w19")

    stored = re.search(r"(\d+) states, stored", report)
    states = int(stored[1]) if stored else 0
    if "assertion violated" in report:
        replay = run(*spin, "-t", "-T", "-B", model.name)
        schedule, violated = re.findall(r"(.*?)^violated: (\w+)", replay, re.DOTALL | re.MULTILINE)[0]
        print(f"\n{options}: this schedule violates {violated}:\n{schedule}")
        return Result(states, violated, schedule)
    # The verifier exits with 0 and reports no errors even if it has reached a limit.
    if not states or "errors: 0" not in report or re.search("not completed|too small|MEMLIM", report):
        raise IncompleteSearch(f"the search with {options} is incomplete; lower its bounds:\n{report}")
    print(f"\n{options}: {states:,} states")
    return Result(states)
