"""Tests of Raft replication, commitment and snapshots (Ongaro 2014, sections 3.5 and 3.6, chapter 5)."""

from __future__ import annotations

import pytest

from kvnode.codec.messages import ShardAppendResult
from kvnode.invariant import InvariantViolated
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.configuration import Configuration
from kvnode.protocol.raft.progress import Mode
from kvnode.protocol.raft.role import Role
from tests.unit.protocol.raft.raft_driver import DrivenRaft, committed_in_term, new_leader, next_append

# ---- the follower ------------------------------------------------------------------------------------------


def test_follower_rejects_append_from_older_term_without_an_index() -> None:
    """The sender may be the leader of the response's term by then, and an index would make it back up
    needlessly.
    """
    raft = DrivenRaft((1, 1), term=3)
    response = raft.append("b", 2, (1, 1), (2,))
    assert (response.success, response.term, response.index) == (False, 3, 0)
    assert (raft.log_terms(), raft.leader) == ([1, 1], "")


def test_follower_applies_appended_entries_only_once_durable() -> None:
    """An entry is applied only if it is both committed and on this node's disk (invariant 2)."""
    raft = DrivenRaft((1,), term=1)
    response = raft.append("b", 1, (1, 1), (1, 1), commit=3)
    assert (response.success, response.index, raft.commit, raft.applicable) == (True, 3, 3, 1)
    raft.write()
    assert raft.applicable == 3


def test_follower_commits_only_up_to_the_end_of_the_append() -> None:
    """Entries after the append may still conflict with the leader's log (figure 3.1, rule 5)."""
    raft = DrivenRaft((1, 1, 1), term=2)
    raft.append("b", 2, (1, 1), (), commit=3)
    assert raft.commit == 1


@pytest.mark.parametrize(
    ("terms", "previous", "hint"),
    [
        ((1, 1), (5, 3), (2, 1)),
        ((1, 2, 2, 2), (4, 1), (1, 1)),
        ((1, 2, 2), (3, 3), (3, 2)),
        ((), (4, 2), (0, 0)),
    ],
)
def test_mismatched_append_is_rejected_with_a_conflict_hint(
    terms: tuple[int, ...], previous: tuple[int, int], hint: tuple[int, int]
) -> None:
    """The hint is the highest index that may match, so whole terms are skipped."""
    raft = DrivenRaft(terms, term=3)
    response = raft.append("b", 3, previous, (3,))
    assert (response.success, response.index, (response.hint_index, response.hint_term)) == (
        False,
        previous[0],
        hint,
    )
    assert raft.log_terms() == list(terms)


def test_conflicting_append_replaces_the_log_suffix() -> None:
    """The conflicting entry and all later ones are removed (figure 3.1, rule 3).

    The new ones are not yet stable.
    """
    raft = DrivenRaft((1, 2, 2, 2), term=2)
    raft.append("b", 3, (1, 1), (3, 3))
    assert (raft.log_terms(), raft.log.stable) == ([1, 3, 3], 1)
    assert [entry.index for entry in raft.entries_due()] == [2, 3]


def test_hard_state_commits_no_entry_that_is_not_yet_durable() -> None:
    """A full disk takes the hard state without its entries, so a restart would commit those they replace."""
    raft = DrivenRaft((1, 1, 1), term=1)
    raft.append("b", 2, (1, 1), (2, 2), commit=3)
    assert raft.hard_state_due() == (2, "", 1)


def test_late_duplicate_append_truncates_nothing() -> None:
    """Only a conflict truncates the log, and a shorter duplicate is not a conflict (invariant 9)."""
    raft = DrivenRaft((1,), term=1)
    raft.append("b", 1, (1, 1), (1, 1, 1))
    raft.entries_due()
    response = raft.append("b", 1, (1, 1), (1,))
    assert (response.success, response.index, raft.log_terms(), raft.entries_due()) == (
        True,
        2,
        [1, 1, 1, 1],
        [],
    )


def test_append_that_conflicts_with_a_committed_entry_violates_an_invariant() -> None:
    raft = DrivenRaft((1, 1), term=1, commit=2)
    with pytest.raises(InvariantViolated):
        raft.append("b", 2, (1, 1), (2,))


def test_append_that_starts_in_the_compacted_prefix_matches() -> None:
    """Compacted entries are committed, so by Leader Completeness every later leader has them."""
    raft = DrivenRaft((2, 2), term=2, offset=5, commit=5)
    response = raft.append("b", 2, (3, 2), (2, 2, 2, 2, 2))
    assert (response.success, response.index, raft.log.last_index, raft.log_terms()) == (
        True,
        8,
        8,
        [2, 2, 2],
    )
    response = raft.append("b", 2, (1, 2), (2,))
    assert (response.success, response.index) == (True, 5)


