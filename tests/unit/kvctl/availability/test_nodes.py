"""Tests how node outages are reconstructed from the records of a cluster with a known history."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability, NodeAvailability, Outage
from kvctl.availability.nodes import MARGIN_MS
from tests.support.availability_model import DETECTION_MS, EPOCH_MS, HEARTBEAT_MS, REPAIR_MS, STEP_MS, World

TOLERANCE_MS = HEARTBEAT_MS + 2 * STEP_MS
"""The tolerance without clock skew: one heartbeat interval, plus one step each for sender and receiver."""
Outages = list[tuple[str, int, int]]


def compute(
    world: World, *without: str, window: tuple[int | None, int | None] = (None, None)
) -> Availability:
    """Compute availability from the records of `world`. `window` is relative to the start of the model."""
    placed = tuple(None if at_ms is None else EPOCH_MS + at_ms for at_ms in window)
    missing = dict.fromkeys(without, "it does not answer")
    return availability(world.answers(*without), missing, window=placed)  # type: ignore[arg-type]


def node(found: Availability, name: str) -> NodeAvailability:
    return next(one for one in found.nodes if one.name == name)


def outages_of(found: Availability) -> Outages:
    """Return the (node, start, end) of each outage, relative to the start of the model."""
    return [
        (one.name, outage.interval.from_ms - EPOCH_MS, outage.interval.to_ms - EPOCH_MS)
        for one in found.nodes
        for outage in one.outages
    ]


def assert_outages(found: Availability, truth: Outages, off_ms: int = TOLERANCE_MS) -> None:
    """Assert that the outages match `truth`, with each start and end within `off_ms`."""
    outages = outages_of(found)
    assert [name for name, _, _ in outages] == [name for name, _, _ in truth], f"{outages}, expected {truth}"
    for (name, begin, end), (_, true_begin, true_end) in zip(outages, truth, strict=True):
        assert abs(begin - true_begin) <= off_ms, f"{name} was down from {true_begin}, not {begin}"
        assert abs(end - true_end) <= off_ms, f"{name} was down until {true_end}, not {end}"


def test_crash_is_one_failure_from_last_heartbeat_until_active() -> None:
    """The outage includes both the detection time and the recovery time."""
    world = World()
    world.crash("n2", 10_000, 20_000)
    world.run(40_000)
    found = compute(world)
    assert_outages(found, [("n2", 10_000, 20_000 + REPAIR_MS)])
    figures = node(found, "n2").figures
    assert (figures.failures, figures.stops, node(found, "n2").state) == (1, 0, "ACTIVE")
    assert figures.mttr_ms == pytest.approx(10_000 + REPAIR_MS, abs=2 * TOLERANCE_MS)
    assert figures.mttf_ms == pytest.approx(30_000 - 2 * REPAIR_MS, abs=2 * TOLERANCE_MS)
    assert figures.uptime_share == pytest.approx(29.4 / 39.7, abs=0.01)
    assert figures.uptime_share == pytest.approx(figures.mttf_ms / (figures.mttf_ms + figures.mttr_ms))


def test_crash_right_after_first_activation_leaves_no_gap() -> None:
    """The node's own record ends before its peers first see it ACTIVE. It was up until its last heartbeat."""
    world = World()
    world.crash("n2", REPAIR_MS + 3 * STEP_MS, 10_000)
    world.run(20_000)
    found = node(compute(world), "n2")
    assert (found.figures.failures, len(found.observed)) == (1, 1)
    assert found.figures.up_ms + found.figures.down_ms == 20_000 - REPAIR_MS


def test_node_that_never_failed_has_neither_mttf_nor_mttr() -> None:
    world = World()
    world.run(10_000)
    figures = node(compute(world), "n1").figures
    assert (figures.failures, figures.mttf_ms, figures.mttr_ms, figures.longest) == (0, None, None, None)
    assert figures.uptime_share == 1.0


def test_pause_longer_than_detection_time_is_failure_without_restart() -> None:
    """The paused node has no record of the outage."""
    world = World()
    world.pause("n3", 10_000, 16_000)
    world.run(30_000)
    found = compute(world)
    assert_outages(found, [("n3", 10_000, 16_000)])
    assert node(found, "n3").starts == ()


