"""Tests of leadership transfer: how long it may block writes, and which replicas decline it."""

from __future__ import annotations

import pytest

from kvapi.v1 import election_pb2
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.progress import Mode
from kvnode.protocol.raft.role import Role
from kvnode.types import Entry
from tests.unit.protocol.raft.raft_driver import (
    COMMAND,
    DrivenRaft,
    committed_in_term,
    new_leader,
    next_append,
)


def test_transfer_to_a_lagging_target_times_out_after_a_quarter_election_timeout() -> None:
    """The limit of 200 ms keeps the pause short for clients.

    A node that is shutting down may pass a longer one.
    """
    raft = committed_in_term()
    leader.propose(raft.core, [b"1"])
    assert leader.start_transfer(raft.core, "b", 100.0)
    raft.on_time(100.199)
    assert raft.transfer is not None
    raft.on_time(100.2)
    assert raft.transfer is None
    assert leader.start_transfer(raft.core, "b", 100.2, within=0.4)
    raft.on_time(100.599)
    assert raft.transfer is not None


def test_transfer_waits_longer_once_timeout_now_is_sent() -> None:
    """The target may campaign late.

    If writes had resumed, it would depose the leader and lose with a shorter log.
    """
    raft = committed_in_term()
    leader.propose(raft.core, [b"1"])
    assert leader.start_transfer(raft.core, "b", 100.0)
    next_append(raft, "b")
    raft.result("b", 2, now=100.15)
    assert [to for to, _ in raft.sent()] == ["b"]
    raft.on_time(100.949)
    assert raft.transfer is not None
    raft.ack("c", 1, sent_at=100.9, now=100.9)
    raft.on_time(100.95)
    assert (raft.role, raft.transfer) == (Role.LEADER, None)


@pytest.mark.parametrize(("to", "term", "is_aborted"), [("b", 1, True), ("c", 1, False), ("b", 0, False)])
def test_refusal_aborts_only_the_matching_transfer(to: str, term: int, is_aborted: bool) -> None:
    """The leader accepts writes again, but does not regain its lease because TimeoutNow may have been
    received.
    """
    raft = committed_in_term(leader_lease=True)
    raft.ack("b", 1, sent_at=100.0, now=100.0)
    assert leader.holds_lease(raft.core, 100.0)
    assert leader.start_transfer(raft.core, "b", 100.0)
    assert [to for to, _ in raft.sent()] == ["b"]
    leader.on_transfer_refused(raft.core, to, term)
    assert (raft.transfer is None) == is_aborted
    assert not leader.holds_lease(raft.core, 100.0)


def test_leaving_replica_does_not_campaign_even_on_timeout_now() -> None:
    """A leaving replica would soon lose the leadership again, but it keeps following and voting."""
    raft = DrivenRaft(term=3)
    raft.on_leaving(100.0)
    assert not raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=3), 100.0)
    raft.on_time(200.0)
    assert (raft.role, raft.term, raft.sent()) == (Role.FOLLOWER, 3, [])
    assert raft.deadline > 200.0
    assert raft.ask_vote("b", 4, now=200.0).granted
    raft.append("b", 4, (0, 0), now=200.0)
    assert raft.leader == "b"


@pytest.mark.parametrize("votes", ["pre-vote", "vote"])
def test_leaving_candidate_abandons_its_election(votes: str) -> None:
    """Votes that arrive later are ignored, and the candidate's own vote stays cast."""
    raft = DrivenRaft(term=3)
    raft.on_time(raft.deadline)
    if votes == "vote":
        raft.voted("b", 4, pre=True)
        raft.write()
    term = raft.term
    vote = raft.vote
    raft.on_leaving(101.0)
    raft.voted("b", 4, pre=votes == "pre-vote", now=101.0)
    assert (raft.role, raft.term, raft.vote) == (Role.FOLLOWER, term, vote)


def test_leaving_leader_accepts_writes_until_it_transfers_leadership() -> None:
    raft = committed_in_term()
    raft.on_leaving(100.0)
    assert raft.role is Role.LEADER
    assert leader.propose(raft.core, [b"1"]) == 2


def test_timeout_now_is_accepted_once_per_term() -> None:
    raft = DrivenRaft(term=3)
    assert raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=3), 100.0)
    assert not raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=3), 100.0)


@pytest.mark.parametrize(
    ("entries", "size", "caught_up"), [(999, 100, True), (1_000, 100, False), (3, 500_000, False)]
)
def test_follower_is_caught_up_if_one_append_covers_its_lag(entries: int, size: int, caught_up: bool) -> None:
    """A transfer blocks writes until the target has every entry, so the lag must be small in count and in
    bytes.
    """
    raft = new_leader(voters="cab", me="a")
    raft.write()
    next_append(raft, "c")
    raft.result("c", 1)
    raft.log.append([Entry(2 + number, 1, COMMAND, bytes(size)) for number in range(entries)])
    assert leader.is_caught_up(raft.core, "c") == caught_up
    for now in (100.0, 106.0):
        leader.maybe_rebalance(raft.core, "c", now)
    assert (raft.transfer is not None) == caught_up
    assert not leader.is_caught_up(raft.core, "b"), "the progress of b is still unknown"


def test_follower_that_lacks_compacted_entries_is_not_caught_up() -> None:
    """The entries were sent and then compacted, so the check must not try to read them from the log."""
    raft = new_leader(voters="cab", me="a")
    raft.write()
    next_append(raft, "c")
    raft.result("c", 1)
    raft.log.append([Entry(2 + number, 1, COMMAND, b"large") for number in range(3)])
    next_append(raft, "c")
    raft.write()
    raft.log.compact(3)
    assert raft.progress["c"].mode is Mode.REPLICATE
    assert not leader.is_caught_up(raft.core, "c")
