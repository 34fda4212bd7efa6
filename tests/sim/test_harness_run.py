"""Tests the seed runner: its reports, its determinism check, and the shrinking of failures."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest

from tests.sim import minimise as minimising
from tests.sim import run
from tests.sim.history import Violation
from tests.sim.named_crash_points import CRASH_POINTS, table
from tests.sim.simulation import Result

TWICE = next(str(number) for number in range(1000) if run.is_rechecked(str(number), "mixed"))
ONCE = next(str(number) for number in range(1000) if not run.is_rechecked(str(number), "mixed"))


def _result(seed: str = "1", *rules: str, without: Sequence[str] = (), **faults: int) -> Result:
    violations = [Violation(rule, "…") for rule in rules]
    return Result(seed, "mixed", tuple(without), "abc", 10.0, violations=violations, faults=Counter(faults))


def test_trace_that_differs_in_another_process_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "simulate", lambda seed, scenario: _result(seed))
    monkeypatch.setattr(run, "hash_in_subprocess", lambda *_: "another")
    assert [violation.rule for violation in run.run_one(("mixed", TWICE)).violations] == [
        "runs are deterministic"
    ]
    assert run.run_one(("mixed", ONCE)).ok


def test_about_one_run_in_twenty_is_repeated() -> None:
    assert 20 < sum(run.is_rechecked(f"fresh.{number}", "mixed") for number in range(1000)) < 90


def test_run_report_has_the_command_that_replays_it() -> None:
    shown = run.report(_result("17", "linearizability", without=["kill", "pause"]), tail=0)
    assert "linearizability" in shown
    assert shown.endswith("make sim-replay SCENARIO=mixed SEED=17 WITHOUT='kill,pause'")


def test_run_report_shows_what_led_to_the_violation() -> None:
    """The report shows the events before the violation, and not just the last events of the run."""
    failed = _result("17", "linearizability")
    lines = [f"{number}." if number != 100 else "- VIOLATION linearizability" for number in range(200)]
    failed.tail = "\n".join(["time  event", *lines])
    shown = run.report(failed, tail=12).splitlines()
    assert shown[2:-1] == ["time  event", *lines[91:103]]


def test_summary_counts_seeds_failures_and_unreached_crash_points() -> None:
    total = run.Total()
    total.add(_result("1"))
    failed = _result("2", "progress", kill=3)
    failed.visits[CRASH_POINTS[0]] = 7
    failed.crashes[CRASH_POINTS[0]] = 1
    total.add(failed)
    shown = total.summary()
    assert shown.startswith("2 seeds, 1 failed; 20 s simulated")
    assert f"crashed at 1 of {len(CRASH_POINTS)} points" in shown
    assert CRASH_POINTS[0] not in shown
    assert CRASH_POINTS[1] in shown
    assert f"{CRASH_POINTS[0]} " in table(total.visits, total.crashes)


def test_run_many_stops_at_the_first_failure_without_keep_going(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "run_one", _fail_odd)
    tasks = [("mixed", str(number)) for number in range(6)]
    assert run.run_many(tasks, 1, 1e12, keep_going=False, tail=0).runs == 2
    assert len(run.run_many(tasks, 1, 1e12, keep_going=True, tail=0).failed) == 3


def test_run_many_stops_when_the_seeds_have_used_the_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "run_one", _use_a_cpu_minute)
    tasks = [("mixed", str(number)) for number in range(6)]
    total = run.run_many(tasks, 1, 1e12, keep_going=True, tail=0, cpu_s_max=150)
    assert total.runs == 3
    assert "CPU time of the seeds: 3.0 minutes" in total.summary()


def _use_a_cpu_minute(task: tuple[str, str]) -> Result:
    result = _result(task[1])
    result.cpu_s = 60.0
    return result


def _fail_odd(task: tuple[str, str]) -> Result:
    return _result(task[1], *(["progress"] if int(task[1]) % 2 else []))


def test_minimise_leaves_out_what_the_failure_does_not_need(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fault kind is dropped only if the run still violates the same rule without it."""

    def simulate(seed: str, scenario: str, *, without: Sequence[str], tail: int) -> Result:
        broken = "progress" if "isolate" in without else "linearizability"
        return _result(seed, *([] if "kill" in without else [broken]), without=without)

    monkeypatch.setattr(minimising, "simulate", simulate)
    shown = minimising.minimise(_result("5", "linearizability", kill=1, pause=2, isolate=3), run.command)
    assert "WITHOUT='transactions,sdk,pause'" in shown
    assert "only the faults kill, isolate" in shown


def test_minimise_reports_a_failure_that_cannot_be_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    passing: Any = lambda seed, scenario, **_: _result(seed)  # noqa: E731
    monkeypatch.setattr(minimising, "simulate", passing)
    assert "needs every fault" in minimising.minimise(_result("5", "linearizability", kill=1), run.command)
