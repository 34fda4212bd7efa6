"""Tests that reconfiguration always reaches its target, and that no step allows two disjoint quorums."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, combinations, pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.reconfiguration import is_reached, next_configuration

STEPS_MAX = 8
NAMES = "abcdef"
GROUPS = st.lists(st.sampled_from(NAMES), min_size=1, max_size=5, unique=True).map(tuple)


@st.composite
def placements(draw: st.DrawFn) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Draw a placement: a tuple of voters and a disjoint tuple of learners."""
    voters = draw(GROUPS)
    rest = [name for name in NAMES if name not in voters]
    return voters, tuple(draw(st.lists(st.sampled_from(rest), max_size=2, unique=True))) if rest else ()


PLACEMENTS = placements()
Placement = tuple[tuple[str, ...], tuple[str, ...]]


def path(
    known: Configuration, goal: Placement, serving: Sequence[str], is_caught_up: Callable[[str], bool]
) -> list[Configuration]:
    """Return the configurations from `known` to the one at which no further step is possible."""
    taken = [known]
    while (following := next_configuration(taken[-1], *goal, serving, is_caught_up)) is not None:
        taken.append(following)
        assert len(taken) <= STEPS_MAX, f"reconfiguration does not terminate: {taken}"
    return taken


def all_caught_up(_: str) -> bool:
    """Treat every replica as caught up."""
    return True


def subsets(names: Sequence[str]) -> Iterator[tuple[str, ...]]:
    """Return every subset of `names`."""
    return chain.from_iterable(combinations(names, size) for size in range(len(names) + 1))


def check_steps(taken: Sequence[Configuration]) -> None:
    """Check that the quorums of consecutive configurations intersect, and that voters change only jointly."""
    for before, after in pairwise(taken):
        for yes in subsets(NAMES):
            if before.has_won(dict.fromkeys(yes, True)):
                others = dict.fromkeys((name for name in NAMES if name not in yes), True)
                assert not after.has_won(others), (
                    f"{yes} and {others} are disjoint quorums of {before} and {after}"
                )
        if set(before.voters) != set(after.voters):
            assert (before.outgoing, after.outgoing) == ((), before.voters)
        if before.outgoing:
            assert (after.voters, after.outgoing) == (before.voters, ())
        assert len(dict.fromkeys(after.replicas)) == len(after.replicas)


@given(PLACEMENTS, PLACEMENTS)
def test_any_placement_is_reachable_by_safe_steps(start: Placement, goal: Placement) -> None:
    """Old replicas stay as learners while requests are routed to them, and are removed afterwards."""
    before = Configuration(start[0], (), start[1])
    serving = (*start[0], *start[1])
    taken = path(before, goal, serving, all_caught_up)
    check_steps(taken)
    reached = taken[-1]
    assert is_reached(reached, *goal, all_caught_up)
    assert set(serving) <= set(reached.replicas)
    after = path(reached, goal, (*goal[0], *goal[1]), all_caught_up)
    check_steps(after)
    assert after[-1] == Configuration(goal[0], (), after[-1].learners)
    assert sorted(after[-1].learners) == sorted(goal[1])


@given(PLACEMENTS, PLACEMENTS, PLACEMENTS, st.integers(0, STEPS_MAX))
def test_target_can_change_during_a_reconfiguration(
    start: Placement, goal: Placement, other: Placement, steps: int
) -> None:
    """A joint configuration that has been entered is completed first."""
    serving = (*start[0], *start[1])
    begun = path(Configuration(start[0], (), start[1]), goal, serving, all_caught_up)[: steps + 1]
    taken = path(begun[-1], other, serving, all_caught_up)
    check_steps([*begun, *taken[1:]])
    assert is_reached(taken[-1], *other, all_caught_up)


@given(PLACEMENTS, PLACEMENTS, GROUPS)
def test_new_replica_that_never_catches_up_stays_a_learner(
    start: Placement, goal: Placement, lost: tuple[str, ...]
) -> None:
    """The voters stay the same, so the missing replica blocks no quorum."""
    new_voters = [name for name in goal[0] if name not in start[0]]
    taken = path(
        Configuration(start[0], (), start[1]), goal, (*start[0], *start[1]), lambda name: name not in lost
    )
    if any(name in lost for name in new_voters):
        assert all((step.voters, step.outgoing) == (start[0], ()) for step in taken)
        assert not is_reached(taken[-1], *goal, all_caught_up)
        assert set(new_voters) <= set(taken[-1].learners)


def test_replacing_a_replica_takes_four_steps() -> None:
    """This is the example in the docstring of `kvnode.protocol.raft.reconfiguration`."""
    three = Configuration(("n1", "n2", "n3"))
    goal = (("n1", "n2", "n4"), ())
    moving = path(three, goal, three.voters, all_caught_up)
    assert moving[1:] == [
        Configuration(("n1", "n2", "n3"), (), ("n4",)),
        Configuration(("n1", "n2", "n4"), ("n1", "n2", "n3")),
        Configuration(("n1", "n2", "n4"), (), ("n3",)),
    ]
    assert path(moving[-1], goal, goal[0], all_caught_up)[1:] == [Configuration(("n1", "n2", "n4"))]