def test_two_leaders_in_one_term_violate_an_invariant() -> None:
    """Both a follower and a leader check Election Safety."""
    raft = DrivenRaft(term=1)
    raft.append("b", 1, (0, 0))
    with pytest.raises(InvariantViolated):
        raft.append("c", 1, (0, 0))
    with pytest.raises(InvariantViolated):
        new_leader().append("b", 1, (0, 0))


def test_heartbeat_is_accepted_only_once_its_term_is_durable() -> None:
    """The acknowledgement can confirm a read, so the term must be on disk first (invariant 1)."""
    raft = DrivenRaft(term=1)
    assert not raft.heartbeat("b", 2)
    raft.write()
    assert raft.heartbeat("b", 2)
    assert not raft.heartbeat("c", 1)
    assert raft.leader == "b"


def test_heartbeat_commits_only_up_to_the_match_index() -> None:
    """After the match index, the follower's log may differ from the leader's."""
    raft = DrivenRaft((1, 1, 1), term=1)
    raft.heartbeat("b", 1, commit=3, match=2)
    assert raft.commit == 2


def test_recovered_commit_index_is_clamped_to_the_log() -> None:
    assert DrivenRaft((1, 1), term=1, commit=9).commit == 2
    assert DrivenRaft((1,), term=1, offset=5).commit == 5


# ---- the leader --------------------------------------------------------------------------------------------


def test_new_leader_appends_an_entry_of_its_own_term() -> None:
    """Committing this entry also commits the entries of earlier terms (section 3.6.2)."""
    raft = new_leader((1, 1), term=1)
    assert (raft.term, raft.log_terms(), raft.term_start_index, raft.commit) == (2, [1, 1, 2], 3, 0)


def test_leader_counts_its_own_entry_only_once_durable() -> None:
    """One follower and a leader that has not synced are not a majority of three (invariant 2)."""
    raft = new_leader()
    next_append(raft, "b")
    raft.result("b", 1)
    assert raft.commit == 0
    raft.write()
    assert raft.commit == 1


def test_leader_commits_through_followers_but_applies_only_durable_entries() -> None:
    raft = new_leader()
    for peer in "bc":
        next_append(raft, peer)
        raft.result(peer, 1)
    assert (raft.commit, raft.applicable) == (1, 0)


def test_entry_of_an_older_term_on_a_majority_is_not_committed() -> None:
    """An older entry is committed only through an entry of the leader's own term (figure 3.7)."""
    raft = new_leader((1, 1), term=1)
    raft.write()
    next_append(raft, "b")
    raft.result("b", 2)
    assert raft.commit == 0
    raft.result("b", 3)
    assert raft.commit == 3


@pytest.mark.parametrize("acked", [(5,), (5, 5), (0, 5)])
def test_commit_with_five_voters_needs_three_replicas(acked: tuple[int, ...]) -> None:
    raft = new_leader(voters="abcde")
    leader.propose(raft.core, [b""] * 4)
    raft.write()
    for peer, index in zip("bc", acked, strict=False):
        next_append(raft, peer)
        if index:
            raft.result(peer, index)
    assert raft.commit == (5 if acked == (5, 5) else 0)


def test_leader_ignores_append_results_from_older_terms_and_non_members() -> None:
    raft = new_leader(term=3)
    raft.write()
    raft.on_append_result("b", ShardAppendResult(term=3, success=True, index=1), 100.0)
    raft.result("z", 1)
    assert raft.commit == 0


def test_append_result_with_a_higher_term_deposes_the_leader() -> None:
    """This is the rule for all servers in figure 3.1."""
    raft = new_leader()
    raft.on_append_result("b", ShardAppendResult(term=9), 100.0)
    assert (raft.role, raft.term, raft.progress) == (Role.FOLLOWER, 9, {})


def test_rejected_probe_backs_up_by_the_hint_and_ignores_stale_rejections() -> None:
    """A rejection belongs to the current probe only if it carries that probe's previous index."""
    raft = new_leader((1, 1, 1, 3, 3), term=3)
    append = next_append(raft, "b")
    assert append is not None
    assert append.previous_index == 5
    raft.result("b", 4, success=False, hint_index=1, hint_term=1)
    assert raft.progress["b"].next == 6
    raft.result("b", 5, success=False, hint_index=4, hint_term=2)
    assert raft.progress["b"].next == 4
    append = next_append(raft, "b")
    assert append is not None
    assert (append.previous_index, [e.term for e in append.entries]) == (3, [3, 3, 4])


