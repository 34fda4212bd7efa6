"""Tests how a leader serves a follower whose next entry is only in the WAL."""

from __future__ import annotations

from kvnode.codec.messages import ShardHeartbeat
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.progress import Mode
from kvnode.protocol.raft.role import Role
from kvnode.types import Entry
from tests.unit.protocol.raft.raft_driver import COMMAND, DrivenRaft, new_leader, next_append


def leader_with_follower_at(index: int) -> DrivenRaft:
    """Return a leader whose log in memory begins after entry 100, and who knows where b's log ends."""
    raft = new_leader(term=3, offset=100, commit=100, reads_wal=True)
    raft.write()
    next_append(raft, "b")
    raft.result("b", 100, success=False, hint_index=index, hint_term=1)
    return raft


def read_window(raft: DrivenRaft, first: int, last: int, term: int = 1, now: float = 100.0) -> None:
    """Let the leader ask for a window, and answer with these entries."""
    assert next_append(raft, "b", now) is None
    assert raft.out_window_for.pop() == "b"
    entries = [Entry(index, term, COMMAND, b"") for index in range(first, last + 1)]
    leader.on_window_read(raft.core, "b", raft.progress["b"].next, RaftLog(first - 1, 1, entries))


def sent(raft: DrivenRaft, now: float = 100.0) -> tuple[int, int] | None:
    """Return the previous index and the number of entries of the next append for b."""
    append = next_append(raft, "b", now)
    return None if append is None else (append.previous_index, len(append.entries))


def test_follower_gets_a_window_and_then_the_log_in_memory() -> None:
    raft = leader_with_follower_at(90)
    read_window(raft, 81, 100)
    assert sent(raft) == (90, 10)
    raft.result("b", 100)
    assert sent(raft) == (100, 1)
    assert (raft.progress["b"].window, raft.out_snapshot_to) == (None, [])


def test_only_one_window_is_read_at_a_time() -> None:
    raft = leader_with_follower_at(90)
    assert (sent(raft), sent(raft), raft.out_window_for) == (None, None, ["b"])


def test_follower_gets_a_snapshot_if_the_wal_lacks_its_entry() -> None:
    raft = leader_with_follower_at(90)
    sent(raft)
    leader.on_window_read(raft.core, "b", 91, None)
    assert (raft.progress["b"].mode, raft.out_snapshot_to) == (Mode.SNAPSHOT, ["b"])


def test_empty_follower_gets_a_snapshot() -> None:
    raft = leader_with_follower_at(0)
    assert (sent(raft), raft.out_window_for, raft.out_snapshot_to) == (None, [], ["b"])


def test_follower_without_space_gets_a_snapshot() -> None:
    raft = leader_with_follower_at(90)
    read_window(raft, 81, 100)
    sent(raft)
    raft.result("b", 0, success=False, out_of_space=True)
    assert raft.out_snapshot_to == ["b"]


def test_nothing_is_read_for_a_peer_that_is_down() -> None:
    raft = leader_with_follower_at(90)
    assert (sent(raft, 110.0), raft.out_window_for, raft.out_snapshot_to) == (None, [], [])
    raft.ack("b", 1, 111.0, 111.0)
    read_window(raft, 81, 100, now=111.0)


def test_one_rejection_skips_a_window_of_a_conflicting_term() -> None:
    raft = leader_with_follower_at(90)
    read_window(raft, 51, 100, term=2)
    sent(raft)
    raft.result("b", 90, success=False, hint_index=90, hint_term=1)
    assert sent(raft) == (50, 50)


def test_new_leader_keeps_the_need_of_a_replica_that_has_not_responded() -> None:
    raft = DrivenRaft(term=3, offset=100, commit=100)
    raft.on_heartbeat("b", ShardHeartbeat(term=3, needed_after=40), 100.0)
    raft.role = Role.CANDIDATE
    leader.become_leader(raft.core, 100.0)
    raft.result("b", 100)
    assert raft.needed_after == 40
    raft.result("c", 70)
    assert raft.needed_after == 70


def test_snapshot_in_flight_counts_with_its_index_until_it_is_unnecessary() -> None:
    raft = leader_with_follower_at(0)
    raft.result("c", 101)
    sent(raft)
    leader.on_snapshot_started(raft.core, "b", 100)
    assert raft.needed_after == 100
    raft.result("b", 101)
    assert raft.needed_after == 101


def test_new_leader_counts_the_lag_from_the_inherited_index_until_the_follower_responds() -> None:
    raft = DrivenRaft(term=3, offset=100, commit=100)
    raft.on_heartbeat("b", ShardHeartbeat(term=3, needed_after=40), 100.0)
    raft.role = Role.CANDIDATE
    leader.become_leader(raft.core, 100.0)
    assert (raft.core.lag("b"), raft.progress["b"].match) == (61, 0)
    raft.result("b", 100, success=False, hint_index=0)  # The follower's log is empty.
    raft.result("c", 100)
    assert (raft.core.lag("b"), raft.core.lag("c")) == (101, 1)
