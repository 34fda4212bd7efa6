"""A short nemesis run on real nodes, which also tests that the checker detects a violation."""

from __future__ import annotations

import json
from pathlib import Path

from tests.nemesis import check
from tests.nemesis.checker import WORKLOADS, check_history
from tests.nemesis.faults import IsolateLeader, Kill, Pause, Restart
from tests.nemesis.run import PROGRESS_OPS, Plan, run
from tests.nemesis.split import Split, shards_at
from tests.nemesis.summary import faults, killed_processes, outcomes, summary
from tests.sim.history import Outcome

SECONDS = 6.0
KINDS = (Kill.kind, Pause.kind, Restart.kind, IsolateLeader.kind)


async def test_short_nemesis_run_passes_and_checker_detects_falsified_read(tmp_path: Path) -> None:
    """Faults are injected and every workload makes progress. The history fails once one read is altered."""
    plan = Plan(SECONDS, "smoke", tmp_path, faults=KINDS)
    history, failures = await run(plan)
    # The summary of a test run shows only the first line of the message.
    headline = "; ".join(failure.message.partition("\n")[0] for failure in failures)
    assert not failures, "\n".join([headline, *map(str, failures), summary(history)])
    assert sum(faults(history).values()) >= 3, summary(history)
    done = outcomes(history.ops)
    assert {name for name, counts in done.items() if counts["ok"] >= PROGRESS_OPS} == set(WORKLOADS), summary(
        history
    )
    assert check.main([str(plan.history_path)]) == 0
    assert check.main([str(_falsified(plan.history_path))]) == 1


async def test_series_of_kills_reaches_its_count_and_checker_detects_lost_write(tmp_path: Path) -> None:
    history, failures = await run(Plan(0, "kills", tmp_path, shards=1, faults=(), workloads=["set"], kills=5))
    assert not failures, "\n".join(map(str, failures))
    assert killed_processes(history) >= 5
    assert faults(history)["kill-all"]
    added = next(op for op in history.of("set") if op.op == "add" and op.outcome is Outcome.OK)
    last_read = next(op for op in reversed(history.of("set")) if op.op == "read" and op.key == added.key)
    last_read.value.remove(added.value)
    assert [failure.key for failure in check_history(history)] == [added.key + added.value]


async def test_all_workloads_pass_across_a_split(tmp_path: Path) -> None:
    history, failures = await run(Plan(3.0, "split", tmp_path, shards=1, faults=[Split.kind]))
    assert not failures, "\n".join([*map(str, failures), summary(history)])
    assert len(faults(history)) > 1, "no other fault was aimed at the split"
    assert {shards_at(op.revision, 1) for op in history.of("register") if op.revision} >= {1, 2}


def _falsified(path: Path) -> Path:
    """Write a copy of the history in which one strong read returns a stale value, and return its path."""
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    ops = [row for row in rows if row.get("workload") == "register" and row["outcome"] == "ok"]
    old, read = next(
        (old, read)
        for old in ops
        for new in ops
        for read in ops
        if old["op"] == new["op"] == "put" and read["op"] == "get" and read["found"]
        if old["key"] == new["key"] == read["key"]
        and old["answered"] < new["invoked"]
        and new["answered"] < read["invoked"]
    )
    read |= {"value": old["value"], "revision": old["revision"]}
    copy = path.with_name("falsified.jsonl")
    copy.write_text("\n".join(map(json.dumps, rows)) + "\n")
    return copy