def test_probe_mode_sends_one_append_until_a_response_or_timeout() -> None:
    raft = new_leader()
    assert next_append(raft, "b") is not None
    assert next_append(raft, "b") is None
    raft.on_time(100.6)
    assert "b" in raft.append_wanted
    assert next_append(raft, "b", 100.6) is not None


def test_replicate_mode_pipelines_appends() -> None:
    raft = committed_in_term()
    leader.propose(raft.core, [b"1"])
    first = next_append(raft, "b")
    leader.propose(raft.core, [b"2"])
    second = next_append(raft, "b")
    assert first is not None
    assert second is not None
    assert (first.previous_index, second.previous_index) == (1, 2)


def test_append_that_overtook_its_predecessor_is_sent_again_if_the_responses_are_reordered_too() -> None:
    """No later append would reveal the gap in an idle shard."""
    raft = new_leader()
    raft.write()
    next_append(raft, "b")
    raft.result("b", 1)
    for _ in range(2):
        leader.propose(raft.core, [b""])
        next_append(raft, "b")
    raft.result("b", 2)
    raft.result("b", 2, success=False, hint_index=1, hint_term=raft.term)
    append = next_append(raft, "b")
    assert append is not None
    assert (append.previous_index, len(append.entries)) == (2, 1)


def test_replicate_mode_limits_the_entries_in_flight() -> None:
    raft = committed_in_term(append_ahead_entries_max=2, append_size_bytes_max=1)
    leader.propose(raft.core, [b"x"] * 9)
    sent = [append for _ in range(9) if (append := next_append(raft, "b")) is not None and append.entries]
    assert len(sent) == 2
    raft.result("b", 3)
    assert (next_append(raft, "b") or sent[0]).entries


def test_failed_append_restarts_probing_from_the_match_index() -> None:
    """The appends in flight may have been lost."""
    raft = committed_in_term()
    leader.propose(raft.core, [b"1", b"2"])
    next_append(raft, "b")
    leader.on_append_failed(raft.core, "b", 100.0)
    assert (raft.progress["b"].mode, raft.progress["b"].next) == (Mode.PROBE, 2)
    assert next_append(raft, "b", 100.01) is None
    assert next_append(raft, "b", 100.06) is not None


@pytest.mark.parametrize("how", ["broken", "full"])
def test_failed_probe_does_not_trigger_a_snapshot(how: str) -> None:
    """A new leader's match index is 0, so falling back to it would reach the compacted prefix needlessly."""
    raft = new_leader((1, 1, 1), term=1, commit=3)
    raft.log.compact(2)
    assert next_append(raft, "c") is not None
    if how == "broken":
        leader.on_append_failed(raft.core, "c", 100.0)
    else:
        raft.result("c", 0, success=False, out_of_space=True)
    assert next_append(raft, "c", 101.0) is not None
    assert (raft.progress["c"].mode, raft.out_snapshot_to) == (Mode.PROBE, [])


def test_follower_whose_next_entry_is_compacted_gets_a_snapshot() -> None:
    """Only one snapshot is in flight at a time, and appends resume after it succeeds (chapter 5)."""
    raft = new_leader((1, 1, 1), term=1, commit=3)
    raft.write()
    raft.log.compact(3)
    next_append(raft, "b")
    raft.result("b", 3, success=False, hint_index=1, hint_term=1)
    assert next_append(raft, "b") is None
    assert (raft.progress["b"].mode, raft.out_snapshot_to) == (Mode.SNAPSHOT, ["b"])
    assert next_append(raft, "b") is None
    leader.on_snapshot_done(raft.core, "b", 3, False, 100.0)
    assert next_append(raft, "b", 100.1) is None
    assert next_append(raft, "b", 101.0) is None
    assert raft.out_snapshot_to == ["b", "b"]
    leader.on_snapshot_done(raft.core, "b", 3, True, 101.0)
    append = next_append(raft, "b", 101.0)
    assert append is not None
    assert (append.previous_index, raft.progress["b"].match) == (3, 3)


def test_appends_in_flight_can_make_a_snapshot_unnecessary() -> None:
    """The follower catches up and returns to REPLICATE, and the snapshot's later failure changes nothing."""
    raft = new_leader((1, 1, 1), term=1, commit=3)
    raft.write()
    raft.log.compact(3)
    raft.progress["b"].mode = Mode.SNAPSHOT
    raft.progress["b"].next = 1
    raft.result("b", 2)
    assert raft.progress["b"].mode is Mode.SNAPSHOT
    raft.result("b", 4)
    assert (raft.progress["b"].mode, raft.progress["b"].next) == (Mode.REPLICATE, 5)
    leader.on_snapshot_done(raft.core, "b", 3, False, 100.0)
    assert raft.progress["b"].mode is Mode.REPLICATE


