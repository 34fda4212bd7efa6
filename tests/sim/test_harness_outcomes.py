"""Tests the check of the statuses that clients receive for eventual writes during a run."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from tests.sim.history import EventualState, EventualWrite
from tests.sim.outcomes import check_statuses

APPLIED = kv_pb2.OPERATION_STATE_APPLIED
SUPERSEDED = kv_pb2.OPERATION_STATE_SUPERSEDED
SETTLED = kv_pb2.OPERATION_STATE_SETTLED
PENDING = kv_pb2.OPERATION_STATE_PENDING
UNKNOWN = kv_pb2.OPERATION_STATE_UNKNOWN


def _check(reported: int, revision: int, truth: EventualState, lost: bool = False) -> list[Any]:
    answer = kv_pb2.OperationResponse(state=reported, revision=revision, key=b"k")  # type: ignore[arg-type]
    outcome = EventualWrite("0.n1.1.1", b"k", True, truth, 7)
    workload: Any = SimpleNamespace(
        statuses=[(SimpleNamespace(operation_id="0.n1.1.1"), answer)], outcome_of=lambda _: outcome
    )
    world: Any = SimpleNamespace(nodes={"n1": SimpleNamespace(name="n1", lost=lost)}, counts=Counter())
    world.checker = SimpleNamespace(lowered_revisions={})
    return check_statuses(world, workload)


@pytest.mark.parametrize(
    ("reported", "revision", "truth"),
    [
        (APPLIED, 7, EventualState.APPLIED),
        (SUPERSEDED, 7, EventualState.SUPERSEDED),
        (SETTLED, 0, EventualState.APPLIED),
        (PENDING, 0, EventualState.UNKNOWN),
        (UNKNOWN, 0, EventualState.APPLIED),
    ],
)
def test_correct_statuses_pass(reported: int, revision: int, truth: EventualState) -> None:
    """A status may give the exact outcome, say that the write is sequenced, or be undecided."""
    assert not _check(reported, revision, truth)


@pytest.mark.parametrize(
    ("reported", "revision", "truth"),
    [
        (APPLIED, 7, EventualState.SUPERSEDED),
        (APPLIED, 8, EventualState.APPLIED),
        (SUPERSEDED, 7, EventualState.APPLIED),
        (SETTLED, 0, EventualState.UNKNOWN),
    ],
)
def test_wrong_statuses_are_detected(reported: int, revision: int, truth: EventualState) -> None:
    """The status gives the wrong outcome or log index, or claims that an unsequenced write is sequenced."""
    rules = [violation.rule for violation in _check(reported, revision, truth)]
    assert rules == ["a write's reported status matches its outcome"]


def test_writes_of_a_node_that_lost_its_disk_are_not_checked() -> None:
    """Such a node restarts its sequence numbers, so its operation ids are ambiguous."""
    assert not _check(APPLIED, 8, EventualState.APPLIED, lost=True)