def test_pause_shorter_than_detection_time_is_no_outage() -> None:
    world = World()
    world.pause("n3", 10_000, 10_500)
    world.run(30_000)
    assert outages_of(compute(world)) == []


def test_graceful_restart_is_planned_downtime() -> None:
    world = World()
    world.stop("n2", 10_000, 14_000)
    world.run(30_000)
    found = compute(world)
    assert_outages(found, [("n2", 10_000, 14_000 + REPAIR_MS)])
    figures = node(found, "n2").figures
    assert (figures.failures, figures.stops, figures.mttf_ms) == (0, 1, None)
    assert figures.planned_ms == pytest.approx(4000 + REPAIR_MS, abs=2 * TOLERANCE_MS)
    assert figures.uptime_share == pytest.approx(1 - 4.3 / 29.7, abs=0.02)


def test_rolling_restart_is_three_planned_stops() -> None:
    world = World()
    for number, name in enumerate(("n1", "n2", "n3")):
        world.stop(name, 10_000 + number * 4000, 12_000 + number * 4000)
    world.run(40_000)
    found = compute(world)
    assert_outages(found, [(f"n{i + 1}", 10_000 + i * 4000, 12_000 + i * 4000 + REPAIR_MS) for i in range(3)])
    assert [one.figures.failures for one in found.nodes] == [0, 0, 0]


def test_undetected_restart_is_failure_by_own_record() -> None:
    """The start of the outage is known only to within the interval of the node's liveness records."""
    world = World()
    world.crash("n2", 11_000, 11_200)
    world.run(30_000)
    found = compute(world)
    (outage,) = node(found, "n2").outages
    assert outage.interval.to_ms - EPOCH_MS == pytest.approx(11_200 + REPAIR_MS, abs=TOLERANCE_MS)
    assert 11_000 - 2050 <= outage.interval.from_ms - EPOCH_MS <= 11_000
    assert node(found, "n2").figures.failures == 1


def test_undetected_restart_of_unreachable_node_is_inferred_from_incarnation() -> None:
    """Its peers saw it RECOVERING with a new incarnation."""
    world = World()
    world.crash("n2", 11_000, 11_200)
    world.run(30_000)
    found = compute(world, "n2")
    assert_outages(found, [("n2", 11_200, 11_200 + REPAIR_MS)])


def test_restart_seen_only_as_higher_incarnation_has_zero_length() -> None:
    """No peer saw the node RECOVERING, so only an upper bound for the time of the restart is known."""
    world = World()
    world.crash("n2", 11_000, 11_200)
    world.pause("n2", 20_000, 25_000)
    world.run(30_000)
    answers = world.answers("n2")
    for answer in answers:
        quick = [
            event
            for event in answer.events
            if event.node == "n2" and 11_000 < event.at_ms - EPOCH_MS < 12_000
        ]
        for event in quick:
            answer.events.remove(event)
    found = availability(answers, {"n2": "it does not answer"})
    quick_one, pause = node(found, "n2").outages
    assert (quick_one.interval.ms, quick_one.planned) == (0, False)
    assert pause.interval.ms == pytest.approx(5000, abs=2 * TOLERANCE_MS)
    assert node(found, "n2").figures.failures == 2


def test_outage_with_observation_gap_counts_once() -> None:
    """The observers crash during the outage, and find the node still dead when they return."""
    world = World()
    world.crash("n3", 10_000)
    world.crash("n1", 20_000, 25_000)
    world.crash("n2", 20_000, 25_000)
    world.run(40_000)
    assert_outages(
        compute(world),
        [("n1", 20_000, 25_000 + REPAIR_MS), ("n2", 20_000, 25_000 + REPAIR_MS), ("n3", 10_000, 40_000)],
        2050,
    )


@pytest.mark.parametrize("skews", [(0, 0, 0), (250, -250, 0), (-250, 250, 250), (400, 0, -100)])
@pytest.mark.parametrize("seed", range(5))
def test_partitioned_node_is_down_and_majority_is_up(skews: tuple[int, ...], seed: int) -> None:
    """n1 reports both peers as FAILED, but each of them is seen as ACTIVE by the other."""
    world = World(skews_ms=skews, seed=seed)
    world.cut(["n1"], ["n2", "n3"], 10_000, 20_000)
    world.run(40_000)
    assert_outages(compute(world), [("n1", 10_000, 20_000)], TOLERANCE_MS + 650)


