"""Tests that the hybrid logical clock is monotonic and bounded, and rejects timestamps that are far ahead."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.invariant import InvariantViolated
from kvnode.protocol.clock import BOUND_AHEAD_MS, HybridLogicalClock, physical_ms, stamp_at

WALL_MS = 1_750_000_000_000
TEN_MINUTES_MS = 600_000


def started(wall_ms: int = WALL_MS, bound: int = 0) -> HybridLogicalClock:
    """Return a clock whose first bound is durable."""
    clock = HybridLogicalClock(max_skew_ms=500)
    clock.restore(bound)
    persist(clock, wall_ms)
    return clock


def persist(clock: HybridLogicalClock, wall_ms: int) -> None:
    """Make the wanted bound durable, as the driver does."""
    wanted = clock.wanted_bound(wall_ms)
    if wanted is not None:
        clock.set_bound(wanted)


def test_counter_increments_within_one_millisecond() -> None:
    clock = started()
    assert [clock.now(WALL_MS) for _ in range(3)] == [stamp_at(WALL_MS) + n for n in range(3)]


def test_counter_overflows_into_the_next_millisecond() -> None:
    clock = started()
    stamps = [clock.now(WALL_MS) for _ in range(65_537)]
    assert physical_ms(stamps[-2]) == WALL_MS
    assert physical_ms(stamps[-1]) == WALL_MS + 1
    assert stamps == sorted(set(stamps))


def test_now_without_a_durable_bound_violates_an_invariant() -> None:
    """Without a durable bound, the node could issue the same timestamp again after a restart."""
    clock = HybridLogicalClock(max_skew_ms=500)
    with pytest.raises(InvariantViolated):
        clock.now(WALL_MS)
    clock.restore(stamp_at(WALL_MS))
    with pytest.raises(InvariantViolated):
        clock.now(WALL_MS)


def test_timestamps_increase_and_stay_below_the_bound_when_wall_time_jumps() -> None:
    """Wall time jumps ten minutes in each direction, and no new bound becomes durable."""
    clock = started()
    stamps = [
        clock.now(wall_ms)
        for wall_ms in (
            WALL_MS,
            WALL_MS - TEN_MINUTES_MS,
            WALL_MS + TEN_MINUTES_MS,
            WALL_MS + TEN_MINUTES_MS,
            WALL_MS,
        )
        for _ in range(1000)
    ]
    assert stamps == sorted(set(stamps))
    assert stamps[-1] < clock.bound


def test_clock_follows_a_forward_jump_once_the_new_bound_is_durable() -> None:
    clock = started()
    later_ms = WALL_MS + TEN_MINUTES_MS
    assert physical_ms(clock.now(later_ms)) < later_ms
    persist(clock, later_ms)
    assert physical_ms(clock.now(later_ms)) == later_ms


@pytest.mark.parametrize(
    ("ahead_ms", "accepted"),
    [(-TEN_MINUTES_MS, True), (0, True), (500, True), (501, False), (TEN_MINUTES_MS, False)],
)
def test_observe_rejects_timestamps_beyond_the_maximum_skew(ahead_ms: int, accepted: bool) -> None:
    """A timestamp 500 ms ahead is accepted.

    One that is 501 ms ahead is rejected and does not change the clock.
    """
    clock = started()
    before = clock.now(WALL_MS)
    remote = stamp_at(WALL_MS + ahead_ms) + 7
    assert clock.observe(remote, WALL_MS) is accepted
    assert clock.now(WALL_MS) == (max(before, remote) if accepted else before) + 1


def test_increasing_remote_timestamps_cannot_ratchet_the_clock_beyond_the_skew() -> None:
    clock = started()
    for ahead_ms in range(0, 5_000, 100):
        clock.observe(stamp_at(WALL_MS + ahead_ms), WALL_MS)
    assert physical_ms(clock.last) <= WALL_MS + 500


def test_observe_rejects_a_timestamp_beyond_the_durable_bound() -> None:
    """The next local timestamp would have to exceed the bound."""
    clock = started()
    later_ms = WALL_MS + BOUND_AHEAD_MS
    assert not clock.observe(stamp_at(later_ms), later_ms)
    clock.now(later_ms)
    persist(clock, later_ms)
    assert clock.observe(stamp_at(later_ms), later_ms)


def test_new_bound_is_wanted_when_less_than_two_seconds_remain() -> None:
    clock = started()
    clock.now(WALL_MS)
    assert clock.bound == stamp_at(WALL_MS + 4_000)
    assert clock.wanted_bound(WALL_MS + 2_000) is None
    assert clock.wanted_bound(WALL_MS + 2_001) == stamp_at(WALL_MS + 6_001)


def test_restart_after_seal_continues_from_the_last_timestamp() -> None:
    """After a clean stop, the node does not restart ahead of its peers."""
    before = started()
    last = before.now(WALL_MS)
    after = started(WALL_MS, bound=before.seal())
    assert after.now(WALL_MS) == last + 1
    assert after.now(WALL_MS + 7) == stamp_at(WALL_MS + 7)


def test_now_after_seal_violates_an_invariant() -> None:
    """The next incarnation could issue the same timestamp again."""
    clock = started()
    clock.seal()
    with pytest.raises(InvariantViolated):
        clock.now(WALL_MS)


def test_crash_loop_keeps_the_clock_close_to_wall_time() -> None:
    """After each of a hundred crashes three seconds apart, the clock is at most six seconds ahead."""
    clock = started()
    for crash in range(100):
        wall_ms = WALL_MS + crash * 3_000
        clock = started(wall_ms, bound=clock.bound)
        assert physical_ms(clock.now(wall_ms)) - wall_ms <= 6_000


def test_lowering_the_bound_violates_an_invariant() -> None:
    """A lower bound would allow the same timestamps again after a restart."""
    clock = started()
    with pytest.raises(InvariantViolated):
        clock.set_bound(clock.bound - 1)


def test_restart_with_wall_time_set_back_continues_above_the_bound() -> None:
    before = started()
    last = [before.now(WALL_MS + ms) for ms in range(100)][-1]
    after = started(WALL_MS - TEN_MINUTES_MS, bound=before.bound)
    assert after.now(WALL_MS - TEN_MINUTES_MS) >= before.bound > last


steps = st.lists(
    st.one_of(
        st.tuples(st.just("jump"), st.integers(-TEN_MINUTES_MS, TEN_MINUTES_MS)),
        st.tuples(st.just("pass"), st.integers(0, 3_000)),
        st.tuples(st.just("now"), st.integers(1, 5)),
        st.tuples(st.just("observe"), st.integers(-2_000, 2_000)),
        st.tuples(st.just("persist"), st.just(0)),
        st.tuples(st.just("restart"), st.just(0)),
        st.tuples(st.just("clean restart"), st.just(0)),
    ),
    max_size=60,
)


@settings(max_examples=150, deadline=None)
@given(steps)
def test_timestamps_strictly_increase_below_the_bound_under_any_events(
    events: list[tuple[str, int]],
) -> None:
    """The events are wall time jumps, remote timestamps, late bounds and restarts, in any order."""
    wall_ms = WALL_MS
    clock = started()
    last = 0
    for what, amount in events:
        if what in ("jump", "pass"):
            wall_ms += amount
        elif what == "now":
            for _ in range(amount):
                stamp = clock.now(wall_ms)
                assert last < stamp < clock.bound
                last = stamp
        elif what == "observe":
            remote = stamp_at(wall_ms + amount)
            accepted = clock.observe(remote, wall_ms)
            assert clock.last < clock.bound
            assert not accepted or (amount <= 500 and clock.last >= remote)
        elif what == "persist":
            persist(clock, wall_ms)
        else:
            clock = started(wall_ms, bound=clock.seal() if what == "clean restart" else clock.bound)


def test_clock_tracks_the_largest_observed_skew_and_counts_rejections() -> None:
    clock = HybridLogicalClock(max_skew_ms=500)
    clock.set_bound(stamp_at(20_000))
    for ahead_ms in (-1_000, 0, 300, 20):
        clock.observe(stamp_at(10_000 + ahead_ms), 10_000)
    assert (clock.ahead_ms_max, clock.refusals) == (300, 0)
    assert not clock.observe(stamp_at(10_501), 10_000)
    assert (clock.ahead_ms_max, clock.refusals) == (501, 1)
