"""Tests of Raft elections and pre-vote (Ongaro 2014, sections 3.4, 3.6.1, 4.2.3 and 9.6)."""

from __future__ import annotations

import pytest

from kvapi.v1 import election_pb2
from kvnode.codec.messages import ShardHeartbeat
from kvnode.protocol.raft.role import Role
from kvnode.types import HardState
from tests.unit.protocol.raft.raft_driver import DrivenRaft, new_leader


def test_election_timeout_starts_a_pre_vote() -> None:
    """The term and the vote do not change until a majority has granted the pre-vote."""
    raft = DrivenRaft((1,), term=1)
    raft.on_time(raft.deadline)
    assert (raft.role, raft.term, raft.vote) == (Role.PRE_CANDIDATE, 1, "")
    assert [(to, m.term, m.pre_vote) for to, m in raft.sent()] == [("b", 2, True), ("c", 2, True)]
    assert raft.hard_state_due() is None


def test_timer_before_the_election_deadline_does_nothing() -> None:
    raft = DrivenRaft()
    raft.on_time(raft.deadline - 0.001)
    assert (raft.role, raft.sent()) == (Role.FOLLOWER, [])


def test_deferred_first_campaign_waits_for_a_late_preferred_leader_but_not_forever() -> None:
    """The replica waits longer than the maximum election timeout, but campaigns if no leader appears."""
    raft = DrivenRaft(voters="bac", now=100.0)
    raft.schedule_first_campaign(100.0)
    raft.on_time(100.0 + 2 * raft.settings.election_timeout_max)
    assert raft.role is Role.FOLLOWER
    raft.on_time(100.1 + 3 * raft.settings.election_timeout_max)
    assert raft.role is Role.PRE_CANDIDATE


def test_only_voter_of_a_new_shard_campaigns_at_once() -> None:
    raft = DrivenRaft(voters="a", now=100.0)
    raft.schedule_first_campaign(100.0)
    raft.on_time(100.0)
    assert (raft.role, raft.term) == (Role.CANDIDATE, 1)


@pytest.mark.parametrize(
    ("voters", "term"),
    [("abc", 0), ("bac", 1), ("a", 1)],
    ids=["preferred leader", "later term", "only voter in a later term"],
)
def test_first_campaign_is_not_moved_for_the_preferred_leader_or_in_a_later_term(
    voters: str, term: int
) -> None:
    """Neither the normal first election nor any failover changes."""
    raft = DrivenRaft(voters=voters, term=term)
    deadline = raft.deadline
    raft.schedule_first_campaign(0.0)
    assert raft.deadline == deadline


def test_pre_vote_majority_starts_a_new_term() -> None:
    """The candidate votes for itself, and sends its last index and term with the vote requests."""
    raft = DrivenRaft((1, 1), term=1)
    raft.on_time(raft.deadline)
    raft.sent()
    raft.voted("c", 2, pre=True)
    assert (raft.role, raft.term, raft.vote) == (Role.CANDIDATE, 2, "a")
    assert [(to, m.term, m.last_log_index, m.last_log_term, m.pre_vote) for to, m in raft.sent()] == [
        ("b", 2, 2, 1, False),
        ("c", 2, 2, 1, False),
    ]


def test_candidate_wins_only_once_its_own_vote_is_durable() -> None:
    """A crash could lose the vote, and the replica could then vote again in the same term (invariant 1)."""
    raft = DrivenRaft()
    raft.on_time(raft.deadline)
    raft.voted("b", 1, pre=True)
    raft.voted("b", 1)
    assert raft.role is Role.CANDIDATE
    raft.write()
    assert raft.role is Role.LEADER


def test_candidate_ignores_votes_from_earlier_terms_and_pre_votes() -> None:
    raft = DrivenRaft()
    raft.on_time(raft.deadline)
    raft.voted("b", 1, pre=True)
    raft.write()
    raft.on_time(raft.deadline)
    raft.voted("b", 2, pre=True)
    raft.write()
    assert (raft.role, raft.term) == (Role.CANDIDATE, 2)
    raft.voted("b", 1)
    raft.voted("b", 2, pre=True)
    assert raft.role is Role.CANDIDATE
    raft.voted("b", 2)
    assert raft.role is Role.LEADER


