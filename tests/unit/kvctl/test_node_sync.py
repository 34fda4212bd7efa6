"""Tests how `kvctl node sync` chooses its next change."""

from __future__ import annotations

import pytest

from kvapi.v1.cluster_pb2 import MEMBER_PLAN_DRAIN, MEMBER_PLAN_REMOVE, Member, NodeShards, NodesResponse
from kvctl.cli.errors import CliError
from kvctl.commands.node import Direction, next_sync_step


def joined(name: str, **fields: object) -> NodeShards:
    return NodeShards(member=Member(name=name, uid="disk"), shards=[0, 1], **fields)


def invited(name: str) -> NodeShards:
    return NodeShards(member=Member(name=name), waits_for="it has not joined yet")


def asking(name: str) -> NodeShards:
    return NodeShards(member=Member(name=name, uid="empty"), waits_for="it is waiting to join")


def step(more: list[NodeShards], wanted: str, only: Direction | None = None) -> object:
    """Return the next step for a cluster that has n1, n2, n3~2 and `more`."""
    current = NodesResponse(copies=3, nodes=[joined("n1"), joined("n2"), joined("n3~2"), *more])
    return next_sync_step(current, {name: f"{name}:7401" for name in wanted.split()}, only)


@pytest.mark.parametrize("more", [[], [asking("n4")], [joined("n4", plan=MEMBER_PLAN_REMOVE)]])
def test_listed_node_is_added_unless_it_stays_a_member(more: list[NodeShards]) -> None:
    assert step(more, "n1 n2 n3 n4") == {"add": {"name": "n4", "address": "n4:7401"}}
    assert step(more, "n1 n2 n3 n4", Direction.REMOVE) is None


@pytest.mark.parametrize(
    "more",
    [
        [invited("n4")],
        [joined("n4", plan=MEMBER_PLAN_DRAIN)],
        [joined("n4"), asking("n4")],
        [joined("n4"), asking("n5")],
    ],
    ids=["invited", "drained", "lost disk", "unlisted candidate"],
)
def test_nothing_changes_if_the_members_are_the_listed_nodes(more: list[NodeShards]) -> None:
    assert step(more, "n1 n2 n3 n4") is None


def test_members_are_removed_one_at_a_time() -> None:
    assert step([joined("n4"), joined("n5")], "n1 n2 n3") == {"remove": {"name": "n5"}}
    assert step([joined("n4"), joined("n5", plan=MEMBER_PLAN_REMOVE)], "n1 n2 n3") == "n5 still has 2 shards"
    assert step([joined("n4"), joined("n5")], "n1 n2 n3", Direction.ADD) is None


def test_removal_waits_for_an_added_node_only_if_it_needs_that_node() -> None:
    assert step([invited("n4")], "n1 n2 n4") == "n4 must join before a member can be removed: start it"
    assert step([invited("n4"), joined("n5")], "n1 n2 n3 n4") == {"remove": {"name": "n5"}}


def test_nothing_is_removed_if_too_few_nodes_are_listed() -> None:
    with pytest.raises(CliError, match="the replication factor is 3, but only 2 nodes would be left"):
        step([joined("n4")], "n1 n2")
