"""Tests of Raft configurations: joint quorums, and how the configuration follows the log."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import replication_pb2
from kvnode.codec.messages import LogEntry, ShardAppend
from kvnode.invariant import InvariantViolated
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION, Configuration, Configurations
from kvnode.protocol.raft.role import ENTRY_COMMAND
from kvnode.types import Entry
from tests.unit.protocol.raft.raft_driver import DrivenRaft, committed_in_term, next_append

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
    """Encode a configuration as the data of a log entry."""
    return replication_pb2.Command(configure=configuration.to_command()).SerializeToString()


def entry(index: int, configuration: Configuration | None = None, term: int = 1) -> Entry:
    """Return a configuration entry, or an ordinary entry if `configuration` is None."""
    if configuration is None:
        return Entry(index, term, ENTRY_COMMAND, b"")
    return Entry(index, term, ENTRY_CONFIGURATION, command(configuration))


# ---- quorums -----------------------------------------------------------------------------------------------


@given(CONFIGURATIONS, VOTES)
def test_election_is_won_by_both_majorities_and_lost_by_either(
    known: Configuration, votes: dict[str, bool]
) -> None:
    """Learners, non-members and voters that have not responded count neither for nor against."""
    sides = [side for side in (known.voters, known.outgoing) if side]
    assert known.has_won(votes) == all(
        sum(votes.get(name) is True for name in side) > len(side) // 2 for side in sides
    )
    assert known.has_lost(votes) == any(
        sum(votes.get(name) is False for name in side) > len(side) // 2 for side in sides
    )
    assert not (known.has_won(votes) and known.has_lost(votes))


@given(CONFIGURATIONS)
def test_replicas_are_listed_once_with_new_voters_first(known: Configuration) -> None:
    """The configuration also survives a round trip through its log encoding."""
    assert list(known.electorate) == list(dict.fromkeys(known.voters + known.outgoing))
    assert list(known.replicas) == list(dict.fromkeys(known.voters + known.outgoing + known.learners))
    assert Configuration.of(replication_pb2.Command.FromString(command(known)).configure) == known


@pytest.mark.parametrize(
    ("yes", "won"), [("abc", False), ("ade", False), ("ab", False), ("bcde", True), ("abd", True)]
)
def test_joint_vote_needs_the_old_and_the_new_voters(yes: str, won: bool) -> None:
    assert JOINT.has_won(dict.fromkeys(yes, True)) is won
    assert JOINT.has_lost(dict.fromkeys("bc", False))
    assert JOINT.has_lost(dict.fromkeys("de", False))
    assert not JOINT.has_lost(dict.fromkeys("cef", False))


# ---- in the log --------------------------------------------------------------------------------------------


def test_configuration_applies_from_append_until_truncation() -> None:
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
    """The configuration in effect is always the log's last one. Applied entries are never truncated."""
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
            log = [item for item in log if item[0] < first]
            last = first - 1
        elif isinstance(argument, int):
            applied = min(last, applied + argument)
            known.on_applied(applied)
        assert (known.last_index, known.last) == log[-1]


def test_follower_uses_the_latest_configuration_in_its_log() -> None:
    """The configuration applies before it is committed, and is reverted when another leader overwrites it."""
    follower = DrivenRaft((1,), term=1)
    request = ShardAppend(term=1, previous_index=1, previous_term=1)
    request.entries.append(LogEntry(term=1, kind=ENTRY_CONFIGURATION, data=command(JOINT)))
    follower.on_append("b", request, None, 100.0)
    assert follower.configuration == JOINT
    assert follower.append("c", 2, (1, 1), (2,)).success
    assert (follower.configuration, follower.voters) == (THREE, ("a", "b", "c"))


# ---- on the leader -----------------------------------------------------------------------------------------


def test_joint_configuration_commits_only_with_both_majorities() -> None:
    """The leader replicates to new voters and learners at once, but does not count the learners."""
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
        next_append(raft, peer)
        raft.result(peer, index)
    assert raft.commit == index
    assert leader.may_configure(raft.core)


def test_learner_receives_only_committed_entries() -> None:
    """Otherwise "c" could be the only survivor with the entry that demotes it.

    It would not campaign. The others would still need its vote, which it would refuse for their shorter logs.
    """
    raft = committed_in_term()
    leader.configure(raft.core, command(Configuration(("a", "b", "d"), THREE.voters)), 100.0)
    raft.write()
    for peer in "bcd":
        next_append(raft, peer)
        raft.result(peer, raft.log.last_index)
    leader.configure(raft.core, command(Configuration(("a", "b", "d"), (), ("c",))), 100.0)
    raft.write()
    while (early := next_append(raft, "c")) is not None:
        assert not early.entries
    next_append(raft, "b")
    raft.append_wanted.clear()
    raft.result("b", raft.log.last_index)
    assert "c" in raft.append_wanted
    append = next_append(raft, "c")
    assert append is not None
    assert [each.kind for each in append.entries] == [ENTRY_CONFIGURATION]


def test_learner_with_all_committed_entries_is_caught_up() -> None:
    """It can get no further, so a long uncommitted log must not prevent its promotion."""
    raft = committed_in_term()
    leader.configure(raft.core, command(Configuration(THREE.voters, (), ("d",))), 100.0)
    raft.write()
    for peer in "bd":
        next_append(raft, peer)
        raft.result(peer, raft.log.last_index)
    leader.propose(raft.core, [bytes(600_000)] * 2)
    assert (leader.is_caught_up(raft.core, "d"), leader.is_caught_up(raft.core, "b")) == (True, False)


def test_overlapping_configuration_changes_violate_an_invariant() -> None:
    """Two concurrent changes could create disjoint quorums."""
    raft = committed_in_term()
    leader.configure(raft.core, command(JOINT), 100.0)
    with pytest.raises(InvariantViolated):
        leader.configure(raft.core, command(THREE), 100.0)


def test_strong_read_in_a_joint_configuration_waits_for_both_majorities() -> None:
    """A single majority does not prove that no other leader has been elected."""
    raft = committed_in_term()
    leader.configure(raft.core, command(Configuration(("c", "d", "e"), ("a", "b", "c"))), 100.0)
    leader.on_read(raft.core, "read", 100.0)
    leader.on_round_started(raft.core, 1)
    for peer in "bc":
        raft.ack(peer, 1, sent_at=101.0, now=101.1)
    assert raft.reads_out() == []
    raft.ack("d", 1, sent_at=101.0, now=101.1)
    assert [token for token, _ in raft.reads_out()] == ["read"]
