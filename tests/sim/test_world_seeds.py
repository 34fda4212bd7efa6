"""Runs the saved regression seeds, and tests that runs are deterministic. `make sim-soak` runs new seeds."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest

import kvnode.runtime.driver
from kvclient._async.executor import Executor
from kvnode.config.settings import Log
from kvnode.observability.logging import configure_logging
from tests.sim.run import command, hash_in_subprocess
from tests.sim.simulation import Result, simulate
from tests.sim.wire import INLINE_CALLS

ROOT = Path(__file__).parents[2]
FIRST_TIER = {("members", "x108"), ("backup", "fa8335.1"), ("transactions", "68")}
"""The saved seeds that `make test` runs."""
PURPOSES = {
    ("backup", "fa8335.1"): ("links of the chain", "backups verified, restored and exported"),
    ("access", "9"): (
        "revocations",
        "rights taken away",
        "watch events of tenants",
        "answers checked against the access rules",
    ),
    ("dates", "6"): (INLINE_CALLS,),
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
        "rights taken away",
        "backups verified, restored and exported",
        "changes of replicas",
        "restored keys read",
        "inbound calls blocked",
        "partition",
        "store hangs",
    ),
    ("everything", "11"): (
        "contended locks acquired",
        "rights taken away",
        "writes rejected by a full store",
        "keys imported",
        "imports resumed",
        "bridge",
        "disk full",
        "cluster power loss",
    ),
    ("keyspaces", "2"): (
        "keyspace Txn: ok",
        "keyspace native strong write: ok",
        "keyspace history collected",
        "etcd watch responses",
        "etcd progress notifications",
    ),
    ("keyspace-access", "2"): ("rights taken away", "etcd requests denied", "etcd watch events of tenants"),
    ("keyspace-drops", "2"): ("keyspaces created again", "etcd watches ended by a drop"),
    ("keyspace-restore", "2"): ("keys restored into a keyspace",),
    ("keyspace-space", "1"): ("writes rejected by a full store", "keyspace history collected"),
    ("addresses", "8"): ("inbound calls blocked", "addresses change"),
}
"""The events and faults that some saved seeds must produce, since a workload that always fails checks
nothing.
"""
SDK_SEEDS = ("297", "421", "4", "5", "10", "12", "17")
"""Seeds of the `transactions` scenario whose clients use the SDK."""


def _saved_seeds() -> list[Any]:
    lines = (ROOT / "tests" / "seeds" / "seeds.txt").read_text().splitlines()
    seeds = [tuple(line.split()[:2]) for line in lines if line and not line.startswith("#")]
    return [pytest.param(*seed, marks=() if seed in FIRST_TIER else pytest.mark.slow) for seed in seeds]


def _assert_ok(result: Result) -> None:
    shown = "\n".join(str(violation)[:2000] for violation in result.violations[:3])
    assert result.ok, f"{shown}\n{result.tail}\nreplay: {command(result)}"


@pytest.mark.parametrize(("scenario", "seed"), _saved_seeds())
def test_world_kept_seed_passes_every_check(scenario: str, seed: str) -> None:
    """A schedule that once violated an invariant now passes."""
    result = simulate(seed, scenario)
    _assert_ok(result)
    happened = result.counts + result.faults
    assert [event for event in PURPOSES.get((scenario, seed), ()) if not happened[event]] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "seed", "has_sdk"), [("crashes", "3", False), ("transactions", "42", True)]
)
def test_world_same_seed_gives_same_trace_under_another_hash_seed(
    scenario: str, seed: str, has_sdk: bool
) -> None:
    """A trace does not depend on the order of sets, on earlier runs, or on the real clock and randomness."""
    here = simulate(seed, scenario)
    _assert_ok(here)
    assert bool(here.counts["SDK operations"]) is has_sdk
    assert hash_in_subprocess(seed, scenario, 4711) == here.trace_hash


@pytest.mark.slow
def test_world_trace_does_not_depend_on_how_the_process_logged_before() -> None:
    """Node logs are part of the trace, whatever log level and loggers the process used before."""
    before = simulate("3", "crashes")
    _assert_ok(before)
    configure_logging(Log(level="critical"), node="another", stream=io.BytesIO())
    kvnode.runtime.driver.logger.info("this logger keeps the settings of its first use")
    assert simulate("3", "crashes").trace_hash == before.trace_hash


@pytest.mark.slow
def test_simulator_catches_an_sdk_that_retries_with_a_new_request_id(monkeypatch: pytest.MonkeyPatch) -> None:
    """A canary: retrying an ambiguous write with a new request id executes it twice."""
    on_failure = Executor._on_failure

    def retry_with_new_id(self: Any, call: Any, *rest: Any) -> float | None:
        pause = on_failure(self, call, *rest)
        if pause is not None and call.in_doubt and call.executes_once:
            self._request_ids.end(call)
            self._request_ids.begin(call)
        return pause

    monkeypatch.setattr(Executor, "_on_failure", retry_with_new_id)
    assert any(not simulate(seed, "transactions").ok for seed in SDK_SEEDS)
