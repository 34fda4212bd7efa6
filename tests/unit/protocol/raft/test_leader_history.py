"""Tests of the leader history: each leadership's previous leader, time without a leader, and cause."""

from __future__ import annotations

import pytest

from kvapi.v1 import election_pb2
from kvapi.v1.cluster_pb2 import (
    LEADERSHIP_CAUSE_NODE_FAILED,
    LEADERSHIP_CAUSE_START,
    LEADERSHIP_CAUSE_TIMEOUT,
    LEADERSHIP_CAUSE_TRANSFER,
    LEADERSHIP_CAUSE_UNSPECIFIED,
)
from kvnode.protocol.raft.leader_history import Leadership, without_leader
from kvnode.protocol.raft.role import Role
from tests.unit.protocol.raft.raft_driver import DrivenRaft, new_leader, next_append


def own_leaderships(raft: DrivenRaft) -> list[Leadership]:
    """Return the recorded leaderships of the replica under test, "a"."""
    return [leadership for leadership in raft.out_leaderships if leadership.leader == "a"]


def win(raft: DrivenRaft, now: float) -> None:
    """Make the replica win an election at `now` with b's vote. Its first entry is not yet durable."""
    raft.on_time(now)
    raft.voted("b", raft.term + 1, pre=True, now=now)
    raft.write(now)
    raft.voted("b", raft.term, now=now)
    assert raft.role is Role.LEADER


def commit(raft: DrivenRaft, now: float) -> None:
    """Commit the leader's log by making it durable locally and on b."""
    raft.write(now)
    next_append(raft, "b", now)
    raft.result("b", raft.log.last_index, now=now)


def test_leaderless_time_runs_from_the_last_contact_to_the_first_commit() -> None:
    """Winning the election is not enough, because a leader can serve only after committing an entry."""
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("c", 1, now=101.0)
    win(raft, 103.0)
    assert own_leaderships(raft) == []
    commit(raft, 103.5)
    assert own_leaderships(raft) == [Leadership(2, "a", "c", 101.0, 103.5, LEADERSHIP_CAUSE_TIMEOUT)]
    raft.result("b", raft.log.last_index, now=104.0)
    assert len(own_leaderships(raft)) == 1


def test_cause_is_start_if_no_leader_was_ever_heard() -> None:
    raft = DrivenRaft(term=7, now=100.0)
    win(raft, 102.0)
    commit(raft, 102.1)
    assert own_leaderships(raft) == [Leadership(8, "a", "", 100.0, 102.1, LEADERSHIP_CAUSE_START)]


def test_leadership_of_a_single_voter_is_recorded() -> None:
    """A single voter commits as soon as the entry is on its own disk."""
    raft = DrivenRaft(voters="a", now=100.0)
    raft.on_time(102.0)
    raft.write(102.1)
    raft.write(102.2)
    assert own_leaderships(raft) == [Leadership(1, "a", "", 100.0, 102.2, LEADERSHIP_CAUSE_START)]


@pytest.mark.parametrize("after_the_campaign", [False, True])
def test_cause_is_node_failed_after_the_leaders_node_fails(after_the_campaign: bool) -> None:
    """The failure detector's report may arrive before or during the campaign."""
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("c", 1, now=101.0)
    if after_the_campaign:
        raft.on_time(103.0)
        raft.on_node_failed("c", 103.0)
    else:
        raft.on_node_failed("c", 101.1)
    win(raft, 103.2)
    commit(raft, 103.5)
    assert own_leaderships(raft) == [Leadership(2, "a", "c", 101.0, 103.5, LEADERSHIP_CAUSE_NODE_FAILED)]


def test_cause_is_timeout_if_another_node_failed() -> None:
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("c", 1, now=101.0)
    raft.on_node_failed("b", 101.1)
    win(raft, 103.0)
    commit(raft, 103.5)
    assert own_leaderships(raft)[0].cause == LEADERSHIP_CAUSE_TIMEOUT


def test_cause_is_timeout_if_the_failed_leader_was_heard_again() -> None:
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("c", 1, now=101.0)
    raft.on_node_failed("c", 101.5)
    raft.heartbeat("c", 1, now=101.6)
    win(raft, 104.0)
    commit(raft, 104.5)
    assert own_leaderships(raft) == [Leadership(2, "a", "c", 101.6, 104.5, LEADERSHIP_CAUSE_TIMEOUT)]


def test_leaderless_time_of_a_transfer_starts_at_timeout_now() -> None:
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("c", 1, now=101.0)
    raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=1), 101.2)
    raft.write(101.2)
    raft.voted("b", 2, now=101.3)
    commit(raft, 101.4)
    assert own_leaderships(raft) == [Leadership(2, "a", "c", 101.2, 101.4, LEADERSHIP_CAUSE_TRANSFER)]


