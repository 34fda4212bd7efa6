"""Tests of `Replica`: outcomes of proposals, flushes, snapshots and staleness."""

from __future__ import annotations

import pytest

from kvapi.v1 import replication_pb2
from kvnode.codec.messages import ShardHeartbeat
from kvnode.errors import NoLeader, OutcomeUnknown
from kvnode.shard.client_sessions import WriteResult
from kvnode.shard.replica import QUORUM_AGE_UNKNOWN, UNKNOWN_AFTER
from kvnode.types import Origin
from tests.support.pure_cluster import PureCluster
from tests.support.snapshot_rows import replace_rows

Command = replication_pb2.Command
PutCommand = replication_pb2.PutCommand


def put(key: bytes = b"k", value: bytes = b"v") -> replication_pb2.Command:
    """Return a strong put command."""
    return Command(put=PutCommand(key=key, value=value))


def cluster_with_leader(nodes: int = 3, **options: int) -> PureCluster:
    """Return an idle cluster in which node 1 is the leader."""
    cluster = PureCluster(nodes, **options)
    cluster.time = 10.0
    cluster.start_all()
    cluster.campaign("1")
    cluster.settle()
    cluster.send_heartbeats("1")
    cluster.settle()
    return cluster


def test_write_is_acknowledged_only_after_apply() -> None:
    """An entry is applied once it is both committed and durable on the local disk."""
    cluster = cluster_with_leader()
    cluster.propose("1", put(), "w")
    for message in list(cluster.network):
        cluster.deliver(message)
    cluster.durable("2")
    cluster.durable("3")
    for message in list(cluster.network):
        cluster.deliver(message)
    assert (cluster.nodes["1"].replica.raft.commit, "w" in cluster.outcomes) == (2, False)
    cluster.durable("1")
    assert cluster.outcomes["w"] == WriteResult(2, False)


def test_follower_rejects_write_with_definite_error() -> None:
    """The write was never proposed, so the router can safely forward it."""
    cluster = cluster_with_leader()
    cluster.propose("2", put(), "w")
    assert isinstance(cluster.outcomes["w"], NoLeader)
    assert "the leader is 1" in cluster.outcomes["w"].message


def test_leader_rejects_write_during_leadership_transfer() -> None:
    """The log must stop growing so that the target can catch up (Raft thesis, section 3.10)."""
    cluster = cluster_with_leader()
    cluster.transfer_leadership("1", "2")
    cluster.propose("1", put(), "w")
    assert isinstance(cluster.outcomes["w"], NoLeader)


def test_overwritten_proposal_fails_with_definite_error() -> None:
    """By the Log Matching property, the entry can never commit."""
    cluster = cluster_with_leader()
    cluster.propose("1", put(), "w")
    cluster.network.clear()
    cluster.durable("1")
    cluster.time += 2.0
    cluster.tick("1")
    cluster.campaign("2")
    cluster.settle()
    cluster.time += 0.6
    cluster.tick("2")
    cluster.send_heartbeats("2")
    cluster.settle()
    cluster.send_heartbeats("2")
    cluster.settle()
    assert isinstance(cluster.outcomes["w"], NoLeader)


def test_proposal_of_deposed_leader_times_out_with_unknown_outcome() -> None:
    """The old leader never learns what happened to the entry, so it must not report a definite failure."""
    cluster = cluster_with_leader()
    cluster.propose("1", put(), "w")
    cluster.network.clear()
    cluster.durable("1")
    cluster.time += 2.0
    cluster.tick("1")
    cluster.time += UNKNOWN_AFTER - 0.1
    cluster.tick("1")
    assert "w" not in cluster.outcomes
    cluster.time += 0.2
    cluster.tick("1")
    assert isinstance(cluster.outcomes["w"], OutcomeUnknown)


