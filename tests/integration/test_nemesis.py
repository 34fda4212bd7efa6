"""A short nemesis run on real nodes, which also tests that the checker detects a violation."""

from __future__ import annotations

import json
from pathlib import Path

from tests.nemesis import check
from tests.nemesis.checker import WORKLOADS
from tests.nemesis.faults import IsolateLeader, Kill, Pause, Restart
from tests.nemesis.run import PROGRESS_OPS, Plan, run
from tests.nemesis.summary import faults, outcomes, summary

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
