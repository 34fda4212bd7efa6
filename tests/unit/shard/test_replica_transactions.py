"""Tests of `Replica` with prepared transactions: lock waiters and blocked eventual writes."""

from __future__ import annotations

import pytest

from kvapi.v1 import replication_pb2
from kvnode import limits
from kvnode.shard.apply_result import Decision
from kvnode.shard.transaction_table import Vote
from kvnode.types import Origin
from tests.support.pure_cluster import PureCluster
from tests.support.snapshot_rows import replace_rows
from tests.support.state_machine import Command, get, part, txn, txn_to_proto

ONE = txn(1)


@pytest.fixture
def cluster() -> PureCluster:
    """Return a cluster led by node 1, in which transaction ONE holds a shared lock on "k"."""
    cluster = PureCluster(3)
    cluster.time = 10.0
    cluster.start_all()
    cluster.campaign("1")
    cluster.settle()
    cluster.send_heartbeats("1")
    cluster.settle()
    prepare = replication_pb2.PrepareCommand(
        transaction=txn_to_proto(ONE), anchor=0, participants=[0, 1], part=part(get())
    )
    cluster.propose("1", Command(prepare=prepare), "vote")
    settle(cluster)
    assert isinstance(cluster.outcomes["vote"], Vote)
    return cluster


def settle(cluster: PureCluster) -> None:
    """Deliver all messages and eventual writes, and propagate the commit index."""
    cluster.settle()
    for name in cluster.names:
        cluster.replicate_eventual(name)
    cluster.settle()
    cluster.time += 0.1
    cluster.tick("1")
    cluster.send_heartbeats("1")
    cluster.settle()


def resolve(cluster: PureCluster, commit: bool = True) -> None:
    """Commit or abort transaction ONE."""
    decide = replication_pb2.DecideCommand(transaction=txn_to_proto(ONE), commit=commit, succeeded=True)
    cluster.propose("1", Command(decide=decide), "end")
    settle(cluster)
    assert isinstance(cluster.outcomes["end"], Decision)


def test_lock_waiters_wake_when_resolution_is_applied(cluster: PureCluster) -> None:
    """Waiters wake on the leader and on the followers. Other entries do not wake them."""
    for name in cluster.names:
        cluster.nodes[name].replica.waiters.for_end(f"waiting {name}")
    cluster.propose("1", Command(put=replication_pb2.PutCommand(key=b"other")), "w")
    settle(cluster)
    assert not [token for token in cluster.outcomes if str(token).startswith("waiting")]
    resolve(cluster)
    assert sorted(token for token in cluster.outcomes if str(token).startswith("waiting")) == [
        f"waiting {name}" for name in cluster.names
    ]


def test_lock_waiters_wake_when_snapshot_contains_resolution(cluster: PureCluster) -> None:
    """A snapshot replaces the lock table, so waiters must check again or they would never wake."""
    follower = cluster.nodes["3"]
    follower.replica.waiters.for_end("waiting")
    cluster.drain(follower)
    assert follower.replica.machine.transactions.locks.is_locked(b"k")
    decide = replication_pb2.DecideCommand(transaction=txn_to_proto(ONE), commit=True, succeeded=True)
    cluster.propose("1", Command(decide=decide), "end")
    for message in [sent for sent in cluster.network if sent.to == "3"]:
        cluster.drop(message)
    cluster.settle()
    cluster.flush("1")
    with cluster.nodes["1"].disk.store.snapshot(0) as rows:
        replace_rows(follower.disk.store, 0, list(rows))
    follower.table.reset()
    follower.replica.on_snapshot_installed(cluster.nodes["1"].replica.applied, 1)
    cluster.drain(follower)
    assert not follower.replica.machine.transactions.locks.is_locked(b"k")
    assert "waiting" in cluster.outcomes