def test_proposal_whose_index_is_reused_by_reelected_leader_has_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A re-elected leader may get a new write before it has failed the proposals of its earlier term.

    The displaced proposal must no longer count toward the pending bytes.
    """
    cluster = cluster_with_leader()
    replica = cluster.nodes["1"].replica
    drain = cluster.drain
    for token in ("taken", "term start", "given away"):
        cluster.propose("1", put(), token)
    cluster.network.clear()
    cluster.durable("1")
    cluster.time += 2.0
    cluster.tick("1")
    cluster.campaign("2")
    cluster.settle()
    cluster.time += 0.6
    cluster.tick("2")
    cluster.send_heartbeats("2")
    cluster.settle()
    cluster.time += 0.9
    monkeypatch.setattr(
        cluster, "drain", lambda node: None if node.replica is replica and replica.is_leader else drain(node)
    )
    cluster.campaign("1")
    cluster.settle()
    assert (replica.is_leader, sorted(replica.proposals.by_index)) == (True, [3, 4])
    cluster.propose("1", put(), "new")
    monkeypatch.undo()
    drain(cluster.nodes["1"])
    cluster.settle()
    assert isinstance(cluster.outcomes["given away"], OutcomeUnknown)
    assert (cluster.outcomes["new"], len(replica.proposals)) == (WriteResult(4, False), 0)


def test_proposal_covered_by_snapshot_has_unknown_outcome() -> None:
    """A snapshot contains the state but not the entries that produced it."""
    cluster = cluster_with_leader()
    replica = cluster.nodes["1"].replica
    cluster.propose("1", put(), "w")
    cluster.network.clear()
    cluster.durable("1")
    snapshot = cluster_with_leader()
    snapshot.propose("1", put(), "x")
    snapshot.settle()
    snapshot.flush("1")
    disk = snapshot.nodes["1"].disk
    with disk.store.snapshot(0) as rows:
        replace_rows(cluster.nodes["1"].disk.store, 0, list(rows))
    cluster.nodes["1"].table.reset()
    replica.on_snapshot_installed(2, 1)
    cluster.drain(cluster.nodes["1"])
    assert (replica.applied, type(cluster.outcomes["w"])) == (2, OutcomeUnknown)


def test_eventual_write_timestamp_exceeds_session_timestamp() -> None:
    """The session's earlier write went to a node with a fast clock. The later write must still win."""
    cluster = cluster_with_leader()
    replica = cluster.nodes["2"].replica
    ahead = replica.clock() + (300 << 16)
    replica.accept(b"k", b"later", ahead, "e", cluster.now("2"))
    assert [write.hlc for write in replica.pending_writes.held_at_key(b"k")] == [ahead + 1]


def test_eventual_write_is_acknowledged_when_durable_and_ordered_after_visible_writes() -> None:
    """Its base is the applied index, and its timestamp exceeds the key's version and pending writes."""
    cluster = cluster_with_leader()
    cluster.nodes["1"].skew_ms = 400
    cluster.propose("1", put(), "w")
    cluster.settle()
    cluster.send_heartbeats("1")
    cluster.settle()
    cluster.accept("2", b"k", b"1", "e1")
    cluster.accept("2", b"k", b"2", "e2")
    assert "e1" not in cluster.outcomes
    cluster.durable("2")
    first = cluster.outcomes["e1"]
    second = cluster.outcomes["e2"]
    version = cluster.nodes["2"].replica.machine.rows.version(b"k")
    assert version is not None
    assert (first.base, first.sequence, second.sequence) == (2, 1, 2)
    assert version.hlc < first.hlc < second.hlc


def test_pending_writes_keep_order_across_flush_and_restart() -> None:
    """The test uses more than ten writes, because the store returns rows in byte order, not numeric order."""
    cluster = cluster_with_leader()
    cluster.crash("1")
    for number in range(12):
        cluster.accept("2", b"k", b"%d" % number, number)
    cluster.settle()
    cluster.flush("2")
    cluster.crash("2")
    cluster.start("2")
    holder = cluster.nodes["2"].replica.pending_writes
    assert [write.sequence for write in holder.writes()] == list(range(1, 13))
    assert holder.held(Origin("2", 1)) == 12


def test_row_deletions_of_failed_flush_are_repeated_by_next_flush() -> None:
    """The store contains the rows of the last successful flush."""
    cluster = cluster_with_leader()
    replica = cluster.nodes["2"].replica
    cluster.accept("2", b"k", b"v", "e")
    cluster.settle()
    held = [key for key, value in replica.local_rows() if value is not None]
    replica.on_flushed(1, 0)
    replica.pending_writes.on_sequenced(replica.me, 1)
    assert replica.local_rows() == [(held[0], None)]
    # The flush fails, for example on a full disk, so `on_flushed` is not called.
    assert replica.local_rows() == [(held[0], None)]
    replica.on_flushed(1, 0)
    assert replica.local_rows() == []


def test_flushed_state_counts_as_committed_after_a_restart() -> None:
    """The commit index in the hard state is only a hint."""
    cluster = cluster_with_leader()
    cluster.propose("1", put(), "w")
    cluster.settle()
    cluster.flush("1", cut=False)
    cluster.crash("1")
    cluster.start("1")
    replica = cluster.nodes["1"].replica
    assert (replica.applied, replica.raft.commit, replica.raft.log.offset) == (2, 2, 1)


def test_snapshot_install_wakes_session_waiters() -> None:
    cluster = cluster_with_leader()
    node = cluster.nodes["1"]
    node.replica.waiters.for_change("waiting")
    cluster.drain(node)
    assert "waiting" not in cluster.outcomes
    other = cluster_with_leader()
    other.propose("1", put(), "w")
    other.settle()
    other.flush("1")
    with other.nodes["1"].disk.store.snapshot(0) as rows:
        replace_rows(node.disk.store, 0, list(rows))
    node.table.reset()
    node.replica.on_snapshot_installed(2, 1)
    cluster.drain(node)
    assert cluster.outcomes["waiting"] is None


def test_log_compaction_after_flush_retains_entries_for_slow_followers() -> None:
    """This is invariant 14. The retained entries are only an optimization that avoids snapshots."""
    cluster = cluster_with_leader()
    for number in range(6):
        cluster.propose("1", put(value=b"%d" % number), number)
    cluster.settle()
    replica = cluster.nodes["1"].replica
    replica.on_flushed(5, 2)
    assert replica.raft.log.offset == 3
    replica.on_flushed(5, 100)
    assert replica.raft.log.offset == 3