def test_late_rejection_does_not_cancel_a_granted_vote() -> None:
    raft = DrivenRaft(voters="abcde")
    raft.on_time(raft.deadline)
    for voter in "bc":
        raft.voted(voter, 1, pre=True)
    raft.write()
    raft.voted("b", 1)
    raft.voted("b", 0, granted=False)
    raft.voted("c", 1)
    assert raft.role is Role.LEADER


def test_votes_from_non_voters_do_not_count() -> None:
    raft = DrivenRaft()
    raft.on_time(raft.deadline)
    raft.voted("z", 1, pre=True)
    assert raft.role is Role.PRE_CANDIDATE


def test_majority_of_rejections_ends_the_campaign() -> None:
    raft = DrivenRaft()
    raft.on_time(raft.deadline)
    raft.voted("b", 0, granted=False, pre=True)
    raft.voted("c", 0, granted=False, pre=True)
    assert raft.role is Role.FOLLOWER


def test_vote_response_with_a_higher_term_makes_a_follower() -> None:
    """A rejected pre-vote is how a replica that was partitioned learns the current term."""
    raft = DrivenRaft(term=1)
    raft.on_time(raft.deadline)
    raft.voted("b", 7, granted=False, pre=True)
    assert (raft.role, raft.term, raft.vote) == (Role.FOLLOWER, 7, "")


def test_granted_vote_is_persisted_with_the_response() -> None:
    """The response is in the same `Ready` as the hard state that it depends on."""
    raft = DrivenRaft(term=1)
    assert raft.ask_vote("b", 2).granted
    assert raft.hard_state_due() == (2, "b", 0)


def test_voter_grants_one_vote_per_term() -> None:
    """A repeated request from the same candidate is granted again."""
    raft = DrivenRaft(term=1)
    assert raft.ask_vote("b", 2).granted
    assert not raft.ask_vote("c", 2).granted
    assert raft.ask_vote("b", 2).granted
    assert raft.ask_vote("c", 3).granted


def test_vote_in_a_known_term_is_persisted() -> None:
    raft = DrivenRaft(term=2)
    raft.write()
    assert raft.ask_vote("b", 2).granted
    assert raft.hard_state_due() == HardState(2, "b", 0)


def test_persisted_vote_holds_after_a_restart() -> None:
    raft = DrivenRaft(term=2, vote="b")
    assert not raft.ask_vote("c", 2).granted


@pytest.mark.parametrize("pre", [False, True])
def test_candidate_missing_from_the_local_configuration_can_get_the_vote(pre: bool) -> None:
    """The voter's configuration may be older than the candidate's. `PeerHeaders` rejects real non-members."""
    assert DrivenRaft().ask_vote("z", 1, pre=pre).granted


@pytest.mark.parametrize("pre", [False, True])
def test_learner_grants_votes(pre: bool) -> None:
    """The learner may have been promoted without knowing it, and a rejection could leave the shard
    leaderless.
    """
    assert DrivenRaft(voters="bcd").ask_vote("b", 1, pre=pre).granted


@pytest.mark.parametrize(
    ("last", "granted"), [((5, 2), True), ((9, 3), True), ((4, 2), False), ((9, 1), False)]
)
@pytest.mark.parametrize("pre", [False, True])
def test_readded_voter_rejects_candidates_behind_its_former_log(
    last: tuple[int, int], granted: bool, pre: bool
) -> None:
    """Entries that were committed with the help of the replica's deleted log must not be lost."""
    raft = DrivenRaft(term=2)
    raft.floor = (2, 5)
    assert raft.ask_vote("b", 3, last, pre=pre).granted is granted


@pytest.mark.parametrize(("terms", "campaigns"), [((1, 2), False), ((1, 2, 2), True), ((1, 3), True)])
def test_readded_replica_does_not_campaign_while_behind_its_former_log(
    terms: tuple[int, ...], campaigns: bool
) -> None:
    """An old snapshot can make the replica a voter again, and with another stale voter it would form a
    majority.
    """
    raft = DrivenRaft(terms, term=3)
    raft.floor = (2, 3)
    raft.on_time(raft.deadline)
    assert bool(raft.sent()) is campaigns


