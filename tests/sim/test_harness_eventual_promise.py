"""Tests the checker of the promise of eventual writes on handwritten histories."""

from __future__ import annotations

from typing import Any

import pytest

from tests.sim.eventual_promise import (
    KEEPS_STRONG,
    TAKES_EFFECT,
    Access,
    Action,
    Status,
    beyond_horizon,
    check_promise,
)
from tests.sim.history import Outcome


def eventual(value: str | None, client: str = "a", **facts: Any) -> Access:
    action = Action.DELETE if value is None else Action.PUT
    return Access(client, **{"action": action, "key": "k", **facts}, value=value, operation_id=str(value))


def strong(value: str | None, client: str = "a", **facts: Any) -> Access:
    return eventual(value, client, is_strong=True, **facts)


def get(value: str | None, **facts: Any) -> Access:
    return Access("a", Action.GET, "k", value, **facts)


def final(value: str | None) -> Access:
    return get(value, is_strong=True, is_final=True)


def status(value: str, state: Status = Status.SUPERSEDED) -> Access:
    return Access("", Action.STATUS, "k", state, operation_id=value)


def in_sequence(history: list[Access]) -> list[Access]:
    """Order the accesses one after another, and let them succeed unless they say otherwise."""
    for position, access in enumerate(history):
        access.invoked = 10 * position
        access.answered = access.answered or access.invoked + 1
        if access.outcome is Outcome.PENDING:
            access.outcome = Outcome.OK
    return history


VALID = {
    "takes effect": [strong("1"), eventual("2"), final("2")],
    "is still pending": [strong("1", "b"), eventual("2", "b"), get("1", is_strong=True)],
    "loses to another client": [strong("1", "b"), eventual("2"), status("2"), final("1")],
    "has no token": [strong("1", ""), eventual("2", ""), final("1")],
    "loses to an unknown outcome": [strong("1", outcome=Outcome.UNKNOWN), eventual("2"), final("1")],
    "loses to a concurrent write": [strong("1", answered=15), eventual("2"), final("1")],
    "loses to a later write": [eventual("1"), eventual("2"), status("1"), final("2")],
    "is incremented": [eventual("1"), strong(None, "b", action=Action.INCREMENT), final("2")],
    "is not acknowledged": [eventual("1", outcome=Outcome.UNKNOWN), final(None)],
    "expires": [eventual("1", may_expire=True), final(None)],
    "follows an ambiguous absence": [strong(None, "b"), get(None), eventual("1"), final(None)],
    "is missed by a prefix delete": [eventual("1"), strong(None, action=Action.DELETE_PREFIX), final("1")],
    "overwrites a concurrent write": [eventual("1", answered=15), strong("2", "b"), final("1")],
}
LOST = {
    "own strong read": [strong("1"), eventual("2"), get("1", is_strong=True)],
    "unrelated delete": [eventual("1"), strong(None, "b", key="other"), final(None)],
    "own put": [strong("1"), eventual(None), final("1")],
    "own delete": [strong(None), eventual("1"), final(None)],
    "own prefix delete": [strong(None, action=Action.DELETE_PREFIX), eventual("1"), final(None)],
    "tentative value": [eventual("1", "b"), get("1"), eventual("2"), final("1")],
    "absence": [strong("1"), eventual(None, "b"), get(None, is_strong=True), eventual("2"), final(None)],
    "expiry": [strong("1", may_expire=True), eventual("2"), final(None)],
    "failed write": [strong(None, "b", outcome=Outcome.FAILED), eventual("1"), final(None)],
    "overwritten write": [strong("1", "b"), strong("2"), eventual("3"), status("3")],
    "seen value beside an unseen one": [eventual("1"), eventual("2", "b"), eventual("3"), final("1")],
    "status before the next write": [eventual("1"), status("1"), eventual("2"), final("2")],
    "read after the status": [eventual("1"), status("1", Status.SEQUENCED), get(None, is_strong=True)],
}


@pytest.mark.parametrize("name", VALID)
def test_valid_history_passes(name: str) -> None:
    assert not check_promise(in_sequence(VALID[name]))


@pytest.mark.parametrize("name", LOST)
def test_lost_write_is_detected(name: str) -> None:
    assert [each.rule for each in check_promise(in_sequence(LOST[name]))] == [TAKES_EFFECT]


@pytest.mark.parametrize(("first", "second"), [("1", "2"), ("1", None), (None, "2")])
def test_overwritten_strong_write_is_never_excused(first: str | None, second: str | None) -> None:
    history = in_sequence([eventual(first), strong(second, "b"), final(first)])
    assert [each.rule for each in check_promise(history, [str(first)])] == [KEEPS_STRONG]


def test_horizon_excuses_a_write_only_on_request() -> None:
    history = in_sequence([eventual("1"), status("1", Status.HORIZON), final(None)])
    assert check_promise(history)
    assert not check_promise(history, beyond_horizon(history))
