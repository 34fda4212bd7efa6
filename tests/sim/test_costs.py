"""Tests that the work of a request is what tests/sim/costs.json says."""

from __future__ import annotations

import json

import pytest

from tests.sim import costs


@pytest.mark.interpreted
@pytest.mark.parametrize("name", costs.WORKLOADS)
def test_request_costs_what_is_recorded(name: str) -> None:
    changes = costs.changes(json.loads(costs.FILE.read_text())[name], costs.measure(costs.WORKLOADS[name]))
    assert not changes, f"{'; '.join(changes)}. If that is intended, run: python -m tests.sim.costs --write"


def test_growth_by_more_than_the_tolerance_is_reported() -> None:
    assert not costs.changes({"syncs": 1.0}, {"syncs": 1.04})
    assert costs.changes({"syncs": 1.0}, {"syncs": 1.06})
    assert costs.changes({"syncs": 0.0}, {"syncs": 0.02})