@pytest.mark.parametrize("seed", range(5))
def test_majority_of_five_is_up_and_the_minority_down(seed: int) -> None:
    """n1 and n2 can reach only each other."""
    world = World(5, skews_ms=(200, -200, 100, 0, -100), seed=seed)
    world.cut(["n1", "n2"], ["n3", "n4", "n5"], 10_000, 20_000)
    world.run(40_000)
    assert_outages(compute(world), [("n1", 10_000, 20_000), ("n2", 10_000, 20_000)], TOLERANCE_MS + 400)


def test_even_partition_of_four_nodes_takes_all_down() -> None:
    """There is no majority on either side."""
    world = World(4)
    world.cut(["n1", "n2"], ["n3", "n4"], 10_000, 20_000)
    world.run(40_000)
    assert_outages(compute(world), [(f"n{i}", 10_000, 20_000) for i in range(1, 5)])


def test_single_broken_link_causes_no_outage() -> None:
    """Indirect probes through the third node succeed."""
    world = World()
    world.cut(["n1"], ["n2"], 10_000, 20_000)
    world.run(30_000)
    assert outages_of(compute(world)) == []


def test_two_simultaneous_pauses_are_detected_by_third_node() -> None:
    """Each paused node has a stale view in which the other is ACTIVE."""
    world = World()
    world.pause("n2", 10_000, 20_000)
    world.pause("n3", 10_100, 20_000)
    world.run(40_000)
    assert_outages(compute(world), [("n2", 10_000, 20_000), ("n3", 10_100, 20_000)])


def test_crash_during_another_outage_needs_only_one_observer() -> None:
    world = World()
    world.crash("n3", 8_000, 30_000)
    world.crash("n2", 12_000, 20_000)
    world.run(45_000)
    assert_outages(compute(world), [("n2", 12_000, 20_000 + REPAIR_MS), ("n3", 8_000, 30_000 + REPAIR_MS)])


def test_total_power_failure_is_one_failure_per_node() -> None:
    """No node observes it. Each knows its last liveness record, at most 2 s old, and its restart time."""
    world = World()
    for name in world.nodes:
        world.crash(name, 11_900, 60_000)
    world.run(90_000)
    found = compute(world)
    for name, begin, end in outages_of(found):
        assert 11_900 - 2050 <= begin <= 11_900, name
        assert end == pytest.approx(60_000 + REPAIR_MS, abs=TOLERANCE_MS), name
    assert [one.figures.failures for one in found.nodes] == [1, 1, 1]


def test_unobserved_time_after_power_failure_is_not_counted() -> None:
    """n3 is seen up at 11 s and declared FAILED after the others restart. Its state in between is unknown."""
    world = World()
    for name in world.nodes:
        world.crash(name, 11_900, None if name == "n3" else 60_000)
    world.run(90_000)
    found = compute(world, "n3")
    (outage,) = node(found, "n3").outages
    assert outage.ongoing
    assert outage.interval.from_ms - EPOCH_MS == pytest.approx(60_000, abs=TOLERANCE_MS)
    assert node(found, "n3").state == "FAILED"
    first, second = node(found, "n3").observed
    assert first.to_ms - EPOCH_MS == pytest.approx(11_900, abs=2050)
    assert second == outage.interval


def test_ongoing_outage_counts_until_now() -> None:
    world = World()
    world.crash("n2", 10_000)
    world.run(30_000)
    found = compute(world)
    assert_outages(found, [("n2", 10_000, 30_000)])
    assert node(found, "n2").outages[0].ongoing
    assert (node(found, "n2").state, node(found, "n2").responded) == ("FAILED", False)