@pytest.mark.parametrize(
    ("last", "granted"), [((2, 2), True), ((3, 2), True), ((1, 3), True), ((1, 2), False), ((9, 1), False)]
)
@pytest.mark.parametrize("pre", [False, True])
def test_candidate_with_an_outdated_log_is_rejected(last: tuple[int, int], granted: bool, pre: bool) -> None:
    """Leader Completeness depends on this rule (section 3.6.1), which applies to pre-votes too."""
    assert DrivenRaft((1, 2), term=2).ask_vote("b", 3, last, pre=pre).granted is granted


def test_granting_a_pre_vote_changes_no_state() -> None:
    """Unlike a vote, a pre-vote may be granted to two candidates."""
    raft = DrivenRaft(term=1)
    assert raft.ask_vote("b", 2, pre=True).granted
    assert raft.ask_vote("c", 2, pre=True).granted
    assert (raft.term, raft.vote, raft.hard_state_due()) == (1, "", None)
    assert not raft.ask_vote("b", 1, pre=True).granted


@pytest.mark.parametrize("pre", [False, True])
def test_voter_with_a_live_leader_rejects_votes_and_keeps_its_term(pre: bool) -> None:
    """Leader stickiness keeps a candidate with a higher term from disrupting a healthy leader (section
    4.2.3).
    """
    raft = DrivenRaft(term=1)
    raft.append("b", 1, (0, 0), now=100.0)
    response = raft.ask_vote("c", 9, now=100.8, pre=pre)
    assert (response.granted, response.term, raft.term) == (False, 1, 1)
    assert raft.ask_vote("c", 9, now=100.81, pre=pre).granted


def test_leader_stickiness_outlasts_a_higher_term_from_a_late_response() -> None:
    """The leader does not know of that term, so its lease still relies on this voter."""
    raft = DrivenRaft(term=1)
    raft.on_time(raft.deadline)
    assert raft.heartbeat("b", 1, now=110.0)
    raft.voted("c", 2, granted=False, pre=True, now=110.1)
    assert raft.term == 2
    assert not raft.ask_vote("c", 2, now=110.2).granted
    assert raft.ask_vote("c", 2, now=110.81).granted


def test_leadership_transfer_overrides_leader_stickiness() -> None:
    """The leader itself requested the election (section 3.10)."""
    raft = DrivenRaft(term=1)
    raft.append("b", 1, (0, 0), now=100.0)
    assert raft.ask_vote("c", 2, now=100.1, transfer=True).granted


def test_leader_rejects_vote_requests_except_for_a_transfer() -> None:
    """Check-quorum, and not a candidate, decides when the leader steps down."""
    raft = new_leader()
    response = raft.ask_vote("c", 9)
    assert (response.granted, raft.role, raft.term) == (False, Role.LEADER, 1)
    assert raft.ask_vote("c", 9, transfer=True).granted


def test_election_timeout_never_expires_during_leader_stickiness() -> None:
    """A candidate votes for itself, so an earlier timeout could violate the leader's lease."""
    for seed in range(200):
        raft = DrivenRaft(term=1)
        raft.rng.seed(seed)
        raft.append("b", 1, (0, 0), now=100.0)
        assert not raft.has_live_leader(raft.deadline)


def test_restarted_voter_assumes_the_longest_leader_stickiness() -> None:
    """The voter does not remember when it last heard from its leader."""
    from kvnode.protocol.raft.configuration import Configuration
    from kvnode.protocol.raft.core import Raft
    from kvnode.protocol.raft.log import RaftLog
    from kvnode.types import HardState

    voter = DrivenRaft(term=3)
    voters = Configuration(("a", "b", "c"))
    fresh = Raft(0, "a", voters, RaftLog(), HardState(3, "b", 0), voter.settings, voter.rng, bytes, 50.0)
    assert fresh.has_live_leader(50.8)
    assert not fresh.has_live_leader(50.81)
    new = Raft(0, "a", voters, RaftLog(), HardState(), voter.settings, voter.rng, bytes, 50.0)
    assert not new.has_live_leader(50.0)


