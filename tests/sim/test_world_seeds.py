"""Runs a sample of the scenarios, and tests that runs are deterministic. `make sim` runs new seeds."""

from __future__ import annotations

import io
from collections.abc import Iterator
from itertools import count, islice
from typing import Any

import pytest

import kvnode.runtime.driver
from kvclient._async.executor import Executor
from kvnode.config.settings import Log
from kvnode.observability.logging import configure_logging
from tests.sim.run import command, hash_in_subprocess
from tests.sim.simulation import Result, migration_of, simulate
from tests.sim.wire import INLINE_CALLS

SEEDS_MAX = 3
PURPOSES: dict[tuple[str, str], tuple[str, ...]] = {
    ("partitions", "9"): (),
    ("crashes", "1"): (),
    ("lost-disk", "41"): (),
    ("clocks", "53"): (),
    ("transactions", "68"): (),
    ("disks", "3123"): ("disk full",),
    ("mixed", "31c633.7"): (),
    ("bootstrap", "9"): (),
    ("members", "x108"): (),
    ("corruption", "x106"): (),
    ("space", "bd72ec.174"): (),
    ("counters", "7"): (),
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
        "cluster power loss",
    ),
    ("keyspaces", "2"): (
        "keyspace Txn: ok",
        "keyspace native strong write: ok",
        "keyspace history collected",
        "etcd watch responses",
        "etcd progress notifications",
        "deletions in steps",
        "leases deleted in steps",
    ),
    ("keyspace-access", "2"): ("rights taken away", "etcd requests denied", "etcd watch events of tenants"),
    ("keyspace-drops", "2"): ("keyspaces created again", "etcd watches ended by a drop"),
    ("keyspace-restore", "2"): ("keys restored into a keyspace",),
    ("keyspace-space", "1"): ("writes rejected by a full store", "keyspace history collected"),
    ("hostile-tenant", "1"): (
        "request ids replayed",
        "retries after an eviction",
        "reservations that outlived a replay",
        "requests at a limit",
    ),
    ("divergence", "4"): ("windows from live segments", "retained windows of another leader"),
    ("write-order", "1"): ("watch events checked against real time",),
    ("owners", "1"): ("keys checked for lost eventual writes",),
    ("program-order", "1"): ("keys checked for program order",),
    ("recovery", "1"): ("commits interrupted: decision", "commits interrupted: resolutions"),
    ("split-votes", "1"): ("votes are delayed",),
    ("stranded-writes", "1"): ("superseded", "changes of replicas"),
    ("resumes", "1"): ("watches interrupted in a snapshot or after a tentative event",),
    ("addresses", "8"): ("inbound calls blocked", "addresses change"),
    ("crashes", "split-1"): ("splits",),
    ("transactions", "split-1"): ("splits", "transactions ok"),
    ("everything", "split-1"): ("splits", "eventual applied", "keys expired"),
    ("transactions", "split-follow-1"): ("splits", "deltas compared"),
    ("keyspace-drops", "follow-1"): ("deltas compared",),
    ("keyspaces", "split-1"): ("splits", "etcd watch responses"),
}
"""A seed for each scenario, and the events and faults that it should produce, since a workload that always
fails checks nothing. `everything` has two seeds without a split, because a run has a restore or an import.
"""
SDK_SEEDS = ("297", "421", "4", "5", "10", "12", "17")
"""Seeds of the `transactions` scenario whose clients use the SDK."""


def _seeds_like(scenario: str, first: str) -> Iterator[str]:
    """Yield the first seed, and then others with the same kind of migration."""
    yield first
    for number in count(1):
        seed = f"{first}.{number}"
        if migration_of(scenario, seed) == migration_of(scenario, first):
            yield seed


def _assert_ok(result: Result) -> None:
    shown = "\n".join(str(violation)[:2000] for violation in result.violations[:3])
    assert result.ok, f"{shown}\n{result.tail}\nreplay: {command(result)}"


@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "first"), PURPOSES)
def test_scenario_passes_every_check_and_produces_its_events(scenario: str, first: str) -> None:
    """Any change can alter a seed's schedule, so further seeds may supply the events that are missing."""
    missing = list(PURPOSES[scenario, first])
    for seed in islice(_seeds_like(scenario, first), SEEDS_MAX):
        result = simulate(seed, scenario)
        _assert_ok(result)
        happened = result.counts + result.faults
        missing = [event for event in missing if not happened[event]]
        if not missing:
            return
    pytest.fail(
        f"{SEEDS_MAX} seeds of {scenario} did not produce {missing}; repair the workload or change the seed"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "seed", "has_sdk"),
    [("crashes", "3", False), ("transactions", "42", True), ("lost-acks", "busy-1", True)],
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
            self.request_ids.end(call)
            self.request_ids.begin(call)
        return pause

    monkeypatch.setattr(Executor, "_on_failure", retry_with_new_id)
    assert any(not simulate(seed, "transactions").ok for seed in SDK_SEEDS)
