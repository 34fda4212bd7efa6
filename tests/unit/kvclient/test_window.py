"""Back-pressure, without a network."""

from __future__ import annotations

import math
from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2
from kvclient._concurrency_limit import (
    BACKING_OFF_MAX,
    LIMIT_INITIAL,
    LIMIT_MAX,
    LIMIT_MIN,
    RECLAIM_S,
    AdaptiveLimit,
    Permit,
)
from kvclient._requests import put_call, reserved_get_call, txn_call
from kvclient._retry import attempt_share
from kvclient._txn_encoding import encode_operation
from kvclient.expressions import Put
from kvclient.types import Consistency

CALL = put_call("k", b"", Consistency.STRONG, None, None)


def turn(size: int = 1, deadline: float = math.inf) -> Permit:
    """Of so many operations."""
    return Permit([CALL] * size, deadline)


def enter(window: AdaptiveLimit, one: Permit, now: float) -> list[Permit]:
    """Whose turn it is once `one` waits."""
    window.enter(one, now)
    return window.admit(now)


def leave(window: AdaptiveLimit, one: Permit, now: float) -> list[Permit]:
    """Whose turn it is once `one` is over."""
    window.leave(one)
    return window.admit(now)


def step_aside(window: AdaptiveLimit, one: Permit, now: float) -> list[Permit]:
    """Whose turn it is once `one` is tried again."""
    window.release_during_backoff(one)
    return window.admit(now)


def full_window() -> tuple[AdaptiveLimit, Permit]:
    """One in which there is no room, and the turn that fills it."""
    window = AdaptiveLimit(5.0)
    filling = turn(LIMIT_MAX)
    assert enter(window, filling, 0.0) == [filling]
    return window, filling


def test_window_full_the_next_ones_wait_and_go_in_order() -> None:
    """Nobody is refused, and nobody overtakes: not even one that would fit before a large batch."""
    window, filling = full_window()
    batch = turn(LIMIT_MAX)
    single = turn()
    assert enter(window, batch, 1.0) == [] == enter(window, single, 1.0)
    assert leave(window, filling, 2.0) == [batch]
    assert leave(window, batch, 3.0) == [single]


def test_window_what_a_transaction_goes_on_with_comes_first_and_its_line_is_no_load() -> None:
    """Others wait for its keys. Its reads in a node's line would fill the window, and its commit would never come."""
    window, filling = full_window()
    turns = [kv_pb2.Turn(transaction=bytes(16), wait=wait) for wait in (True, False)]
    in_line, first = (Permit([reserved_get_call(b"k", each)], math.inf) for each in turns)
    commit = Permit([txn_call([], [encode_operation(Put("k", "1"))], [], bytes(16))], math.inf)
    other = turn()
    for one in (other, first, commit):
        assert enter(window, one, 1.0) == []
    assert enter(window, in_line, 1.0) == [in_line]
    assert (window.in_flight, leave(window, filling, 2.0)) == (LIMIT_MAX, [commit, other, first])


def test_window_time_out_of_the_client_begins_with_the_turn_a_callers_own_at_once() -> None:
    """Waiting does not cost the client's time-out; what the caller said holds for all."""
    window, filling = full_window()
    patient = turn()
    hurried = turn(deadline=30.0)
    enter(window, patient, 1.0)
    enter(window, hurried, 1.0)
    assert leave(window, filling, 20.0) == [patient, hurried]
    assert (filling.deadline, patient.deadline, hurried.deadline) == (5.0, 25.0, 30.0)


def test_window_who_gave_up_while_waiting_is_passed_over() -> None:
    """A caller that left takes nobody's turn."""
    window, filling = full_window()
    left = turn()
    next_one = turn()
    enter(window, left, 0.0)
    enter(window, next_one, 0.0)
    assert leave(window, left, 1.0) == [] == leave(window, left, 1.0)
    assert leave(window, filling, 1.0) == [next_one]
    assert window.in_flight == 1


def test_window_overloaded_node_halves_it_once_for_all_that_was_sent_before() -> None:
    """A thousand refusals of one moment are one piece of news; what was sent later is another."""
    window = AdaptiveLimit(5.0)
    for _ in range(1_000):
        window.on_overload(1.0, 2.0)
    assert window.limit == LIMIT_INITIAL // 2
    for sent in range(3, 20):
        window.on_overload(sent, sent + 0.5)
    assert window.limit == LIMIT_MIN


