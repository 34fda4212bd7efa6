"""Whole nodes through faults: kept seeds, and that a seed decides everything. `make sim-soak` runs new seeds."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest

import kvnode.runtime.driver
from kvclient._async.executor import Executor
from kvnode.config.settings import Log
from kvnode.observability.logging import configure_logging
from tests.sim.run import command, hash_elsewhere
from tests.sim.simulation import Result, simulate
from tests.sim.wire import FAST_PATH

ROOT = Path(__file__).parents[2]
FIRST_TIER = {("members", "x108"), ("backup", "fa8335.1"), ("transactions", "68")}
"""The kept seeds that `make test` runs."""
PURPOSES = {
    ("backup", "fa8335.1"): ("links of the chain", "backups verified, restored and exported"),
    ("access", "9"): (
        "revocations",
        "rights taken away",
        "watch events of tenants",
        "answers checked against the access rules",
    ),
    ("dates", "6"): (FAST_PATH,),
    ("restore", "2"): (
        "restored keys read",
        "watches of a lost cluster resumed",
        "tokens of a lost cluster presented",
    ),
    ("import", "2"): ("keys imported", "sequential puts"),
    ("everything", "2"): (
        "transactions ok",
        "eventual applied",
        "keys expired",
        "contended locks acquired",
        "rights taken away",
        "backups verified, restored and exported",
        "changes of replicas",
        "writes rejected by a full store",
        "restored keys read",
        "cannot be called",
        "partition",
        "store hangs",
    ),
    ("everything", "11"): (
        "contended locks acquired",
        "rights taken away",
        "writes rejected by a full store",
        "keys imported",
        "imports resumed",
        "cannot be called",
        "bridge",
        "disk full",
        "power loss of all",
    ),
    ("addresses", "8"): ("cannot be called", "nodes move"),
}
"""The events and faults that some kept seeds must have. A workload whose requests all fail would pass every check."""
SDK_SEEDS = ("297", "421", "4", "5", "10", "12", "17")
"""Of the scenario `transactions`, with clients that ask through the SDK."""


def _kept() -> list[Any]:
    lines = (ROOT / "tests" / "seeds" / "seeds.txt").read_text().splitlines()
    seeds = [tuple(line.split()[:2]) for line in lines if line and not line.startswith("#")]
    return [pytest.param(*seed, marks=() if seed in FIRST_TIER else pytest.mark.slow) for seed in seeds]


def _demand_ok(result: Result) -> None:
    shown = "\n".join(str(violation)[:2000] for violation in result.violations[:3])
    assert result.ok, f"{shown}\n{result.tail}\nreplay: {command(result)}"


@pytest.mark.parametrize(("scenario", "seed"), _kept())
def test_world_kept_seed_passes_every_check(scenario: str, seed: str) -> None:
    """A schedule that once broke a promise keeps it now."""
    result = simulate(seed, scenario)
    _demand_ok(result)
    happened = result.counts + result.faults
    assert [event for event in PURPOSES.get((scenario, seed), ()) if not happened[event]] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "seed", "has_sdk"), [("crashes", "3", False), ("transactions", "42", True)]
)
def test_world_same_seed_gives_same_trace_under_another_hash_seed(
    scenario: str, seed: str, has_sdk: bool
) -> None:
    """One seed decides all: the trace of a run does not depend on the order of sets, nor on what ran before, nor on the
    SDK's real clock and randomness."""
    here = simulate(seed, scenario)
    _demand_ok(here)
    assert bool(here.counts["SDK operations"]) is has_sdk
    assert hash_elsewhere(seed, scenario, 4711) == here.trace_hash


@pytest.mark.slow
def test_world_trace_does_not_depend_on_how_the_process_logged_before() -> None:
    """What nodes log is part of the trace, whatever level was configured before, and whichever logger was used then."""
    before = simulate("3", "crashes")
    _demand_ok(before)
    configure_logging(Log(level="critical"), node="another", stream=io.BytesIO())
    kvnode.runtime.driver.logger.info("this logger keeps the settings of its first use")
    assert simulate("3", "crashes").trace_hash == before.trace_hash


@pytest.mark.slow
def test_world_sdk_broken_on_purpose_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """A canary: an SDK that gives a write in doubt another request id, and so has it executed twice."""
    on_failure = Executor._on_failure

    def name_anew(self: Any, call: Any, *rest: Any) -> float | None:
        pause = on_failure(self, call, *rest)
        if pause is not None and call.in_doubt and call.executes_once:
            self._request_ids.end(call)
            self._request_ids.begin(call)
        return pause

    monkeypatch.setattr(Executor, "_on_failure", name_anew)
    assert any(not simulate(seed, "transactions").ok for seed in SDK_SEEDS)
