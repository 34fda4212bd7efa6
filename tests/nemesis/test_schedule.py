"""Tests that the fault schedule is deterministic, bounded in time, and covers every kind of fault."""

from __future__ import annotations

import itertools

import pytest

from kvctl.playground.files import REPLICATION_FACTOR

from .kinds import FAULTS
from .nemesis import schedule

NAMES = ("n1", "n2", "n3")


def test_schedule_is_determined_by_the_seed() -> None:
    first, again, other = (schedule(seed, 120, NAMES, list(FAULTS)) for seed in ("1", "1", "2"))
    assert first == again != other


@pytest.mark.parametrize("nodes", [3, 5])
def test_schedule_of_an_hour_has_every_fault_within_its_bounds(nodes: int) -> None:
    """Each fault affects known nodes, lasts at most ten seconds, and starts before the run ends."""
    names = [f"n{number + 1}" for number in range(nodes)]
    planned = schedule("1", 3600, names, list(FAULTS))
    assert {entry.fault.kind for entry in planned} == set(FAULTS)
    for entry in planned:
        assert 0 < entry.at_s < 3600
        assert 0 <= entry.fault.duration_s <= 10
        assert entry.fault.nodes
        assert set(entry.fault.nodes) <= set(names)


@pytest.mark.parametrize("nodes", [3, 4, 5, 7])
@pytest.mark.parametrize(("kind", "keeps_quorum"), [("kill-minority", True), ("wipe-majority", False)])
def test_minority_and_majority_hold_for_every_shard(nodes: int, kind: str, keeps_quorum: bool) -> None:
    """A shard's replicas may be on any of the nodes."""
    names = [f"n{number + 1}" for number in range(nodes)]
    affected = set(schedule("1", 60, names, [kind])[0].fault.nodes)
    for replicas in itertools.combinations(names, REPLICATION_FACTOR):
        intact = set(replicas) - affected
        assert (2 * len(intact) > REPLICATION_FACTOR) is keeps_quorum


def test_schedule_has_overlapping_faults_and_quiet_periods() -> None:
    """Overlaps expose bugs, and quiet periods let the cluster make progress."""
    planned = schedule("1", 3600, NAMES, list(FAULTS))
    ends = [entry.at_s + entry.fault.duration_s for entry in planned]
    assert any(later.at_s < end for end, later in zip(ends, planned[1:], strict=False))
    assert any(later.at_s > end + 2 for end, later in zip(ends, planned[1:], strict=False))


def test_schedule_without_faults_is_empty() -> None:
    """A run without a nemesis is a load test."""
    assert schedule("1", 60, NAMES, []) == []
