"""Tests the client's adaptive concurrency limit."""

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
from kvclient._lanes import Group
from kvclient._requests import put_call, reserved_get_call, txn_call
from kvclient._retry import attempt_share
from kvclient._txn_encoding import encode_operation
from kvclient.expressions import Put
from kvclient.types import Consistency

CALL = put_call("k", b"", Consistency.STRONG, None, None)


def new_permit(size: int = 1, deadline: float = math.inf) -> Permit:
    """Return a permit for `size` operations."""
    return Permit([CALL] * size, deadline)


def enter(limiter: AdaptiveLimit, permit: Permit, now: float) -> list[Permit]:
    """Queue `permit` and return the permits that are admitted as a result."""
    limiter.enter(permit, now)
    return limiter.admit(now)


def leave(limiter: AdaptiveLimit, permit: Permit, now: float) -> list[Permit]:
    """Release `permit` and return the permits that are admitted as a result."""
    limiter.leave(permit)
    return limiter.admit(now)


def back_off(limiter: AdaptiveLimit, permit: Permit, now: float) -> list[Permit]:
    """Release `permit` for a retry backoff and return the permits that are admitted as a result."""
    limiter.release_during_backoff(permit)
    return limiter.admit(now)


def full_limiter() -> tuple[AdaptiveLimit, Permit]:
    """Return a limiter that is full, and the permit that fills it."""
    limiter = AdaptiveLimit(5.0)
    filling = new_permit(LIMIT_MAX)
    assert enter(limiter, filling, 0.0) == [filling]
    return limiter, filling


def permit_in(group: Group) -> Permit:
    call = put_call("k", b"", Consistency.STRONG, None, None)
    call.group = group
    return Permit([call], math.inf)


def test_lane_gets_its_share_while_another_lane_holds_the_whole_limit() -> None:
    limiter, _ = full_limiter()
    assert enter(limiter, new_permit(), 0.0) == []
    group = Group("other", frozenset())
    for _number in range(LIMIT_INITIAL):
        limiter.enter(permit_in(group), 0.0)
    assert len(limiter.admit(0.0)) == LIMIT_INITIAL // 2


@pytest.mark.parametrize("lanes", [3, 100, 1_000])
def test_burst_over_many_lanes_stays_within_the_limit(lanes: int) -> None:
    limiter = AdaptiveLimit(5.0)
    groups = [Group(str(number), frozenset()) for number in range(lanes)]
    for number in range(2_000):
        limiter.enter(permit_in(groups[number % lanes]), 0.0)
    assert len(limiter.admit(0.0)) == LIMIT_INITIAL


def test_full_limiter_admits_waiters_in_order() -> None:
    """A small permit does not overtake a large one, even if it would fit."""
    limiter, filling = full_limiter()
    batch = new_permit(LIMIT_MAX)
    single = new_permit()
    assert enter(limiter, batch, 1.0) == [] == enter(limiter, single, 1.0)
    assert leave(limiter, filling, 2.0) == [batch]
    assert leave(limiter, batch, 3.0) == [single]


def test_reserved_commit_has_priority_and_waiting_reservation_does_not_count() -> None:
    """Other transactions wait for the commit's keys.

    If their queued reads filled the limit, the commit would never be admitted.
    """
    limiter, filling = full_limiter()
    permits = [kv_pb2.Turn(transaction=bytes(16), wait=wait) for wait in (True, False)]
    waiting_read, first = (Permit([reserved_get_call(b"k", each)], math.inf) for each in permits)
    commit = Permit([txn_call([], [encode_operation(Put("k", "1"))], [], bytes(16))], math.inf)
    other = new_permit()
    for permit in (other, first, commit):
        assert enter(limiter, permit, 1.0) == []
    assert enter(limiter, waiting_read, 1.0) == [waiting_read]
    assert (limiter.in_flight, leave(limiter, filling, 2.0)) == (LIMIT_MAX, [commit, other, first])


def test_default_timeout_starts_at_admission_and_explicit_deadline_is_kept() -> None:
    limiter, filling = full_limiter()
    default_timeout = new_permit()
    explicit_deadline = new_permit(deadline=30.0)
    enter(limiter, default_timeout, 1.0)
    enter(limiter, explicit_deadline, 1.0)
    assert leave(limiter, filling, 20.0) == [default_timeout, explicit_deadline]
    assert (filling.deadline, default_timeout.deadline, explicit_deadline.deadline) == (5.0, 25.0, 30.0)


def test_cancelled_waiter_is_skipped() -> None:
    limiter, filling = full_limiter()
    cancelled = new_permit()
    following = new_permit()
    enter(limiter, cancelled, 0.0)
    enter(limiter, following, 0.0)
    assert leave(limiter, cancelled, 1.0) == [] == leave(limiter, cancelled, 1.0)
    assert leave(limiter, filling, 1.0) == [following]
    assert limiter.in_flight == 1


