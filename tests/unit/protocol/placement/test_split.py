"""Tests the maps of a split, and the rule by which its votes allow the commit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvapi.v1.members_pb2 import SplitVote
from kvnode.errors import ChangeRefused
from kvnode.limits import SHARDS_MAX
from kvnode.protocol.placement import split
from kvnode.protocol.placement.cluster_map import (
    REMOVE,
    ClusterMap,
    InitialMember,
    initial_map,
    names_in,
    validate_map,
)

Votes = dict[str, list[SplitVote]]


def cluster(version: int = split.CLUSTER_VERSION_MIN) -> ClusterMap:
    """Return the map of four nodes with two shards of three replicas."""
    members = {f"n{number}": InitialMember(f"h{number}:1", f"disk{number}") for number in range(1, 5)}
    return initial_map(members, 2, 3, 7, version)


def frozen_map() -> ClusterMap:
    """Return that map in the handover of a split into six shards."""
    return split.frozen(split.started(cluster(), 6), True)


def votes_for(cluster_map: ClusterMap) -> Votes:
    """Return unanimous votes. Shard 0 has the longer log, and shard 1 the higher term."""
    votes: Votes = {member.name: [] for member in cluster_map.members}
    for shard, placement in enumerate(cluster_map.shards):
        for rank, name in enumerate(names_in(placement.now)):
            vote = SplitVote(shard=shard, index=90 - shard, term=3 + shard, state_hash=5, is_leader=not rank)
            votes[name].append(vote)
    return votes


@pytest.mark.parametrize(
    ("shards", "message"),
    [(2, "can only raise"), (3, "such as 4$"), (7, "such as 6 or 8"), (SHARDS_MAX + 2, "at most")],
)
def test_split_needs_a_larger_multiple_of_the_shards(shards: int, message: str) -> None:
    with pytest.raises(ChangeRefused, match=message):
        split.started(cluster(), shards)


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda each: setattr(each, "level", split.CLUSTER_VERSION_MIN - 1), "finish-upgrade"),
        (lambda each: setattr(each.split, "shards", 8), "into 8 shards is in progress"),
        (lambda each: setattr(each, "restoring", True), "being restored"),
        (lambda each: setattr(each.members[1], "uid", ""), "n2 was added but has not joined"),
        (lambda each: setattr(each.members[1], "plan", REMOVE), "n2 is being removed"),
    ],
    ids=["old version", "other split", "restore", "absent member", "leaving member"],
)
def test_split_needs_a_settled_cluster(spoil: Callable[[ClusterMap], None], message: str) -> None:
    cluster_map = cluster()
    spoil(cluster_map)
    with pytest.raises(ChangeRefused, match=message):
        split.started(cluster_map, 4)


def test_step_that_changes_nothing_keeps_the_epoch() -> None:
    plain = cluster()
    frozen = frozen_map()
    assert (split.cancelled(plain), split.frozen(plain, True), split.frozen(frozen, True)) == (
        plain,
        plain,
        frozen,
    )


def test_error_of_a_cancelled_split_stays_until_the_next_one_begins() -> None:
    cancelled = split.cancelled(frozen_map(), "no space")
    assert (cancelled.HasField("split"), cancelled.split_error) == (False, "no space")
    assert split.started(cancelled, 4).split_error == ""


def test_new_logs_begin_above_every_index_and_term() -> None:
    first = split.first_position(frozen_map(), votes_for(frozen_map()))
    assert first == (90 + split.INDEX_GAP, 4 + split.TERM_GAP)


@pytest.mark.parametrize(
    "fields", [{"index": 1}, {"term": 1}, {"state_hash": 1}, {"is_leader": False}], ids=str
)
def test_no_commit_unless_the_replicas_agree_and_one_leads(fields: dict[str, Any]) -> None:
    cluster_map = frozen_map()
    votes = votes_for(cluster_map)
    ((name, value),) = fields.items()
    setattr(votes[cluster_map.shards[1].now.voters[0]][-1], name, value)
    assert split.first_position(cluster_map, votes) is None


def test_no_commit_without_the_vote_of_a_replica() -> None:
    cluster_map = frozen_map()
    votes = votes_for(cluster_map)
    votes[cluster_map.shards[1].now.voters[-1]].pop()
    assert split.first_position(cluster_map, votes) is None


def test_no_commit_without_a_member_that_has_no_replica() -> None:
    """That member would continue to route by the old shards without being frozen."""
    cluster_map = frozen_map()
    votes = votes_for(cluster_map)
    cluster_map.members.add(name="n5", uid="disk5")
    assert split.first_position(cluster_map, votes) is None
    assert split.first_position(cluster_map, votes | {"n5": []}) is not None


def test_no_commit_while_a_replica_moves() -> None:
    cluster_map = frozen_map()
    cluster_map.shards[1].next.voters.append("n1")
    assert split.first_position(cluster_map, votes_for(cluster_map)) is None


def test_children_begin_on_their_parents_nodes_and_prefer_different_leaders() -> None:
    before = frozen_map()
    after = split.committed(before, 1_000, 5)
    for parent, placement in enumerate(before.shards):
        voters = [list(after.shards[child].now.voters) for child in split.children_of(parent, 2, 6)]
        assert [sorted(each) for each in voters] == [sorted(placement.now.voters)] * 3
        assert [each[0] for each in voters] == list(placement.now.voters)
    assert (after.HasField("split"), after.splits[0].epoch) == (False, before.epoch + 1)


def test_map_is_valid_on_both_sides_of_its_split_but_not_after_another_one() -> None:
    after = split.committed(frozen_map(), 1_000, 5)
    assert [validate_map(after, counts) for counts in ([2], [2, 6], [2, 6, 12])] == [None] * 3
    assert validate_map(after, [2, 4]) is not None