def test_append_is_rejected_during_snapshot_install() -> None:
    """The log must not change while a snapshot replaces the state."""
    cluster = cluster_with_leader()
    node = cluster.nodes["2"]
    node.replica.installing = True
    cluster.propose("1", put(), "w")
    for message in list(cluster.network):
        if message.to == "2":
            cluster.deliver(message)
    assert node.replica.raft.log.last_index == 1
    assert [m.body.out_of_space for m in cluster.network if m.source == "2"] == [True]


def test_entries_after_matching_snapshot_survive_restart() -> None:
    """These entries were acknowledged. A snapshot marker in the WAL would discard them on restart."""
    cluster = cluster_with_leader()
    for number in range(3):
        cluster.propose("1", put(value=b"%d" % number), number)
    cluster.settle()
    cluster.flush("1", cut=False)
    cluster.propose("1", put(value=b"last"), "last")
    cluster.settle()
    cluster.crash("2")
    cluster.start("2")
    cluster.network.clear()
    cluster._send_snapshot(cluster.nodes["1"], "2")
    cluster.deliver(cluster.network[-1])
    cluster.durable("2")
    replica = cluster.nodes["2"].replica
    assert (replica.applied, replica.raft.log.last_index) == (4, 5)
    cluster.crash("2")
    cluster.start("2")
    replica = cluster.nodes["2"].replica
    assert (replica.applied, replica.raft.log.last_index) == (4, 5)


# ---- staleness -------------------------------------------------------------------------------------------


def test_no_staleness_bound_until_leader_commits_in_its_term() -> None:
    """A new leader's commit index may be lower than what the previous leader acknowledged."""
    cluster = PureCluster(3)
    cluster.time = 10.0
    cluster.start_all()
    cluster.campaign("1")
    for _ in range(6):
        for message in [m for m in cluster.network if m.kind.startswith("vote")]:
            cluster.deliver(message)
        for name in cluster.names:
            if not cluster.nodes["1"].replica.is_leader:
                cluster.durable(name)
    replica = cluster.nodes["1"].replica
    assert replica.is_leader
    assert replica.make_heartbeat("2", cluster.now("1")).quorum_age_ms == QUORUM_AGE_UNKNOWN
    assert replica.staleness(cluster.now("1")) is None
    assert not replica.caught_up
    follower = cluster.nodes["2"].replica
    lead = ShardHeartbeat(term=1, quorum_age_ms=QUORUM_AGE_UNKNOWN)
    assert follower.on_heartbeat("1", lead, 9.9, 10.0)
    assert follower.staleness(10.0) is None


def test_follower_staleness_counts_from_leaders_last_quorum() -> None:
    """Staleness is the time since the heartbeat was sent, by the follower's clock, plus the quorum age.

    A heartbeat counts only after the follower has applied its commit index.
    """
    cluster = cluster_with_leader()
    replica = cluster.nodes["2"].replica
    lead = ShardHeartbeat(term=1, commit=1, match=1, quorum_age_ms=50)
    assert replica.on_heartbeat("1", lead, 19.9, 20.0)
    staleness = replica.staleness(20.0)
    assert staleness is not None
    assert abs(staleness - 0.15) < 1e-9
    later = ShardHeartbeat(term=1, commit=9, match=1, quorum_age_ms=0)
    assert replica.on_heartbeat("1", later, 20.5, 20.6)
    later_staleness = replica.staleness(20.6)
    assert later_staleness is not None
    assert abs(later_staleness - 0.75) < 1e-9


def test_leader_with_slow_disk_reports_staleness_of_applied_state() -> None:
    """A majority without the leader's disk can commit an entry, and followers may already serve it."""
    cluster = cluster_with_leader()
    replica = cluster.nodes["1"].replica
    began = cluster.now("1")
    cluster.propose("1", put(), "w")
    for message in list(cluster.network):
        cluster.deliver(message)
    cluster.durable("2")
    cluster.durable("3")
    for message in list(cluster.network):
        cluster.deliver(message)
    cluster.time += 0.4
    for progress in replica.raft.progress.values():
        progress.acked_at = cluster.now("1")
    staleness = replica.staleness(cluster.now("1"))
    assert staleness is not None
    assert staleness >= cluster.now("1") - began - 1e-9
    cluster.durable("1")
    assert replica.staleness(cluster.now("1")) == 0.0


def test_no_staleness_bound_until_leader_applies_earlier_terms() -> None:
    """A new leader's applied state may still lack writes that the old leader acknowledged."""
    cluster = cluster_with_leader()
    replica = cluster.nodes["1"].replica
    assert replica.staleness(cluster.now("1")) is not None
    replica.raft.term_start_index = 5
    replica.raft.commit = 5
    assert replica.staleness(cluster.now("1")) is None
    assert not replica.caught_up or replica.staleness_tracker.at is not None