def test_cause_is_timeout_after_a_failed_transfer() -> None:
    """The target loses the transfer's election, and wins the next one after its own timeout."""
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("c", 1, now=101.0)
    raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=1), 101.2)
    raft.write(101.2)
    win(raft, 104.0)
    commit(raft, 104.5)
    assert own_leaderships(raft) == [Leadership(3, "a", "c", 101.2, 104.5, LEADERSHIP_CAUSE_TIMEOUT)]


def test_previous_leader_is_remembered_across_a_failed_election() -> None:
    """The replica votes for b, which never leads, so c remains the previous leader."""
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("c", 1, now=101.0)
    raft.on_node_failed("c", 101.5)
    assert raft.ask_vote("b", 2, now=103.0).granted
    win(raft, 106.0)
    commit(raft, 106.5)
    assert own_leaderships(raft) == [Leadership(3, "a", "c", 101.0, 106.5, LEADERSHIP_CAUSE_NODE_FAILED)]


def test_reelected_leader_counts_leaderless_time_from_its_last_quorum() -> None:
    raft = new_leader(now=100.0)
    commit(raft, 100.1)
    raft.ack("b", 1, sent_at=105.0, now=105.01)
    raft.on_time(107.0)
    assert raft.role is Role.FOLLOWER
    win(raft, 110.0)
    commit(raft, 110.2)
    assert own_leaderships(raft)[1:] == [Leadership(2, "a", "a", 105.0, 110.2, LEADERSHIP_CAUSE_TIMEOUT)]


def test_leadership_without_a_commit_is_not_recorded() -> None:
    """A leader that loses its majority before its first commit does not end the leaderless period."""
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("c", 1, now=101.0)
    win(raft, 103.0)
    raft.on_time(105.0)
    assert raft.role is Role.FOLLOWER
    win(raft, 108.0)
    commit(raft, 108.5)
    assert own_leaderships(raft) == [Leadership(3, "a", "c", 101.0, 108.5, LEADERSHIP_CAUSE_TIMEOUT)]


def test_follower_records_each_leader_once_per_term() -> None:
    """A follower that starts a pre-vote and then hears the same leader again records nothing new."""
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("b", 1, now=101.0)
    raft.heartbeat("b", 1, now=101.2)
    raft.on_time(103.0)
    assert raft.role is Role.PRE_CANDIDATE
    raft.append("b", 1, (0, 0), now=103.1)
    raft.heartbeat("c", 2, now=105.0)
    assert raft.out_leaderships == [
        Leadership(1, "b", "", 101.0, 101.0, LEADERSHIP_CAUSE_UNSPECIFIED),
        Leadership(2, "c", "b", 103.1, 105.0, LEADERSHIP_CAUSE_TIMEOUT),
    ]


def test_follower_records_node_failure_as_the_cause() -> None:
    raft = DrivenRaft(now=100.0)
    raft.heartbeat("b", 1, now=101.0)
    raft.on_node_failed("b", 101.1)
    raft.ask_vote("c", 2, now=103.0)
    raft.heartbeat("c", 2, now=103.1)
    assert raft.out_leaderships[1:] == [Leadership(2, "c", "b", 101.0, 103.1, LEADERSHIP_CAUSE_NODE_FAILED)]


def test_voters_and_the_old_leader_record_a_transfer_as_the_cause() -> None:
    """The vote request carries the transfer flag, and counts as the last contact with the old leader."""
    voter = DrivenRaft(now=100.0)
    voter.heartbeat("b", 1, now=101.0)
    assert voter.ask_vote("c", 2, now=101.2, transfer=True).granted
    voter.heartbeat("c", 2, now=101.3)
    assert voter.out_leaderships[1:] == [Leadership(2, "c", "b", 101.2, 101.3, LEADERSHIP_CAUSE_TRANSFER)]
    old = new_leader(now=100.0)
    commit(old, 100.1)
    assert old.ask_vote("c", 2, now=101.2, transfer=True).granted
    old.heartbeat("c", 2, now=101.3)
    assert old.out_leaderships[1:] == [Leadership(2, "c", "a", 101.2, 101.3, LEADERSHIP_CAUSE_TRANSFER)]


def test_without_leader_returns_the_last_leader_and_the_last_contact() -> None:
    """The shard is leaderless from the failure until the new leader's first commit."""
    raft = DrivenRaft(now=100.0)
    assert without_leader(raft.core) == ("", 100.0)
    raft.heartbeat("c", 1, now=101.0)
    assert without_leader(raft.core) is None
    raft.on_node_failed("c", 101.2)
    assert without_leader(raft.core) == ("c", 101.0)
    win(raft, 103.0)
    assert without_leader(raft.core) == ("c", 101.0)
    commit(raft, 103.5)
    assert without_leader(raft.core) is None