def test_window_clips_outages_at_both_ends() -> None:
    """A failure that began before the window still counts as a failure."""
    world = World()
    world.crash("n2", 10_000, 20_000)
    world.crash("n3", 28_000, 40_000)
    world.crash("n1", 50_000, 52_000)
    world.run(60_000)
    found = compute(world, window=(15_000, 30_000))
    (first,), (second,) = node(found, "n2").outages, node(found, "n3").outages
    assert (first.began_before, first.ongoing, second.began_before, second.ongoing) == (
        True,
        False,
        False,
        True,
    )
    assert (first.interval.from_ms, second.interval.to_ms) == (EPOCH_MS + 15_000, EPOCH_MS + 30_000)
    assert [node(found, name).figures.failures for name in ("n1", "n2", "n3")] == [0, 1, 1]
    assert [node(found, name).state for name in ("n1", "n2", "n3")] == ["ACTIVE", "ACTIVE", "FAILED"]
    assert node(found, "n2").figures.up_ms + node(found, "n2").figures.down_ms == 15_000


def test_time_before_a_node_first_served_is_not_counted() -> None:
    """The node starts late, and its peers report it as FAILED until then."""
    world = World()
    world.crash("n3", 0, 20_000)
    world.run(30_000)
    found = compute(world)
    assert outages_of(found) == []
    assert node(found, "n3").observed[0].from_ms - EPOCH_MS == pytest.approx(
        20_000 + REPAIR_MS, abs=TOLERANCE_MS
    )


def test_node_that_never_served_has_a_state_and_no_figures() -> None:
    world = World()
    world.crash("n3", 0)
    world.run(20_000)
    found = node(compute(world), "n3")
    assert (found.state, found.figures.uptime_share, found.outages) == ("FAILED", None, ())


def test_availability_requires_at_least_one_record() -> None:
    with pytest.raises(ValueError, match="at least one node"):
        availability([])


def test_clock_step_backwards_does_not_reorder_events() -> None:
    """n1's clock steps back by a minute before it sees the outage end."""
    world = World()
    world.crash("n2", 70_000, 80_000)
    world.run(75_000)
    world.nodes["n1"].skew_ms = -60_000
    world.run(100_000)
    found = compute(world)
    assert node(found, "n2").figures.failures == 1
    assert node(found, "n2").state == "ACTIVE"


# ---- Random schedules ----

END_MS = 60_000
PHASES = (Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink)


@st.composite
def schedules(draw: st.DrawFn, nodes: int, at_once: int) -> list[tuple[str, str, int, int]]:
    """Generate (kind, node, start, end) faults that are long enough to detect. At most `at_once` overlap."""
    faults: list[tuple[str, str, int, int]] = []
    tracks = [4000] * at_once
    for _ in range(draw(st.integers(0, 10))):
        track = draw(st.integers(0, at_once - 1))
        begin = tracks[track] + draw(st.integers(0, 100)) * STEP_MS
        what = draw(st.sampled_from(("crash", "stop", "pause", "cut")))
        length = draw(st.integers(DETECTION_MS[1] + 2 * HEARTBEAT_MS, 10_000)) // STEP_MS * STEP_MS
        # Each track has its own nodes, so no node has two faults at once. The gap of 4 s lets every recovery
        # finish.
        name = f"n{draw(st.integers(0, nodes // at_once - 1)) * at_once + track + 1}"
        if begin + length > END_MS - 5000:
            break
        faults.append((what, name, begin, begin + length))
        tracks[track] = begin + length + 4000
    return faults


def run_schedule(world: World, faults: list[tuple[str, str, int, int]]) -> Outages:
    """Run the fault schedule and return the true outages."""
    truth: Outages = []
    for what, name, begin, end in faults:
        if what == "cut":
            world.cut([name], [other for other in world.nodes if other != name], begin, end)
        else:
            getattr(world, what)(name, begin, end)
        truth.append((name, begin, end + (REPAIR_MS if what in ("crash", "stop") else 0)))
    world.run(END_MS)
    return sorted(truth)


@given(
    faults=schedules(3, 1),
    seed=st.integers(0, 1000),
    skews=st.lists(st.integers(-250, 250), min_size=3, max_size=3),
)
@settings(max_examples=40, deadline=None, phases=PHASES)
def test_any_schedule_of_single_faults_is_reconstructed(
    faults: list[tuple[str, str, int, int]], seed: int, skews: list[int]
) -> None:
    """The clocks of the three nodes differ by up to half a second."""
    world = World(3, skews, seed)
    truth = run_schedule(world, faults)
    found = compute(world)
    assert_outages(found, truth, TOLERANCE_MS + 500)
    for one in found.nodes:
        planned = [fault for fault in faults if fault[0] == "stop" and fault[1] == one.name]
        assert one.figures.stops == len(planned)


