"""Shrinks a failing run by disabling kinds of faults while the same seed still violates the same invariant.

Disabling a kind changes the schedule, so a kind is dropped only if the new run is seen to fail too.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from .faults import SCENARIOS
from .simulation import Result, simulate

SECONDS_MAX = 60.0
PARTS = ("transactions", "sdk")
"""The workloads that may be disabled as well."""


def minimise(failed: Result, command: Callable[[Result], str]) -> str:
    """Shrink a failure for up to `SECONDS_MAX` seconds. Return a summary and the command that replays it."""
    rule = failed.violations[0].rule
    until = time.perf_counter() + SECONDS_MAX
    smallest = failed
    candidates = [kind for kind in SCENARIOS[failed.scenario] if failed.faults[kind]]
    for kind in (*PARTS, *candidates):
        if time.perf_counter() > until:
            break
        result = simulate(failed.seed, failed.scenario, without=[*smallest.without, kind], tail=0)
        if result.violations and result.violations[0].rule == rule:
            smallest = result
    if smallest is failed:
        return f"shrunk: {failed.scenario} {failed.seed} needs every fault and workload to violate {rule!r}"
    needed = [kind for kind in candidates if kind not in smallest.without]
    left = f"only the faults {', '.join(needed)}" if needed else "none of the scenario's faults"
    return (
        f"shrunk: {failed.scenario} {failed.seed} still violates {rule!r} with {left}\n"
        f"replay: {command(smallest)}"
    )