def test_eventual_write_to_locked_key_is_blocked_on_every_replica(cluster: PureCluster) -> None:
    """The write is in the log, so it is no longer pending. It stays blocked across a restart."""
    cluster.accept("2", b"k", b"e", "e")
    settle(cluster)
    for name in cluster.names:
        replica = cluster.nodes[name].replica
        assert (
            replica.pending_writes.size,
            bool(replica.machine.eventual.blocked.key_of(Origin("2", 1), 1)),
        ) == (
            0,
            True,
        )
    cluster.flush("3")
    cluster.crash("3")
    cluster.start("3")
    assert cluster.nodes["3"].replica.machine.eventual.blocked.key_of(Origin("2", 1), 1)
    settle(cluster)
    resolve(cluster)
    for name in cluster.names:
        version = cluster.nodes[name].replica.machine.rows.version(b"k")
        assert version is not None
        assert (version.value, version.node) == (b"e", "2")


def test_gc_keeps_tombstones_above_base_of_blocked_write(cluster: PureCluster) -> None:
    """Otherwise the blocked write would be quarantined."""
    cluster.accept("2", b"k", b"e", "e")
    settle(cluster)
    cluster.propose("1", Command(delete=replication_pb2.DeleteCommand(key=b"gone")), "d")
    settle(cluster)
    leader = cluster.nodes["1"].replica
    for _ in range(4):
        cluster.collect_garbage("1")
        settle(cluster)
    assert leader.machine.rows.archive.count == 1
    resolve(cluster)
    cluster.collect_garbage("1")
    settle(cluster)
    assert (leader.machine.rows.tombstones, leader.machine.rows.archive.count) == (0, 0)


def test_leader_stops_sequencing_at_blocked_write_count_limit(
    cluster: PureCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Further writes stay pending, which has its own limit, until the transaction is resolved."""
    monkeypatch.setattr(limits, "TRANSACTION_WAITING_EVENTUAL_MAX", 1)
    cluster.accept("1", b"k", b"1", "e1")
    settle(cluster)
    cluster.accept("1", b"k", b"2", "e2")
    settle(cluster)
    replica = cluster.nodes["1"].replica
    assert (len(replica.machine.eventual.blocked), replica.pending_writes.size) == (1, 1)
    resolve(cluster)
    assert (len(replica.machine.eventual.blocked), replica.pending_writes.size) == (0, 0)
    version = replica.machine.rows.version(b"k")
    assert version is not None
    assert version.value == b"2"


def test_eventual_write_timestamp_exceeds_visible_blocked_write(cluster: PureCluster) -> None:
    """A blocked write is visible as tentative. A client that reads it and then writes must win over it."""
    cluster.nodes["2"].skew_ms = 400
    cluster.accept("2", b"k", b"shown", "e2")
    settle(cluster)
    replica = cluster.nodes["1"].replica
    assert [write.value for write in replica.machine.eventual.blocked.at_key(b"k")] == [b"shown"]
    cluster.accept("1", b"k", b"later", "e1")
    settle(cluster)
    assert cluster.outcomes["e1"].hlc > cluster.outcomes["e2"].hlc
    resolve(cluster)
    version = replica.machine.rows.version(b"k")
    assert version is not None
    assert version.value == b"later"


def test_leader_stops_sequencing_at_blocked_write_size_limit(
    cluster: PureCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every replica keeps blocked writes in memory."""
    monkeypatch.setattr(limits, "TRANSACTION_WAITING_EVENTUAL_SIZE_BYTES_MAX", 100)
    cluster.accept("1", b"k", bytes(99), "e1")
    settle(cluster)
    cluster.accept("1", b"other", b"2", "e2")
    settle(cluster)
    replica = cluster.nodes["1"].replica
    assert (replica.machine.eventual.blocked.size_bytes, replica.pending_writes.size) == (100, 1)
    resolve(cluster)
    assert (replica.machine.eventual.blocked.size_bytes, replica.pending_writes.size) == (0, 0)