def test_overload_halves_the_limit_once_for_calls_sent_before_it() -> None:
    """Only the rejection of a call that was sent after the last decrease lowers the limit again."""
    limiter = AdaptiveLimit(5.0)
    for _ in range(1_000):
        limiter.on_overload(1.0, 2.0)
    assert limiter.limit == LIMIT_INITIAL // 2
    for sent in range(3, 20):
        limiter.on_overload(sent, sent + 0.5)
    assert limiter.limit == LIMIT_MIN


def test_fast_responses_raise_the_limit_only_while_it_is_used() -> None:
    """Low latency with one operation in flight does not show that the cluster can serve a thousand."""
    limiter = AdaptiveLimit(5.0)
    for size, limit in ((1, LIMIT_INITIAL), (LIMIT_MAX, LIMIT_MAX)):
        enter(limiter, permit := new_permit(size), 0.0)
        for _ in range(2 * LIMIT_MAX):
            limiter.on_success(0.0, 0.01)
        leave(limiter, permit, 0.01)
        assert limiter.limit == limit


@pytest.mark.parametrize("rate", [200, 550, 2_000, 50_000])
def test_burst_of_ten_thousand_calls_needs_no_retries_at_any_service_rate(rate: int) -> None:
    """The cluster serves `rate` calls per second. Timed-out attempts would add load until none succeeds."""
    limiter = AdaptiveLimit(5.0)
    now = 0.0
    longest_s = 0.0
    for _ in range(10_000):
        limiter.enter(new_permit(), now)
    in_flight_calls = deque((permit, now) for permit in limiter.admit(now))
    while in_flight_calls:
        permit, sent = in_flight_calls.popleft()
        now += 1 / rate
        longest_s = max(longest_s, now - sent)
        limiter.on_success(sent, now)
        in_flight_calls.extend((following, now) for following in leave(limiter, permit, now))
    assert longest_s < 5.0 * attempt_share(1, is_repeatable=True)
    assert (limiter.limit == LIMIT_MAX) == (rate >= 2_000)


def test_calls_in_backoff_release_their_permits_up_to_a_bound() -> None:
    """A shard without a leader must neither block other shards nor cause all waiters to be admitted."""
    limiter = AdaptiveLimit(5.0)
    for _ in range(BACKING_OFF_MAX // LIMIT_MAX):
        failing = new_permit(LIMIT_MAX)
        assert enter(limiter, failing, 0.0) == [failing]
        assert back_off(limiter, failing, 0.0) == [] == back_off(limiter, failing, 0.0)
    last = new_permit(LIMIT_MAX)
    other = new_permit()
    assert enter(limiter, last, 0.0) == [last]
    assert enter(limiter, other, 0.0) == []
    assert back_off(limiter, last, 0.0) == []
    assert leave(limiter, failing, 0.0) == []
    assert back_off(limiter, last, 0.0) == [other]


def test_permit_of_an_interrupted_caller_is_reclaimed() -> None:
    """A signal handler can raise before the release. The permit is freed `RECLAIM_S` after its deadline."""
    limiter, filling = full_limiter()
    first = new_permit()
    second = new_permit()
    assert enter(limiter, first, filling.deadline + RECLAIM_S) == []
    assert enter(limiter, second, filling.deadline + RECLAIM_S + 0.1) == [first, second]
    assert limiter.in_flight == 2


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
def test_any_history_keeps_order_and_limit_and_makes_progress(
    steps: list[tuple[str, int]],
) -> None:
    """While a permit is waiting, at least one operation is in flight."""
    limiter = AdaptiveLimit(5.0)
    permits = list[Permit]()
    all_admitted = list[Permit]()
    for now, (step, number) in enumerate(steps):
        before = limiter.in_flight
        admitted = list[Permit]()
        if step == "enter":
            permits.append(new_permit(number))
            admitted = enter(limiter, permits[-1], now)
        elif step == "overload":
            limiter.on_overload(now, now)
        elif number < len(permits):
            admitted = (leave if step == "leave" else back_off)(limiter, permits[number], now)
        all_admitted += admitted
        assert limiter.in_flight <= max(limiter.limit, before, len(admitted[0].calls) if admitted else 0)
        assert limiter.in_flight or all(permit in all_admitted or permit.is_done for permit in permits)
    assert all_admitted == [permit for permit in permits if permit in all_admitted]
    for permit in permits:
        all_admitted += leave(limiter, permit, len(steps))
    assert (limiter.in_flight, limiter.backing_off) == (0, 0)
