"""Tests of the allocator: a shard's number of replicas, their nodes, and its preferred leader."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.protocol.placement.allocator import allocate, choose, effective_replication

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
def test_effective_replication_is_limited_by_the_node_count(
    nodes: int, wanted: int, voters: int, followers: int
) -> None:
    """With too few nodes, the number of voters is odd, because one more voter would tolerate no more
    failures.
    """
    assert effective_replication(nodes, wanted) == (voters, followers)


@given(st.integers(1, 20), st.integers(1, 7))
def test_too_few_nodes_give_an_odd_number_of_voters_and_at_most_one_learner(nodes: int, wanted: int) -> None:
    voters, followers = effective_replication(nodes, wanted)
    assert voters + followers == min(nodes, wanted)
    assert followers in (0, 1)
    assert voters % 2 == 1 or voters == wanted


def zones_of(names: Iterable[str], nodes: Mapping[str, str]) -> int:
    """Count the distinct zones of `names`. A node without a zone counts as its own zone."""
    return len(dict.fromkeys((nodes[name], "" if nodes[name] else name) for name in names))


@given(NODES, st.integers(1, 7), st.data())
def test_choose_maximizes_zones_and_prefers_current_replicas(
    nodes: dict[str, str], count: int, data: st.DataObject
) -> None:
    """Current replicas are kept as long as they are in distinct zones."""
    holders = data.draw(st.lists(st.sampled_from(sorted(nodes)), max_size=count, unique=True))
    load = data.draw(st.dictionaries(st.sampled_from(sorted(nodes)), st.integers(0, 9)))
    chosen = choose(3, nodes, count, holders, load)
    assert len(chosen) == len(dict.fromkeys(chosen)) == min(count, len(nodes))
    assert zones_of(chosen, nodes) == min(len(chosen), zones_of(nodes, nodes))
    if zones_of(holders, nodes) == len(holders):
        assert set(holders) <= set(chosen)


@given(NODES, st.integers(1, 7), st.integers(1, 40))
def test_allocation_is_independent_of_node_order_and_spreads_over_zones(
    nodes: dict[str, str], wanted: int, shards: int
) -> None:
    shuffled = list(nodes.items())
    random.Random(shards).shuffle(shuffled)
    allocation = allocate(nodes, shards, wanted)
    assert allocate(dict(shuffled), shards, wanted) == allocation
    for voters, followers in allocation:
        assert (len(voters), len(followers)) == effective_replication(len(nodes), wanted)
        holders = [*voters, *followers]
        assert zones_of(holders, nodes) == min(len(holders), zones_of(nodes, nodes))


def test_nodes_in_the_same_zone_share_its_replicas() -> None:
    nodes = {"n1": "x", "n2": "y", "n3": "z", "n4": "z"}
    allocation = allocate(nodes, 200, 3)
    held = {name: sum(name in voters for voters, _ in allocation) for name in nodes}
    preferred = {name: sum(name == voters[0] for voters, _ in allocation) for name in nodes}
    assert (held["n1"], held["n2"], held["n3"] + held["n4"]) == (200, 200, 200)
    assert min(held["n3"], held["n4"]) > 60
    assert max(preferred.values()) - min(preferred.values()) <= 1
