"""Tests of strong reads by ReadIndex (Ongaro 2014, section 6.4) and by the optional lease (section 6.4.1)."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import election_pb2
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.role import Role
from tests.unit.protocol.raft.raft_driver import DrivenRaft, committed_in_term, new_leader, next_append


def test_read_waits_for_the_first_commit_of_the_term() -> None:
    """Before that commit, the leader may not know what its predecessor acknowledged (invariant 3)."""
    raft = new_leader((1, 1), term=1, commit=1)
    leader.on_read(raft.core, "read", 100.0)
    leader.on_round_started(raft.core, 5)
    raft.ack("b", 5, 100.0, 100.1)
    assert raft.reads_out() == []
    raft.write()
    next_append(raft, "b")
    raft.result("b", 3)
    assert raft.reads_out() == [("read", 3)]


def test_read_is_released_by_a_round_that_starts_after_it() -> None:
    """A round that started earlier does not prove that the replica still led when the read arrived."""
    raft = committed_in_term()
    leader.on_round_started(raft.core, 5)
    leader.on_read(raft.core, "read", 100.0)
    assert raft.round_wanted
    raft.ack("b", 5, 100.0, 100.1)
    raft.ack("c", 5, 100.0, 100.1)
    assert raft.reads_out() == []
    leader.on_round_started(raft.core, 6)
    assert not raft.round_wanted
    raft.ack("b", 6, 100.2, 100.3)
    assert raft.reads_out() == [("read", 1)]


def test_reads_of_one_round_are_released_together_in_order() -> None:
    """A read that arrives after the round has started waits for the next round."""
    raft = committed_in_term()
    for token in ("1", "2"):
        leader.on_read(raft.core, token, 100.0)
    leader.on_round_started(raft.core, 1)
    leader.on_read(raft.core, "3", 100.0)
    raft.ack("c", 1, 100.0, 100.1)
    assert [token for token, _ in raft.reads_out()] == ["1", "2"]
    leader.on_round_started(raft.core, 2)
    raft.ack("b", 1, 100.0, 100.1)
    assert raft.reads_out() == []
    raft.ack("b", 2, 100.0, 100.1)
    assert [token for token, _ in raft.reads_out()] == ["3"]


def test_read_index_is_the_commit_index_at_arrival() -> None:
    raft = committed_in_term()
    leader.on_read(raft.core, "read", 100.0)
    leader.propose(raft.core, [b""])
    raft.write()
    next_append(raft, "b")
    raft.result("b", 2)
    leader.on_round_started(raft.core, 1)
    raft.ack("b", 1, 100.0, 100.1)
    assert raft.reads_out() == [("read", 1)]


def test_read_ignores_acks_that_are_rejections_stale_or_from_non_members() -> None:
    raft = committed_in_term()
    leader.on_read(raft.core, "read", 100.0)
    leader.on_round_started(raft.core, 1)
    raft.ack("b", 1, 100.0, 100.1, accepted=False)
    raft.ack("b", 1, 100.0, 100.1, term=0)
    raft.ack("z", 1, 100.0, 100.1)
    assert raft.reads_out() == []


def test_round_acknowledged_by_a_minority_releases_no_read() -> None:
    raft = committed_in_term_of_five()
    leader.on_read(raft.core, "read", 100.0)
    leader.on_round_started(raft.core, 1)
    raft.ack("b", 1, 100.0, 100.1)
    assert raft.reads_out() == []
    raft.ack("e", 1, 100.0, 100.1)
    assert raft.reads_out() == [("read", 1)]


def committed_in_term_of_five() -> DrivenRaft:
    """Return a leader of five voters whose first entry is committed."""
    raft = new_leader(voters="abcde")
    raft.write()
    for peer in "bc":
        next_append(raft, peer)
        raft.result(peer, 1)
    return raft


def test_deposed_leader_releases_pending_reads_without_an_index() -> None:
    """The caller can then retry the reads on the new leader."""
    raft = committed_in_term()
    leader.on_read(raft.core, "read", 100.0)
    raft.heartbeat("b", 2)
    assert (raft.role, raft.reads_out()) == (Role.FOLLOWER, [("read", None)])


def test_single_voter_reads_immediately_after_its_first_commit() -> None:
    raft = DrivenRaft(voters="a")
    raft.on_time(raft.deadline)
    raft.write()
    leader.on_read(raft.core, "early", 100.0)
    assert raft.reads_out() == []
    raft.write()
    assert raft.reads_out() == [("early", 1)]
    leader.on_read(raft.core, "late", 100.0)
    assert raft.reads_out() == [("late", 1)]


# ---- the lease ---------------------------------------------------------------------------------------------


def lease_holder(**options: Any) -> DrivenRaft:
    """Return a leader with a lease from heartbeats sent at time 110."""
    raft = committed_in_term(leader_lease=True, **options)
    raft.ack("b", 1, sent_at=110.0, now=110.3)
    return raft


def test_lease_runs_from_the_send_time_and_expires_before_leader_stickiness() -> None:
    """The lease lasts 0.8 s minus drift from sending. Stickiness lasts 0.8 s plus drift from receipt."""
    raft = lease_holder()
    assert leader.holds_lease(raft.core, 110.791)
    assert not leader.holds_lease(raft.core, 110.793)
    voter = DrivenRaft(term=1)
    voter.heartbeat("a", 1, now=110.0)
    assert voter.has_live_leader(110.807)


def test_lease_is_disabled_by_default() -> None:
    raft = committed_in_term()
    raft.ack("b", 1, sent_at=110.0, now=110.1)
    assert not leader.holds_lease(raft.core, 110.2)


def test_lease_serves_no_read_before_the_first_commit_of_the_term() -> None:
    """The lease rules out other leaders, but this leader may not yet know the latest commit index."""
    raft = new_leader(leader_lease=True)
    raft.ack("b", 1, sent_at=100.0, now=100.1)
    leader.on_read(raft.core, "read", 100.1)
    assert raft.reads_out() == []


def test_lease_needs_recent_acks_from_a_majority() -> None:
    raft = new_leader(voters="abcde", leader_lease=True)
    raft.ack("b", 1, sent_at=110.0, now=110.1)
    assert not leader.holds_lease(raft.core, 110.2)
    raft.ack("c", 1, sent_at=110.0, now=110.1)
    assert leader.holds_lease(raft.core, 110.2)


def test_lease_is_forfeited_once_timeout_now_is_sent() -> None:
    """TimeoutNow may arrive long after the transfer was aborted, and its election overrides leader
    stickiness.
    """
    raft = lease_holder()
    assert leader.start_transfer(raft.core, "b", 110.3)
    assert not leader.holds_lease(raft.core, 110.3)
    assert isinstance(raft.sent()[-1][1], election_pb2.TimeoutNowRequest)
    raft.ack("b", 2, sent_at=111.2, now=111.3)
    raft.on_time(111.3)
    assert raft.transfer is None
    assert not leader.holds_lease(raft.core, 111.3)


def test_lease_is_held_again_after_a_transfer_that_sent_no_timeout_now() -> None:
    raft = lease_holder()
    assert leader.start_transfer(raft.core, "c", 110.3)
    raft.ack("b", 2, sent_at=111.2, now=111.3)
    raft.on_time(111.3)
    assert leader.holds_lease(raft.core, 111.3)


def with_commit_at_b(voters: str = "abc") -> DrivenRaft:
    """Return a leader whose followers all have its first entry, and that has sent "b" the commit index."""
    raft = new_leader(voters=voters)
    raft.write()
    for peer in voters[1:]:
        next_append(raft, peer)
        raft.result(peer, 1)
    raft.progress["b"].heartbeat_commit = 1
    return raft


def test_request_of_a_follower_in_the_same_term_confirms_the_leader() -> None:
    raft = with_commit_at_b()
    assert leader.read_index_for(raft.core, "b", raft.term) == 1


def test_request_of_a_follower_in_another_term_confirms_nothing() -> None:
    """A follower in a later term may have elected a leader that has committed more (invariant 3)."""
    raft = with_commit_at_b()
    assert leader.read_index_for(raft.core, "b", raft.term + 1) is None
    assert leader.read_index_for(raft.core, "b", 0) is None


def test_request_of_one_follower_among_five_voters_confirms_nothing() -> None:
    raft = with_commit_at_b("abcde")
    assert leader.read_index_for(raft.core, "b", raft.term) is None


def test_request_of_a_follower_confirms_nothing_before_the_first_commit_of_the_term() -> None:
    raft = new_leader((1, 1), term=1, commit=1)
    raft.progress["b"].match = raft.progress["b"].heartbeat_commit = 1
    assert leader.read_index_for(raft.core, "b", raft.term) is None


def test_follower_without_the_commit_index_gets_it_through_a_round() -> None:
    raft = with_commit_at_b()
    raft.progress["c"].commit_sent = 0
    assert leader.read_index_for(raft.core, "c", raft.term) is None
