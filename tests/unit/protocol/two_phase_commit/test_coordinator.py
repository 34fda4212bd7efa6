"""Tests of the two-phase commit coordinator's state machine."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.invariant import InvariantViolated
from kvnode.protocol.two_phase_commit.coordinator import (
    TRANSITIONS,
    Action,
    Coordinator,
    Decide,
    Event,
    Forget,
    Prepare,
    Resolve,
)
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.types import Txn

TXN = Txn(7, b"t")
SHARDS = (1, 2, 5)
ABORTS = tuple(Resolve(shard, False, False, 0) for shard in (1, 5))


def coordinator(*, prepared: bool = False, matched: bool = True) -> Coordinator:
    """Return a coordinator of three shards with shard 2 as the anchor. If `prepared`, all have voted yes."""
    machine = Coordinator(TXN, 2, SHARDS)
    machine.begin()
    if prepared:
        for shard in SHARDS:
            machine.on_yes(shard, matched)
    return machine


def in_state(state: State) -> Coordinator:
    """Return a coordinator in `state`."""
    if state is State.INIT:
        return Coordinator(TXN, 2, SHARDS)
    machine = coordinator(prepared=state not in (State.PREPARING, State.ABORTING, State.ABORTED))
    if state is State.ABORTED:
        machine.on_refused("first")
    elif state is State.ABORTING:
        machine.abandon("first")
    elif state is State.FAILED:
        machine.on_decision_lost()
    elif state in (State.COMMITTING, State.COMMITTED):
        machine.on_decided(True, True, 99)
        for shard in SHARDS if state is State.COMMITTED else ():
            machine.on_resolved(shard)
    assert machine.state is state
    return machine


def test_unanimous_yes_leads_to_decide_resolve_and_forget() -> None:
    """All shards are prepared in parallel.

    The anchor forgets the transaction once all others have resolved it.
    """
    machine = Coordinator(TXN, 2, SHARDS)
    assert machine.begin() == (Prepare(1), Prepare(2), Prepare(5))
    assert (machine.on_yes(5, True), machine.on_yes(1, True), machine.state) == ((), (), State.PREPARING)
    assert machine.on_yes(2, True) == (Decide(True, True),)
    assert machine.on_decided(True, True, 99) == (Resolve(1, True, True, 99), Resolve(5, True, True, 99))
    assert (machine.on_resolved(5), machine.state) == ((), State.COMMITTING)
    assert (machine.on_resolved(1), machine.state) == ((Forget(),), State.COMMITTED)


def test_early_commit_is_forgotten_only_after_the_decision() -> None:
    machine = coordinator()
    machine.on_yes(1, True, 98)
    machine.on_yes(2, True, 98)
    resolves = (Resolve(1, True, True, 99), Resolve(5, True, True, 99))
    assert machine.on_yes(5, True, 99) == (Decide(True, True, 99), *resolves)
    assert (machine.on_resolved(1), machine.on_resolved(5), machine.state) == ((), (), State.PREPARED)
    assert (machine.on_decided(True, True, 99), machine.state) == ((Forget(),), State.COMMITTED)


def test_failed_comparison_on_one_shard_commits_the_else_branch() -> None:
    machine = coordinator()
    machine.on_yes(1, True)
    machine.on_yes(2, False)
    assert machine.on_yes(5, True) == (Decide(True, False),)
    assert machine.on_decided(True, False, 9) == (Resolve(1, True, False, 9), Resolve(5, True, False, 9))


def test_single_shard_transaction_is_forgotten_right_after_its_decision() -> None:
    """The anchor applies its own part with the decision, so no other shard needs to be resolved."""
    machine = Coordinator(TXN, 3, [3])
    machine.begin()
    assert machine.on_yes(3, True) == (Decide(True, True),)
    assert (machine.on_decided(True, True, 9), machine.state) == ((Forget(),), State.COMMITTED)


def test_anchor_that_is_not_a_participant_violates_an_invariant() -> None:
    """A commit needs the anchor's own vote."""
    with pytest.raises(InvariantViolated):
        Coordinator(TXN, 9, SHARDS)


@pytest.mark.parametrize("voted", [(), (1,), (1, 5)])
def test_shard_that_never_votes_aborts_on_every_shard_at_once(voted: tuple[int, ...]) -> None:
    """Shards that have not voted get the abort too, so that its tombstone rejects a late PREPARE."""
    machine = coordinator()
    for shard in voted:
        machine.on_yes(shard, True)
    assert machine.on_refused("locked") == (Decide(False, False), *ABORTS)
    assert (machine.state, machine.reason) == (State.ABORTED, "locked")
    assert (machine.on_refused("again"), machine.on_yes(2, True), machine.reason) == ((), (), "locked")


