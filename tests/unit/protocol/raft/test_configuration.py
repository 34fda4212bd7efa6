"""Who votes, also while that changes: majorities of two sides, and the configurations that a log holds."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import replication_pb2
from kvnode.invariant import InvariantViolated
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION, Configuration, Configurations
from kvnode.protocol.raft.role import ENTRY_COMMAND
from kvnode.types import Entry
from tests.unit.protocol.raft.driven import DrivenRaft, committed_in_term, take

GROUPS = st.lists(st.sampled_from("abcdefg"), min_size=1, unique=True).map(tuple)
CONFIGURATIONS = st.builds(
    lambda voters, outgoing, learners: Configuration(
        voters, outgoing, tuple(name for name in learners if name not in voters + outgoing)
    ),
    GROUPS,
    st.just(()) | GROUPS,
    st.just(()) | GROUPS,
)
VOTES = st.dictionaries(st.sampled_from("abcdefgz"), st.booleans())
THREE = Configuration(("a", "b", "c"))
JOINT = Configuration(("a", "d", "e"), ("a", "b", "c"), ("f",))


def command(configuration: Configuration) -> bytes:
    """As it stands in the log."""
    return replication_pb2.Command(configure=configuration.to_command()).SerializeToString()


def entry(index: int, configuration: Configuration | None = None, term: int = 1) -> Entry:
    """One of the log; None: any command."""
    if configuration is None:
        return Entry(index, term, ENTRY_COMMAND, b"")
    return Entry(index, term, ENTRY_CONFIGURATION, command(configuration))


# ---- majorities -------------------------------------------------------------------------------------------------------------


@given(CONFIGURATIONS, VOTES)
def test_vote_is_won_by_a_majority_of_each_side_and_lost_by_one_against_it(
    known: Configuration, votes: dict[str, bool]
) -> None:
    """Neither learners nor strangers count, and who has not answered counts for neither."""
    sides = [side for side in (known.voters, known.outgoing) if side]
    assert known.has_won(votes) == all(
        sum(votes.get(name) is True for name in side) > len(side) // 2 for side in sides
    )
    assert known.has_lost(votes) == any(
        sum(votes.get(name) is False for name in side) > len(side) // 2 for side in sides
    )
    assert not (known.has_won(votes) and known.has_lost(votes))


@given(CONFIGURATIONS)
def test_replicas_are_named_once_with_the_new_voters_first(known: Configuration) -> None:
    """Who votes on both sides, too. What is written into the log says the same."""
    assert list(known.electorate) == list(dict.fromkeys(known.voters + known.outgoing))
    assert list(known.replicas) == list(dict.fromkeys(known.voters + known.outgoing + known.learners))
    assert Configuration.of(replication_pb2.Command.FromString(command(known)).configure) == known


@pytest.mark.parametrize(
    ("yes", "won"), [("abc", False), ("ade", False), ("ab", False), ("bcde", True), ("abd", True)]
)
def test_joint_vote_needs_the_old_and_the_new_voters(yes: str, won: bool) -> None:
    """Three voters that were, and three that will be; one of them is in both."""
    assert JOINT.has_won(dict.fromkeys(yes, True)) is won
    assert JOINT.has_lost(dict.fromkeys("bc", False))
    assert JOINT.has_lost(dict.fromkeys("de", False))
    assert not JOINT.has_lost(dict.fromkeys("cef", False))


# ---- in the log -------------------------------------------------------------------------------------------------------------


def test_configuration_in_the_log_is_in_force_until_it_is_removed_again() -> None:
    """Committed or not; then the one before counts again."""
    known = Configurations(4, THREE, [entry(4, JOINT), entry(5), entry(6, JOINT)])
    assert (known.last, known.last_index) == (JOINT, 6)
    assert not known.on_appended([entry(7)])
    assert not known.on_truncated(7)
    assert known.on_truncated(5)
    assert (known.last, known.last_index) == (THREE, 4)


STEPS = st.lists(
    st.tuples(st.just("append"), st.none() | CONFIGURATIONS)
    | st.tuples(st.just("truncate"), st.integers(1, 5))
    | st.tuples(st.just("apply"), st.integers(1, 5)),
    max_size=30,
)


@given(STEPS)
def test_configurations_follow_the_log_through_appends_and_truncations(
    steps: list[tuple[str, object]],
) -> None:
    """Always the last one that the log has; what is applied is never removed, and need not be remembered."""
    known = Configurations(0, THREE, [])
    log = [(0, THREE)]
    applied = 0
    last = 0
    for step, argument in steps:
        if step == "append":
            last += 1
            appended = argument if isinstance(argument, Configuration) else None
            assert known.on_appended([entry(last, appended)]) is (appended is not None)
            if appended is not None:
                log.append((last, appended))
        elif step == "truncate" and isinstance(argument, int):
            first = max(applied, last - argument) + 1
            assert known.on_truncated(first) is (log[-1][0] >= first)
            log = [one for one in log if one[0] < first]
            last = first - 1
        elif isinstance(argument, int):
            applied = min(last, applied + argument)
            known.on_applied(applied)
        assert (known.last_index, known.last) == log[-1]


def test_follower_counts_by_the_last_configuration_that_it_was_sent() -> None:
    """It is in force before it is committed, and void when another leader's entries replace it."""
    follower = DrivenRaft((1,), term=1)
    request = replication_pb2.ShardAppend(term=1, previous_index=1, previous_term=1)
    request.entries.add(term=1, kind=ENTRY_CONFIGURATION, data=command(JOINT))
    follower.on_append("b", request, None, 100.0)
    assert follower.configuration == JOINT
    assert follower.append("c", 2, (1, 1), (2,)).success
    assert (follower.configuration, follower.voters) == (THREE, ("a", "b", "c"))


# ---- at the leader ----------------------------------------------------------------------------------------------------------


def test_leader_in_a_joint_configuration_commits_what_both_sides_have() -> None:
    """It feeds the new replicas at once, and learners without counting them."""
    raft = committed_in_term()
    assert leader.may_configure(raft.core)
    leader.configure(raft.core, command(JOINT), 100.0)
    assert sorted(raft.progress) == ["b", "c", "d", "e", "f"]
    raft.write()
    index = raft.log.last_index
    commit = raft.commit
    for peer in "bcfd":
        assert raft.commit == commit
        assert not leader.may_configure(raft.core)
        take(raft, peer)
        raft.result(peer, index)
    assert raft.commit == index
    assert leader.may_configure(raft.core)


def test_change_of_replicas_before_the_last_one_has_ended_is_a_mistake() -> None:
    """Two at once could leave two groups that decide without each other; so could one before an entry of the own term."""
    raft = committed_in_term()
    leader.configure(raft.core, command(JOINT), 100.0)
    with pytest.raises(InvariantViolated):
        leader.configure(raft.core, command(THREE), 100.0)


def test_strong_read_in_a_joint_configuration_waits_for_both_sides() -> None:
    """Another leader could have been elected by one of them."""
    raft = committed_in_term()
    leader.configure(raft.core, command(Configuration(("c", "d", "e"), ("a", "b", "c"))), 100.0)
    leader.on_read(raft.core, "read", 100.0)
    leader.on_round_started(raft.core, 1)
    for peer in "bc":
        raft.ack(peer, 1, sent_at=101.0, now=101.1)
    assert raft.reads_out() == []
    raft.ack("d", 1, sent_at=101.0, now=101.1)
    assert [token for token, _ in raft.reads_out()] == ["read"]