@given(faults=schedules(5, 2), seed=st.integers(0, 1000), without=st.sampled_from(("", "n1", "n5")))
@settings(max_examples=25, deadline=None, phases=PHASES)
def test_any_schedule_of_two_faults_in_five_nodes_is_reconstructed(
    faults: list[tuple[str, str, int, int]], seed: int, without: str
) -> None:
    """The record of one node may be missing."""
    world = World(5, (), seed)
    truth = run_schedule(world, faults)
    assert_outages(compute(world, *([without] if without else [])), truth, TOLERANCE_MS + 100)


ANYTHING = st.lists(
    st.tuples(
        st.sampled_from(("crash", "stop", "pause", "cut")),
        st.sampled_from(("n1", "n2", "n3", "n4")),
        st.integers(0, 60_000),
        st.integers(0, 20_000),
    ),
    max_size=12,
)


@given(faults=ANYTHING, seed=st.integers(0, 1000), without=st.sampled_from(("", "n1")))
@settings(max_examples=40, deadline=None, phases=PHASES)
def test_any_records_give_figures_that_add_up(
    faults: list[tuple[str, str, int, int]], seed: int, without: str
) -> None:
    """Outages are ordered, lie within the observed time and are not counted twice."""
    world = World(4, (), seed)
    run_schedule(world, [(what, name, begin, begin + length) for what, name, begin, length in faults])
    if len(answers := world.answers(without)) == 0:
        return
    for window in ((None, None), (EPOCH_MS + 20_000, EPOCH_MS + 50_000)):
        found = availability(answers, window=window)
        for one in found.nodes:
            assert one.figures.up_ms >= 0
            assert one.figures.up_ms + one.figures.down_ms == sum(span.ms for span in one.observed)
            assert_in_order(one.outages)
            for outage in one.outages:
                assert any(
                    s.from_ms <= outage.interval.from_ms and outage.interval.to_ms <= s.to_ms
                    for s in one.observed
                )


def assert_in_order(outages: tuple[Outage, ...]) -> None:
    for one, following in itertools.pairwise(outages):
        assert one.interval.to_ms < following.interval.from_ms or one.interval.ms == 0


def test_state_is_unknown_while_its_only_witness_is_about_to_fail() -> None:
    """n3 sees n2 as ACTIVE before n2 has recorded that itself, and crashes one second later."""
    world = World()
    world.crash("n3", 3_000, 10_000)
    world.run(20_000)
    distrusted_ms = node(compute(world), "n3").outages[0].interval.from_ms - MARGIN_MS
    answers = world.answers()
    for answer in answers:
        active = next(each for each in answer.events if each.node == "n2" and each.to == NODE_STATE_ACTIVE)
        active.at_ms = distrusted_ms + (-10 if answer.node == "n3" else 35)
    found = node(availability(answers), "n2")
    early, rest = found.observed
    assert (early.ms, rest.from_ms - early.to_ms, found.outages) == (10, 35, ())


def test_simultaneous_verdicts_at_both_ends_of_a_partition_are_no_failures_of_the_majority() -> None:
    """The times are those of a real partition of n3."""
    world = World()
    world.run(30_000)
    answers = world.answers()
    verdicts = [
        (0, "n3", 17_512, 22_647),
        (1, "n3", 17_546, 22_718),
        (2, "n1", 17_514, 22_646),
        (2, "n2", 17_546, 22_717),
    ]
    for observer, name, silent_from_ms, active_ms in verdicts:
        for state, at_ms, silent_ms in (
            ("FAILED", 18_900, 18_900 - silent_from_ms),
            ("ACTIVE", active_ms, 0),
        ):
            answers[observer].events.add(
                node=name,
                to=f"NODE_STATE_{state}",
                at_ms=EPOCH_MS + at_ms,
                silent_ms=silent_ms,
                incarnation=1,
            )
    for answer in answers:
        answer.events.sort(key=lambda event: event.at_ms)
    assert [name for name, _, _ in outages_of(availability(answers))] == ["n3"]