def test_installed_snapshot_keeps_a_matching_log_and_replaces_a_conflicting_one() -> None:
    """The snapshot also determines the configuration."""
    raft = DrivenRaft((1, 1, 1), term=2)
    raft.on_snapshot_installed(2, 1, raft.configuration)
    assert (raft.commit, raft.log.last_index, raft.entries_due()) == (2, 3, [])
    raft = DrivenRaft((1, 1, 1), term=2)
    raft.on_snapshot_installed(2, 2, Configuration(("a", "b", "d")))
    assert (raft.commit, raft.log.last_index, raft.entries_due()) == (2, 2, [])
    assert raft.voters == ("a", "b", "d")


def test_snapshot_from_an_older_term_is_rejected() -> None:
    raft = DrivenRaft(term=4)
    assert not raft.on_snapshot_offered("b", 3, 100.0)
    assert raft.on_snapshot_offered("b", 4, 100.0)
    assert raft.leader == "b"


# ---- check-quorum and leadership transfer ------------------------------------------------------------------


def test_leader_steps_down_without_acks_from_a_majority() -> None:
    """The leader may be partitioned together with clients that still send it requests (check-quorum)."""
    raft = committed_in_term()
    leader.on_read(raft.core, "read", 100.0)
    raft.ack("b", 1, sent_at=101.0, now=101.1)
    raft.on_time(102.5)
    assert raft.role is Role.LEADER
    raft.on_time(102.61)
    assert (raft.role, raft.term, raft.leader, raft.reads_out()) == (Role.FOLLOWER, 1, "", [("read", None)])


def test_rejected_or_stale_acks_do_not_satisfy_check_quorum() -> None:
    """A follower rejects a heartbeat if its term is not yet durable or if it follows another leader."""
    raft = committed_in_term()
    raft.ack("b", 1, sent_at=101.5, now=101.5, accepted=False)
    raft.ack("b", 1, sent_at=101.5, now=101.5, term=0)
    raft.on_time(101.7)
    assert raft.role is Role.FOLLOWER


def test_leader_with_a_stalled_disk_steps_down() -> None:
    """This is required by invariant 6."""
    raft = committed_in_term()
    raft.on_disk_stalled(True, 100.5)
    assert (raft.role, raft.leader) == (Role.FOLLOWER, "")


def test_leader_with_a_full_disk_keeps_leading() -> None:
    """The leader can still serve reads, which need no disk space."""
    raft = committed_in_term()
    raft.on_disk_full(True)
    assert raft.role is Role.LEADER


def test_transfer_sends_timeout_now_only_once_the_target_has_every_entry() -> None:
    """These are steps 1 to 3 of section 3.10."""
    raft = committed_in_term()
    leader.propose(raft.core, [b"1"])
    assert leader.start_transfer(raft.core, "b", 100.0)
    assert raft.sent() == []
    next_append(raft, "b")
    raft.result("b", 2)
    assert [(to, type(m).__name__, m.term) for to, m in raft.sent()] == [("b", "TimeoutNowRequest", 1)]
    raft.result("b", 2)
    assert raft.sent() == []


def test_stalled_transfer_times_out() -> None:
    raft = committed_in_term()
    assert leader.start_transfer(raft.core, "c", 100.0)
    assert not leader.start_transfer(raft.core, "b", 100.0)
    raft.ack("b", 1, sent_at=100.7, now=100.7)
    raft.on_time(100.8)
    assert raft.transfer is None
    assert not leader.start_transfer(raft.core, "z", 100.8)


def test_leadership_moves_to_the_preferred_leader_once_it_stays_healthy() -> None:
    """The waiting period restarts whenever the preferred leader is unhealthy."""
    raft = new_leader(voters="cab", me="a")
    raft.write()
    next_append(raft, "c")
    raft.result("c", 1)
    for now, healthy in ((100.0, True), (104.0, True), (104.5, False), (105.5, True), (110.0, True)):
        leader.maybe_rebalance(raft.core, "c" if healthy else "", now)
        assert raft.transfer is None
    leader.maybe_rebalance(raft.core, "c", 110.6)
    assert raft.transfer is not None
    assert raft.transfer.to == "c"


def test_most_advanced_follower_is_the_candidate_with_the_longest_log() -> None:
    raft = committed_in_term()
    raft.progress["c"].match = 9
    assert leader.most_advanced_follower(raft.core, ["b", "c"]) == "c"
    assert leader.most_advanced_follower(raft.core, ["b"]) == "b"
    assert leader.most_advanced_follower(raft.core, []) is None
