"""Runs a seed with all checks and prints what they have observed, so that two builds can be compared.

`python -P -m tests.sim.observations SCENARIO SEED [--without-syncs]` prints one JSON object.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest.mock import patch

from kvnode.node import Node
from tests.support.compilation import IS_COMPILED

from .compiled import HOOKED
from .disk import SimulatedDisk
from .invariant_checker import InvariantChecker
from .simulation import simulate
from .world import World


def _hooked_objects(node: Node) -> Iterator[object]:
    yield node.core.wal
    yield node.serving.local.read_indexes
    yield node.serving.two_phase.pushes.leaders
    for replica in node.replicas.values():
        yield from (replica, replica.raft, replica.proposals, replica.lease_clock)
        machine = replica.machine
        yield from (
            machine,
            machine.events,
            machine.eventual,
            machine._prepared,
            machine._results,
            machine._writer,
        )


def _record_counts(check: object) -> Iterator[tuple[str, int]]:
    """Yield the size of each table of a check, and of the checks that it contains."""
    for name in dir(check):
        value = getattr(check, name)
        if name.startswith("__") or isinstance(value, World):
            continue
        if isinstance(value, dict | set):
            yield f"{type(check).__name__}.{name}", len(value)
        elif type(value).__module__.startswith("tests.sim.") and not callable(value):
            yield from _record_counts(value)


def observe(scenario: str, seed: str) -> dict[str, Any]:
    """Run a seed, and return its verdict, the calls that passed through each hook, and the checks' counts."""
    calls: Counter[str] = Counter()
    checkers: list[InvariantChecker] = []
    start = Node.start

    def count(name: str, hook: Callable[..., object], *args: object, **options: object) -> object:
        calls[name] += 1
        return hook(*args, **options)

    def start_counting(node: Node) -> None:
        for hooked in _hooked_objects(node):
            kind = type(hooked).__name__
            for name in dict(HOOKED.values())[kind]:
                setattr(hooked, name, partial(count, f"{kind}.{name}", getattr(hooked, name)))
        start(node)

    def new_checker(world: World) -> InvariantChecker:
        checkers.append(InvariantChecker(world))
        return checkers[-1]

    with patch.object(Node, "start", start_counting), patch("tests.sim.world.InvariantChecker", new_checker):
        result = simulate(seed, scenario)
    return {
        "is_compiled": IS_COMPILED,
        "violations": [violation.rule for violation in result.violations],
        "trace": [result.steps, result.trace_hash],
        "calls": calls,
        "records": [dict(_record_counts(checker)) for checker in checkers],
        "counts": result.counts,
        "crash_points": result.visits,
    }


if __name__ == "__main__":
    with patch.object(SimulatedDisk, "sync") if "--without-syncs" in sys.argv else nullcontext():
        print(json.dumps(observe(sys.argv[1], sys.argv[2])))
