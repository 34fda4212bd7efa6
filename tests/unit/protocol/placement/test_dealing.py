"""How many copies a shard has, on which nodes, and who is preferred to lead it."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.protocol.placement.allocator import choose, copies, deal

NODES = st.dictionaries(
    st.from_regex(r"[a-z][0-9]?", fullmatch=True),
    st.sampled_from(["", "x", "y", "z"]),
    min_size=1,
    max_size=7,
)


@pytest.mark.parametrize(
    ("nodes", "wanted", "voters", "followers"),
    [
        (1, 3, 1, 0),
        (2, 3, 1, 1),
        (3, 3, 3, 0),
        (9, 3, 3, 0),
        (4, 5, 3, 1),
        (2, 2, 2, 0),
        (3, 1, 1, 0),
        (6, 7, 5, 1),
    ],
)
def test_copies_of_a_shard_are_as_many_as_wanted_or_as_there_are_nodes_for(
    nodes: int, wanted: int, voters: int, followers: int
) -> None:
    """With too few nodes the voters are an odd number: one more would only be one more that can be missing."""
    assert copies(nodes, wanted) == (voters, followers)


@given(st.integers(1, 20), st.integers(1, 7))
def test_copies_with_too_few_nodes_leave_an_odd_number_of_voters(nodes: int, wanted: int) -> None:
    """At most one of the copies only follows."""
    voters, followers = copies(nodes, wanted)
    assert voters + followers == min(nodes, wanted)
    assert followers in (0, 1)
    assert voters % 2 == 1 or voters == wanted


def zones_of(names: Iterable[str], nodes: Mapping[str, str]) -> int:
    """How many places they stand in; a node without a zone is one of its own."""
    return len(dict.fromkeys((nodes[name], "" if nodes[name] else name) for name in names))


@given(NODES, st.integers(1, 7), st.data())
def test_nodes_chosen_stand_apart_and_are_those_that_hold_the_shard(
    nodes: dict[str, str], count: int, data: st.DataObject
) -> None:
    """As many zones as there can be; whoever holds it goes on, as long as no zone is missed for it."""
    holders = data.draw(st.lists(st.sampled_from(sorted(nodes)), max_size=count, unique=True))
    load = data.draw(st.dictionaries(st.sampled_from(sorted(nodes)), st.integers(0, 9)))
    chosen = choose(3, nodes, count, holders, load)
    assert len(chosen) == len(dict.fromkeys(chosen)) == min(count, len(nodes))
    assert zones_of(chosen, nodes) == min(len(chosen), zones_of(nodes, nodes))
    if zones_of(holders, nodes) == len(holders):
        assert set(holders) <= set(chosen)


@given(NODES, st.integers(1, 7), st.integers(1, 40))
def test_shards_are_dealt_the_same_whoever_deals(nodes: dict[str, str], wanted: int, shards: int) -> None:
    """Each has its copies in as many zones as there can be."""
    shuffled = list(nodes.items())
    random.Random(shards).shuffle(shuffled)
    dealt = deal(nodes, shards, wanted)
    assert deal(dict(shuffled), shards, wanted) == dealt
    for voters, followers in dealt:
        assert (len(voters), len(followers)) == copies(len(nodes), wanted)
        holders = [*voters, *followers]
        assert zones_of(holders, nodes) == min(len(holders), zones_of(nodes, nodes))


def test_shards_dealt_to_zones_leave_no_node_without_a_part() -> None:
    """Four nodes in three zones: those that share one share its copies."""
    nodes = {"n1": "x", "n2": "y", "n3": "z", "n4": "z"}
    dealt = deal(nodes, 200, 3)
    held = {name: sum(name in voters for voters, _ in dealt) for name in nodes}
    preferred = {name: sum(name == voters[0] for voters, _ in dealt) for name in nodes}
    assert (held["n1"], held["n2"], held["n3"] + held["n4"]) == (200, 200, 200)
    assert min(held["n3"], held["n4"]) > 60
    assert max(preferred.values()) - min(preferred.values()) <= 1
