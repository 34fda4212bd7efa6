"""Tests of the transition tables for a transaction's state in a participant shard and in the anchor."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.invariant import InvariantViolated
from kvnode.protocol.two_phase_commit.participant import ANCHOR, PARTICIPANT, Event, State, Table, next_state
from kvnode.types import Txn

PREPARE = Event.PREPARE
COMMIT = Event.COMMIT
ABORT = Event.ABORT
KNOWN = (State.INIT, State.PREPARED, State.COMMITTED, State.ABORTED)

TXN = Txn(7, b"\xab")


def after(table: Table, *events: Event) -> State:
    """Return the state that `events` lead to from INIT."""
    state = State.INIT
    for event in events:
        state = next_state(table, state, event, TXN)
    return state


@pytest.mark.parametrize("table", [PARTICIPANT, ANCHOR], ids=["participant", "anchor"])
def test_transition_missing_from_the_table_violates_an_invariant(table: Table) -> None:
    """The node halts instead of guessing, and the error names the transaction."""
    missing = [pair for pair in product(State, Event) if pair not in table]
    assert len(missing) + len(table) == len(State) * len(Event)
    for state, event in missing:
        with pytest.raises(InvariantViolated, match=r"transaction 7\.ab"):
            next_state(table, state, event, TXN)


@pytest.mark.parametrize(
    ("table", "never"),
    [
        (PARTICIPANT, [(State.INIT, COMMIT), (State.COMMITTED, ABORT), (State.ABORTED, COMMIT)]),
        (ANCHOR, []),
    ],
    ids=["participant", "anchor"],
)
def test_tables_omit_only_impossible_transitions(table: Table, never: list[tuple[State, Event]]) -> None:
    """A participant never sees a COMMIT without its vote or a conflicting decision.

    The anchor handles every event.
    """
    assert [pair for pair in product(KNOWN, (PREPARE, COMMIT, ABORT)) if pair not in table] == never
    assert all(state in KNOWN for pair, following in table.items() for state in (pair[0], following))


@pytest.mark.parametrize("table", [PARTICIPANT, ANCHOR], ids=["participant", "anchor"])
@pytest.mark.parametrize(
    ("events", "state"),
    [
        ([PREPARE, COMMIT], State.COMMITTED),
        ([PREPARE, ABORT], State.ABORTED),
        ([ABORT, PREPARE], State.ABORTED),
        ([PREPARE, PREPARE], State.PREPARED),
        ([PREPARE, COMMIT, PREPARE, COMMIT], State.COMMITTED),
        ([PREPARE, ABORT, ABORT, PREPARE], State.ABORTED),
    ],
)
def test_late_or_duplicate_messages_do_not_change_the_state(
    table: Table, events: list[Event], state: State
) -> None:
    assert after(table, *events) is state


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ([PREPARE, COMMIT, ABORT], State.COMMITTED),
        ([PREPARE, ABORT, COMMIT], State.ABORTED),
        ([COMMIT], State.ABORTED),
        ([COMMIT, PREPARE, COMMIT], State.ABORTED),
        ([ABORT, COMMIT], State.ABORTED),
    ],
)
def test_anchor_keeps_its_first_decision(events: list[Event], state: State) -> None:
    """The anchor also never commits a transaction that it has not prepared."""
    assert after(ANCHOR, *events) is state


@given(st.lists(st.sampled_from(Event), max_size=12))
def test_anchor_decision_is_final_under_any_events(events: list[Event]) -> None:
    """COMMITTED also requires an earlier yes vote."""
    state = State.INIT
    decided = None
    voted = False
    for event in events:
        before = state
        state = next_state(ANCHOR, state, event, TXN)
        voted = voted or (before is State.INIT and event is PREPARE)
        if decided is not None:
            assert state is decided
        elif state in (State.COMMITTED, State.ABORTED):
            decided = state
            assert state is State.ABORTED or voted
