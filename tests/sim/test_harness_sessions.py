"""Tests the checks of session guarantees, including the exception for clamped timestamps."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from tests.sim.history import EventualState, EventualWrite
from tests.sim.invariant_checker import InvariantChecker, Timestamps
from tests.sim.session_guarantees import check_read_your_writes, check_writes_follow_reads

FIRST = "0.n1.1.1"
SECOND = "0.n2.1.1"


def _world(stamps: dict[str, Timestamps], clamped_tokens: tuple[str, ...] = ()) -> Any:
    applied = [SimpleNamespace(operation_id=name, hlc=stamped.counted) for name, stamped in stamps.items()]
    checker: Any = SimpleNamespace(
        stamps=stamps,
        coalesced=set(),
        quarantined=set(),
        applied={0: {1: applied}},
        _clamped_tokens=dict.fromkeys(clamped_tokens),
    )
    checker.was_clamped = lambda operation: InvariantChecker.was_clamped(checker, operation)
    return SimpleNamespace(checker=checker, nodes={}, counts=Counter())


def _read(**changes: Any) -> Any:
    defaults = {
        "key": b"p",
        "at": 1.0,
        "expected": 2,
        "seen": 1,
        "tentative": True,
        "node": "n1",
        "revision": 0,
    }
    return SimpleNamespace(**(defaults | changes))


def _workload(read: Any, state: EventualState = EventualState.APPLIED) -> Any:
    writes = [
        SimpleNamespace(
            operation=SimpleNamespace(key=b"p"), number=number, operation_id=name, is_in_token=True
        )
        for number, name in enumerate((FIRST, SECOND), 1)
    ]
    outcome = EventualWrite(SECOND, b"p", True, state, 7)
    return SimpleNamespace(eventual=writes, session_reads=[read], outcome_of=lambda _: outcome)


@pytest.mark.parametrize(
    ("first", "second", "clamped"),
    [
        (Timestamps(10, 10), Timestamps(11, 11), ()),
        (Timestamps(11, 11), Timestamps(10, 10), ()),
        (Timestamps(10, 10), Timestamps(11, 11), (SECOND,)),
    ],
    ids=["earlier timestamp", "later timestamp without clamping", "clamped but still later"],
)
def test_session_that_misses_its_write_is_detected(
    first: Timestamps, second: Timestamps, clamped: tuple[str, ...]
) -> None:
    """A read shows the session's first write although the second was acknowledged."""
    found = check_read_your_writes(_world({FIRST: first, SECOND: second}, clamped), _workload(_read()))
    assert [violation.rule for violation in found] == ["read your writes"]


@pytest.mark.parametrize(
    ("first", "second", "clamped"),
    [(Timestamps(11, 11), Timestamps(11, 11), (SECOND,)), (Timestamps(50, 20), Timestamps(60, 20), ())],
    ids=["session timestamp clamped", "write timestamp clamped"],
)
def test_write_with_a_clamped_timestamp_must_still_be_read(
    first: Timestamps, second: Timestamps, clamped: tuple[str, ...]
) -> None:
    """The second write's timestamp was clamped, so the first write may have the later one."""
    assert check_read_your_writes(_world({FIRST: first, SECOND: second}, clamped), _workload(_read()))


@pytest.mark.parametrize(("clock", "is_found"), [(9, True), (11, False)])
def test_unacknowledged_write_may_win_only_with_a_later_timestamp(clock: int, is_found: bool) -> None:
    """The session token does not cover a write whose response was lost."""
    workload = _workload(_read())
    workload.eventual[0].is_in_token = False
    assert (
        bool(
            check_read_your_writes(
                _world({FIRST: Timestamps(clock, clock), SECOND: Timestamps(10, 10)}), workload
            )
        )
        is is_found
    )


def test_earlier_write_that_overwrites_a_later_one_is_detected() -> None:
    world = _world({FIRST: Timestamps(10, 10), SECOND: Timestamps(11, 11)})
    assert check_read_your_writes(world, _workload(_read(tentative=False, revision=8)))


def test_missed_write_that_was_quarantined_is_counted() -> None:
    world = _world({FIRST: Timestamps(10, 10), SECOND: Timestamps(11, 11)})
    world.checker.quarantined.add(SECOND)
    assert not check_read_your_writes(world, _workload(_read(tentative=False, revision=8)))
    assert world.counts["a session's write was quarantined"] == 1


def test_session_write_older_than_its_read_is_detected() -> None:
    """A session's write must follow what the session has read, unless its timestamp was clamped."""
    workload: Any = SimpleNamespace(following=[(SimpleNamespace(operation_id=SECOND, client="c1"), 12)])
    found = check_writes_follow_reads(_world({SECOND: Timestamps(12, 12)}), workload)
    assert [violation.rule for violation in found] == ["a session's writes follow its reads"]
    assert not check_writes_follow_reads(_world({SECOND: Timestamps(13, 13)}), workload)
    assert not check_writes_follow_reads(_world({SECOND: Timestamps(12, 12)}, (SECOND,)), workload)
