"""Tests of the initial placement of shards on members."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvnode.routing.shard_map import make_shard_map

NAMES = st.lists(st.from_regex(r"[a-z][a-z0-9]{0,5}", fullmatch=True), min_size=1, max_size=8, unique=True)


def members(names: list[str]) -> dict[str, str]:
    """Map each name to an address."""
    return {name: f"{name}:1" for name in names}


@given(NAMES, st.integers(1, 40), st.integers(1, 5))
def test_shard_map_does_not_depend_on_member_order(names: list[str], shards: int, factor: int) -> None:
    """Every node computes the map from its own configuration."""
    shard_map = make_shard_map(members(names), shards, factor)
    assert shard_map == make_shard_map(members(names[::-1]), shards, factor)
    assert shard_map.shards == shards
    for replicas in shard_map.replicas:
        assert len(replicas) == len(dict.fromkeys(replicas)) == min(factor, len(names))


@given(st.integers(1, 5), st.integers(1, 40))
def test_preferred_leaders_are_balanced_when_every_node_hosts_every_shard(nodes: int, shards: int) -> None:
    names = [f"n{number}" for number in range(nodes)]
    preferred = [replicas[0] for replicas in make_shard_map(members(names), shards, nodes).replicas]
    counts = [preferred.count(name) for name in names]
    assert max(counts) - min(counts) <= 1


@given(NAMES, st.integers(1, 40), st.integers(1, 4))
def test_initial_members_get_equal_numbers_of_replicas(names: list[str], shards: int, factor: int) -> None:
    shard_map = make_shard_map(members(names), shards, factor)
    hosted = [sum(name in replicas for replicas in shard_map.replicas) for name in names]
    assert max(hosted) - min(hosted) <= 1


def test_replicas_and_leaders_are_spread_over_five_nodes() -> None:
    shard_map = make_shard_map(members([f"n{number}" for number in range(5)]), 100, 3)
    hosted = [sum(name in replicas for replicas in shard_map.replicas) for name in shard_map.members]
    preferred = [sum(name == replicas[0] for replicas in shard_map.replicas) for name in shard_map.members]
    assert sum(hosted) == 300
    assert hosted == [60] * 5
    assert 18 <= min(preferred) <= max(preferred) <= 22


def test_address_of_a_non_member_is_empty() -> None:
    shard_map = make_shard_map({"a": "h:1"}, 2, 3)
    assert (shard_map.address("a"), shard_map.address("z")) == ("h:1", "")
