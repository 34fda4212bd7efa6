"""From the replicas that a shard has to those that it shall have: it always arrives, and no step makes two majorities that
know nothing of each other."""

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
def places(draw: st.DrawFn) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Voters, and others who follow."""
    voters = draw(GROUPS)
    rest = [name for name in NAMES if name not in voters]
    return voters, tuple(draw(st.lists(st.sampled_from(rest), max_size=2, unique=True))) if rest else ()


PLACES = places()
Place = tuple[tuple[str, ...], tuple[str, ...]]


def path(
    known: Configuration, goal: Place, serving: Sequence[str], is_close: Callable[[str], bool]
) -> list[Configuration]:
    """All configurations until nothing is to be changed, `known` first."""
    taken = [known]
    while (following := next_configuration(taken[-1], *goal, serving, is_close)) is not None:
        taken.append(following)
        assert len(taken) <= STEPS_MAX, f"it goes round in circles: {taken}"
    return taken


def everybody(_: str) -> bool:
    """Is close behind."""
    return True


def groups(names: Sequence[str]) -> Iterator[tuple[str, ...]]:
    """Each group that can be made of them."""
    return chain.from_iterable(combinations(names, size) for size in range(len(names) + 1))


def check_steps(taken: Sequence[Configuration]) -> None:
    """No group that decides by one configuration leaves a group that decides by the next; voters change jointly."""
    for before, after in pairwise(taken):
        for yes in groups(NAMES):
            if before.has_won(dict.fromkeys(yes, True)):
                others = dict.fromkeys((name for name in NAMES if name not in yes), True)
                assert not after.has_won(others), (
                    f"{yes} and {others} decide without each other in {before} and {after}"
                )
        if set(before.voters) != set(after.voters):
            assert (before.outgoing, after.outgoing) == ((), before.voters)
        if before.outgoing:
            assert (after.voters, after.outgoing) == (before.voters, ())
        assert len(dict.fromkeys(after.replicas)) == len(after.replicas)


@given(PLACES, PLACES)
def test_replicas_of_a_shard_become_any_others_step_by_step(start: Place, goal: Place) -> None:
    """While the former ones are still asked for data they are kept up to date; afterwards they are let go."""
    before = Configuration(start[0], (), start[1])
    serving = (*start[0], *start[1])
    taken = path(before, goal, serving, everybody)
    check_steps(taken)
    reached = taken[-1]
    assert is_reached(reached, *goal, everybody)
    assert set(serving) <= set(reached.replicas)
    after = path(reached, goal, (*goal[0], *goal[1]), everybody)
    check_steps(after)
    assert after[-1] == Configuration(goal[0], (), after[-1].learners)
    assert sorted(after[-1].learners) == sorted(goal[1])


@given(PLACES, PLACES, PLACES, st.integers(0, STEPS_MAX))
def test_replicas_that_shall_be_others_meanwhile_become_those(
    start: Place, goal: Place, other: Place, steps: int
) -> None:
    """What has begun is ended first."""
    serving = (*start[0], *start[1])
    begun = path(Configuration(start[0], (), start[1]), goal, serving, everybody)[: steps + 1]
    taken = path(begun[-1], other, serving, everybody)
    check_steps([*begun, *taken[1:]])
    assert is_reached(taken[-1], *other, everybody)


@given(PLACES, PLACES, GROUPS)
def test_newcomer_that_never_starts_blocks_nobody(start: Place, goal: Place, lost: tuple[str, ...]) -> None:
    """It learns, and no vote waits for it."""
    newcomers = [name for name in goal[0] if name not in start[0]]
    taken = path(
        Configuration(start[0], (), start[1]), goal, (*start[0], *start[1]), lambda name: name not in lost
    )
    if any(name in lost for name in newcomers):
        assert all((one.voters, one.outgoing) == (start[0], ()) for one in taken)
        assert not is_reached(taken[-1], *goal, everybody)
        assert set(newcomers) <= set(taken[-1].learners)


def test_replica_that_takes_the_place_of_another_does_it_in_four_steps() -> None:
    """As the module tells it."""
    three = Configuration(("n1", "n2", "n3"))
    goal = (("n1", "n2", "n4"), ())
    moving = path(three, goal, three.voters, everybody)
    assert moving[1:] == [
        Configuration(("n1", "n2", "n3"), (), ("n4",)),
        Configuration(("n1", "n2", "n4"), ("n1", "n2", "n3")),
        Configuration(("n1", "n2", "n4"), (), ("n3",)),
    ]
    assert path(moving[-1], goal, goal[0], everybody)[1:] == [Configuration(("n1", "n2", "n4"))]