def test_window_quick_answers_raise_it_only_while_it_is_used() -> None:
    """That one operation at a time goes well says nothing about a thousand."""
    window = AdaptiveLimit(5.0)
    for size, limit in ((1, LIMIT_INITIAL), (LIMIT_MAX, LIMIT_MAX)):
        enter(window, one := turn(size), 0.0)
        for _ in range(2 * LIMIT_MAX):
            window.on_success(0.0, 0.01)
        leave(window, one, 0.01)
        assert window.limit == limit


@pytest.mark.parametrize("rate", [200, 550, 2_000, 50_000])
def test_window_cluster_of_any_speed_answers_ten_thousand_at_once_in_their_first_attempts(rate: int) -> None:
    """It does `rate` a second, in order. Attempts that ran out of time would be more load for it, until none is answered."""
    window = AdaptiveLimit(5.0)
    now = 0.0
    longest_s = 0.0
    for _ in range(10_000):
        window.enter(turn(), now)
    under_way = deque((one, now) for one in window.admit(now))
    while under_way:
        one, sent = under_way.popleft()
        now += 1 / rate
        longest_s = max(longest_s, now - sent)
        window.on_success(sent, now)
        under_way.extend((following, now) for following in leave(window, one, now))
    assert longest_s < 5.0 * attempt_share(1, is_repeatable=True)
    assert (window.limit == LIMIT_MAX) == (rate >= 2_000)


def test_window_what_is_tried_again_steps_aside_for_others_up_to_a_bound() -> None:
    """A shard without a leader does not hold up the others, and does not draw in all that waits either."""
    window = AdaptiveLimit(5.0)
    for _ in range(BACKING_OFF_MAX // LIMIT_MAX):
        failing = turn(LIMIT_MAX)
        assert enter(window, failing, 0.0) == [failing]
        assert step_aside(window, failing, 0.0) == [] == step_aside(window, failing, 0.0)
    last = turn(LIMIT_MAX)
    other = turn()
    assert enter(window, last, 0.0) == [last]
    assert enter(window, other, 0.0) == []
    assert step_aside(window, last, 0.0) == []
    assert leave(window, failing, 0.0) == []
    assert step_aside(window, last, 0.0) == [other]


def test_window_caller_interrupted_under_way_costs_no_place_for_ever() -> None:
    """A signal handler may raise before the end could be told: a second after its deadline the place is free."""
    window, filling = full_window()
    first = turn()
    second = turn()
    assert enter(window, first, filling.deadline + RECLAIM_S) == []
    assert enter(window, second, filling.deadline + RECLAIM_S + 0.1) == [first, second]
    assert window.in_flight == 2


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("enter"), st.sampled_from([1, 1, 100, 700, LIMIT_MAX, 3 * LIMIT_MAX])),
            st.tuples(st.sampled_from(["leave", "aside"]), st.integers(0, 50)),
            st.tuples(st.just("overload"), st.just(0)),
        ),
        max_size=80,
    )
)
def test_window_any_history_keeps_order_and_bound_and_never_stands_still(
    steps: list[tuple[str, int]],
) -> None:
    """Whatever callers do: turns come in order, and while somebody waits somebody is under way."""
    window = AdaptiveLimit(5.0)
    turns = list[Permit]()
    came = list[Permit]()
    for now, (step, number) in enumerate(steps):
        before = window.in_flight
        admitted = list[Permit]()
        if step == "enter":
            turns.append(turn(number))
            admitted = enter(window, turns[-1], now)
        elif step == "overload":
            window.on_overload(now, now)
        elif number < len(turns):
            admitted = (leave if step == "leave" else step_aside)(window, turns[number], now)
        came += admitted
        assert window.in_flight <= max(window.limit, before, len(admitted[0].calls) if admitted else 0)
        assert window.in_flight or all(one in came or one.is_done for one in turns)
    assert came == [one for one in turns if one in came]
    for one in turns:
        came += leave(window, one, len(steps))
    assert (window.in_flight, window.backing_off) == (0, 0)
