"""Searches all schedules of the commit protocol's model with Spin. `pytest -s` prints what each one finds."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.programs import program

MODEL = Path(__file__).with_name("two_phase_commit.pml")
DEPTH_MAX = 10_000
MEMORY_MIB_MAX = 1024

NO_EVICTION = "EVICT_RESULTS=0 EVICT_OUTCOMES=0"


class IncompleteSearch(Exception):
    """Spin has stopped before it had visited all states, so the search proves nothing."""


class Result(NamedTuple):
    """The result of a search. If a property is violated, `schedule` lists the steps that lead there."""

    states: int
    violated: str | None = None
    schedule: str = ""


def search(
    directory: Path,
    options: str,
    *,
    is_large: bool = False,
    depth_max: int = DEPTH_MAX,
    memory_mib_max: int = MEMORY_MIB_MAX,
) -> Result:
    """Visit the model's states until one violates a property, or none is left.

    Args:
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
    shutil.copy(MODEL, directory)
    run(*spin, "-a", MODEL.name)
    # Every step uses shared state, so partial order reduction would save nothing. Compressing the states
    # would save little memory.
    run(*compiler, "-DSAFETY", "-DNOREDUCE", "-DNOCOMP", f"-DMEMLIM={memory_mib_max}", "-o", "pan", "pan.c")
    # The model checks its end states itself, so -E turns off Spin's search for blocked processes.
    report = run("./pan", "-E", "-n", f"-m{depth_max}", "-w23" if is_large else "-w19")

    stored = re.search(r"(\d+) states, stored", report)
    states = int(stored[1]) if stored else 0
    if "assertion violated" in report:
        replay = run(*spin, "-t", "-T", "-B", MODEL.name)
        schedule, violated = re.findall(r"(.*?)^violated: (\w+)", replay, re.DOTALL | re.MULTILINE)[0]
        print(f"\n{options}: this schedule violates {violated}:\n{schedule}")
        return Result(states, violated, schedule)
    # The verifier exits with 0 and reports no errors even if it has reached a limit.
    if not states or "errors: 0" not in report or re.search("not completed|too small|MEMLIM", report):
        raise IncompleteSearch(f"the search with {options} is incomplete; lower its bounds:\n{report}")
    print(f"\n{options}: {states:,} states")
    return Result(states)


@pytest.mark.parametrize(
    ("options", "is_large"),
    [
        ("SHARDS=2 ATTEMPTS=2 PUTS=1", True),
        ("SHARDS=3 ATTEMPTS=1", False),
        (f"SHARDS=2 ATTEMPTS=3 PUTS=0 {NO_EVICTION}", False),
    ],
)
def test_no_schedule_violates_a_guarantee(tmp_path: Path, options: str, is_large: bool) -> None:
    """Invariants 9, 10 and 12."""
    result = search(tmp_path, options, is_large=is_large)
    assert result.violated is None, result.schedule


def test_old_is_new_tells_the_retry_of_a_commit_that_its_comparison_failed(tmp_path: Path) -> None:
    """The old rule ignored `after`, so a recreated session made an executed request look new."""
    result = search(tmp_path, "BUG=OLD_IS_NEW ONLY=MISMATCH_WROTE_NOTHING ATTEMPTS=1 EVICT_OUTCOMES=0")
    assert result.violated == "MISMATCH_WROTE_NOTHING"
    steps = ("answers THEN", "evicts the session\n", "creates its session", "can never hold")
    assert re.search(".*".join(steps), result.schedule, re.DOTALL), result.schedule


@pytest.mark.parametrize(
    ("bug", "violated", "bounds"),
    [
        ("OLD_DECIDE", "REJECTED_IS_NOT_EXECUTED", "EVICT_OUTCOMES=0"),
        ("DECIDE_IGNORES_PREPARED", "REJECTED_IS_NOT_EXECUTED", NO_EVICTION),
        ("SESSION_WITHOUT_AFTER", "AT_MOST_ONCE", "EVICT_OUTCOMES=0"),
        ("PUSH_ABORTS_WITH_ALL_VOTES", "ACKNOWLEDGED_COMMITS", "ATTEMPTS=1"),
        ("PUSH_LOGS_NO_ABORT", "ACKNOWLEDGED_COMMITS", "ATTEMPTS=1"),
        ("ONLY_ANCHOR_PUSHES", "LOCKS_RELEASED", "ATTEMPTS=1"),
        ("ERROR_PROVES_NO_VOTE", "FAILED_ATTEMPT_ABORTS", "ATTEMPTS=1"),
        ("FAILED_MEANS_ABORTED", "VALID_TRANSITIONS", "ATTEMPTS=1"),
        ("FORGET_EARLY", "ATOMICITY", "ATTEMPTS=1"),
        ("EARLY_COMMIT_NOT_KEPT", "ATOMICITY", "ATTEMPTS=1"),
        ("PUSH_IGNORES_EARLY_COMMIT", "ATOMICITY", "ATTEMPTS=1"),
        ("PUSH_RESOLVES_EARLY", "ATOMICITY", "ATTEMPTS=1"),
        ("READ_IGNORES_LOCKS", "REAL_TIME_READS", "ATTEMPTS=1"),
        ("PUT_IGNORES_LOCKS", "ISOLATION", "ATTEMPTS=1"),
    ],
)
def test_search_finds_deliberate_bug(tmp_path: Path, bug: str, violated: str, bounds: str) -> None:
    assert search(tmp_path, f"BUG={bug} ONLY={violated} {bounds}").violated == violated


@pytest.mark.parametrize("violated", ["REJECTION_IS_FINAL", "REFUSED_IS_NOT_EXECUTED"])
def test_definite_error_does_not_cover_other_calls_of_the_request(tmp_path: Path, violated: str) -> None:
    """The SDK therefore raises `OutcomeUnknown` if an earlier call has an unknown outcome."""
    assert search(tmp_path, f"ONLY={violated} PUTS=0 {NO_EVICTION}").violated == violated


def test_late_push_may_ask_a_shard_to_abort_what_it_has_committed(tmp_path: Path) -> None:
    """A push treats a commit that the anchor has evicted as an abort, and the shard must ignore that."""
    result = search(tmp_path, "ONLY=RESOLVE_MATCHES_OUTCOME ATTEMPTS=1 PUTS=0 EVICT_RESULTS=0")
    assert result.violated == "RESOLVE_MATCHES_OUTCOME"


def test_search_that_reaches_the_depth_limit_fails(tmp_path: Path) -> None:
    with pytest.raises(IncompleteSearch, match="depth too small"):
        search(tmp_path, f"ATTEMPTS=1 {NO_EVICTION}", depth_max=30)


def test_search_that_reaches_the_memory_limit_fails(tmp_path: Path) -> None:
    with pytest.raises(IncompleteSearch, match="MEMLIM"):
        search(tmp_path, "ATTEMPTS=2", memory_mib_max=8)