def test_duplicate_vote_counts_once() -> None:
    machine = coordinator()
    assert [machine.on_yes(1, True) for _ in range(3)] == [(), (), ()]
    assert machine.state is State.PREPARING
    assert [machine.has_voted(shard) for shard in SHARDS] == [True, False, False]


def test_abandoning_aborts_the_other_shards_only_after_the_anchor() -> None:
    """The missing votes may exist, and a push would then commit."""
    machine = coordinator()
    assert (machine.abandon("late"), machine.state) == ((Decide(False, False),), State.ABORTING)
    assert machine.on_decided(False, False, 0) == ABORTS
    assert (machine.state, machine.reason) == (State.ABORTED, "late")


def test_coordinator_that_abandoned_its_attempt_follows_the_commit_of_a_push() -> None:
    """The branch comes from the anchor, because the coordinator lacks a vote."""
    machine = in_state(State.ABORTING)
    assert machine.on_decided(True, False, 9) == (Resolve(1, True, False, 9), Resolve(5, True, False, 9))


def test_abort_of_an_acknowledged_transaction_violates_an_invariant() -> None:
    with pytest.raises(InvariantViolated):
        coordinator(prepared=True).on_decided(False, False, 0)


DECIDING = [State.PREPARED, State.ABORTING]
EVENTS = {
    "yes": (lambda machine: machine.on_yes(1, True), [State.PREPARING]),
    "refused": (lambda machine: machine.on_refused("why"), [State.PREPARING]),
    "abandoned": (lambda machine: machine.abandon("why"), [State.PREPARING]),
    "committed": (lambda machine: machine.on_decided(True, all(machine._matched.values()), 5), DECIDING),
    "aborted": (lambda machine: machine.on_decided(False, False, 0), DECIDING),
    "decision lost": (lambda machine: machine.on_decision_lost(), DECIDING),
    "resolved": (lambda machine: machine.on_resolved(1), [State.COMMITTING]),
}


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("state", State)
def test_late_or_duplicate_event_changes_nothing(event: str, state: State) -> None:
    feed, valid_in = EVENTS[event]
    if state in valid_in:
        return
    machine = in_state(state)
    why = machine.reason
    assert feed(machine) == ()
    assert (machine.state, machine.reason) == (state, why)


def test_beginning_twice_violates_an_invariant() -> None:
    with pytest.raises(InvariantViolated):
        coordinator().begin()


FEEDS = st.lists(
    st.tuples(st.sampled_from(list(EVENTS)), st.sampled_from(SHARDS), st.booleans()), max_size=20
)


def feed(machine: Coordinator, event: str, shard: int, flag: bool, resolving: set[int]) -> tuple[Action, ...]:
    """Deliver one event. A shard reports a resolution only if it was asked to resolve."""
    if event == "yes":
        return machine.on_yes(shard, flag)
    if event == "resolved":
        return machine.on_resolved(shard) if shard in resolving else ()
    if event == "aborted" and machine.state is State.PREPARED:
        return ()  # No anchor aborts a transaction whose coordinator has all votes.
    return EVENTS[event][0](machine)


@given(FEEDS)
def test_coordinator_commits_only_with_unanimous_yes_under_any_events(
    events: list[tuple[str, int, bool]],
) -> None:
    """The coordinator also follows the anchor's decision and the transition table, and forgets only after all
    resolve.
    """
    machine = Coordinator(TXN, 2, SHARDS)
    machine.begin()
    moves = {(before, after) for (before, _), after in TRANSITIONS.items()}
    yes = dict[int, bool]()
    resolved = {2}
    resolving = set[int]()
    anchor_committed = decided = False
    for event, shard, flag in events:
        before = machine.state
        actions = feed(machine, event, shard, flag, resolving)
        if event == "yes" and before is State.PREPARING:
            yes[shard] = flag
        anchor_committed = anchor_committed or (event == "committed" and before in DECIDING)
        if event == "resolved" and shard in resolving:
            resolved.add(shard)
        assert before is machine.state or (before, machine.state) in moves
        for action in actions:
            if isinstance(action, Decide):
                assert (action.commit, decided) == (sorted(yes) == list(SHARDS), False)
                assert action.succeeded == (action.commit and all(yes.values()))
                decided = True
            elif isinstance(action, Resolve):
                assert action.commit == anchor_committed
                assert action.commit or event in ("refused", "aborted")
                assert not action.commit or (action.shard != 2 and action.succeeded == all(yes.values()))
                resolving.add(action.shard)
            elif isinstance(action, Forget):
                assert anchor_committed
                assert resolved == set(SHARDS)


def test_transition_table_covers_all_states_and_events_and_final_states_have_no_exit() -> None:
    reached = set(TRANSITIONS.values())
    assert reached == set(State) - {State.INIT}
    assert {event for _, event in TRANSITIONS} == set(Event)
    ends = {State.COMMITTED, State.ABORTED, State.FAILED}
    assert not [pair for pair in product(ends, Event) if pair in TRANSITIONS]