def test_candidate_follows_a_leader_of_its_own_term() -> None:
    """The term does not change, so the candidate keeps its vote (section 3.4)."""
    raft = DrivenRaft()
    raft.on_time(raft.deadline)
    raft.voted("b", 1, pre=True)
    raft.append("c", 1, (0, 0), (1,))
    assert (raft.role, raft.leader, raft.vote) == (Role.FOLLOWER, "c", "a")


def test_single_voter_leads_once_its_vote_is_durable() -> None:
    raft = DrivenRaft(voters="a")
    raft.on_time(raft.deadline)
    assert raft.role is Role.CANDIDATE
    raft.write()
    assert (raft.role, raft.commit) == (Role.LEADER, 0)
    raft.write()
    assert raft.commit == 1


@pytest.mark.parametrize("condition", ["stalled", "full", "learner"])
def test_replica_that_cannot_lead_does_not_campaign(condition: str) -> None:
    """A learner, or a replica with a stalled or full disk, ignores its election timeout and TimeoutNow."""
    raft = DrivenRaft(term=1, voters="bcd" if condition == "learner" else "abc")
    if condition == "stalled":
        raft.on_disk_stalled(True, 100.0)
    elif condition == "full":
        raft.on_disk_full(True)
    due = raft.deadline
    raft.on_time(due)
    assert (raft.role, raft.sent()) == (Role.FOLLOWER, [])
    assert raft.deadline > due
    raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=1), due)
    assert raft.role is Role.FOLLOWER


def test_leader_failure_brings_the_campaign_forward_to_the_end_of_stickiness() -> None:
    """The replicas campaign at staggered times, and not before the voters may grant votes."""
    deadlines = []
    for me in "ac":
        raft = DrivenRaft(term=1, me=me)
        raft.append("b", 1, (0, 0), now=100.0)
        raft.on_node_failed("c" if me == "a" else "a", 100.1)
        late = raft.deadline
        raft.on_node_failed("b", 100.1)
        assert raft.deadline <= late
        deadlines.append(raft.deadline)
    assert 100.808 <= deadlines[0] < 100.87
    assert 100.928 <= deadlines[1] < 101.0


@pytest.mark.parametrize("but", ["", "a lease", "alive", "heard again", "an earlier term"])
def test_stickiness_ends_early_only_for_a_failed_leader_without_a_lease(but: str) -> None:
    """The failure detector may be wrong, and a leader with a lease may still be serving reads."""
    raft = DrivenRaft(term=1)
    raft.on_heartbeat("b", ShardHeartbeat(term=1, without_lease=but != "a lease"), 100.0)
    if but == "an earlier term":
        raft.append("b", 2, (0, 0), now=100.0)
    if but != "alive":
        raft.on_node_failed("b", 100.0)
    if but == "heard again":
        raft.append("b", 1, (0, 0), now=100.0)
    assert (raft.deadline < 100.808) == (not but)
    assert not raft.ask_vote("c", 3, now=100.4).granted
    assert raft.ask_vote("c", 3, now=100.41).granted == (not but)


def test_rejected_early_campaign_is_retried_at_the_normal_time() -> None:
    """The other voter may not have detected the leader's failure yet."""
    raft = DrivenRaft(term=1)
    raft.on_heartbeat("b", ShardHeartbeat(term=1, without_lease=True), 100.0)
    raft.on_node_failed("b", 100.1)
    raft.on_time(raft.deadline)
    raft.voted("c", 1, granted=False, pre=True, now=100.5)
    assert 100.808 <= raft.deadline < 100.87


def test_timeout_now_from_another_term_is_ignored() -> None:
    raft = DrivenRaft(term=3)
    raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=2), 100.0)
    assert raft.role is Role.FOLLOWER
    raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=3), 100.0)
    assert (raft.role, raft.term, [m.leadership_transfer for _, m in raft.sent()]) == (
        Role.CANDIDATE,
        4,
        [True, True],
    )
    raft.on_timeout_now(election_pb2.TimeoutNowRequest(term=3), 100.0)
    assert raft.term == 4
