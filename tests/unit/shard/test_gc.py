"""Tests of garbage collection of tombstones, and of the watermarks of old node incarnations."""

from __future__ import annotations

from kvapi.v1 import replication_pb2
from kvnode.protocol.eventual.watermarks import EVERYTHING
from kvnode.protocol.raft.messages import OutgoingResponse
from kvnode.shard.gc import announced_in
from kvnode.types import Origin
from tests.support.pure_cluster import PureCluster
from tests.unit.shard.test_replica import cluster_with_leader, put


def restart(cluster: PureCluster, name: str) -> None:
    """Crash and restart a node, and let the leader reconnect to it."""
    cluster.crash(name)
    cluster.start(name)
    cluster.time += 0.1
    cluster.tick("1")
    cluster.settle()


def restart_and_write(cluster: PureCluster, name: str, times: int) -> None:
    """Restart a follower `times` times, with one eventual write in each incarnation."""
    for number in range(times):
        restart(cluster, name)
        cluster.accept(name, b"k%d" % number, b"v", f"{name} {number}")
        cluster.settle()
        cluster.replicate_eventual(name)
        cluster.settle()
        cluster.propose("1", put(), f"then {number}")
        cluster.settle()


def collect(cluster: PureCluster) -> None:
    """Run one round of garbage collection on the leader and replicate the result."""
    cluster.collect_garbage("1")
    cluster.settle()
    cluster.send_heartbeats("1")
    cluster.settle()


def test_gc_merges_watermarks_of_old_incarnations() -> None:
    """Every replica keeps one watermark for all old incarnations and one for the current incarnation."""
    cluster = cluster_with_leader()
    restart_and_write(cluster, "3", 5)
    assert len(list(cluster.nodes["1"].replica.machine.eventual.sequenced.items())) == 5
    collect(cluster)
    for node in cluster.nodes.values():
        assert dict(node.replica.machine.eventual.sequenced.items()) == {
            Origin("3", 5): EVERYTHING,
            Origin("3", 6): 1,
        }


def test_gc_keeps_incarnation_with_unsequenced_write() -> None:
    """If the incarnation were retired too early, its write would be dropped as a duplicate."""
    cluster = cluster_with_leader()
    restart_and_write(cluster, "3", 2)
    cluster.accept("3", b"late", b"v", "late")
    cluster.durable("3")
    restart(cluster, "3")
    cluster.propose("1", put(), "w")
    cluster.settle()
    collect(cluster)
    assert cluster.nodes["1"].replica.machine.eventual.sequenced[Origin("3", 2)] == EVERYTHING, (
        "GC retired nothing"
    )
    cluster.replicate_eventual("3")
    cluster.settle()
    cluster.send_heartbeats("1")
    cluster.settle()
    for node in cluster.nodes.values():
        version = node.replica.machine.rows.version(b"late")
        assert version is not None, f"{node.name} lacks the write"
        assert version.value == b"v"


def test_duplicate_from_retired_incarnation_is_ignored() -> None:
    """The replica acknowledges the write so that the sender stops resending it."""
    cluster = cluster_with_leader()
    restart_and_write(cluster, "3", 3)
    collect(cluster)
    replica = cluster.nodes["2"].replica
    write = replication_pb2.EventualWrite(node="3", incarnation=2, sequence=1, key=b"k0", value=b"again")
    batch = replication_pb2.EventualBatch(node="3", incarnation=2, writes=[write])
    before = replica.machine.state_hash
    replica.on_eventual(batch, "token", cluster.now("2"))
    (answer,) = (
        a for a in replica.raft.out_answers if isinstance(a, OutgoingResponse) and a.token == "token"
    )
    assert isinstance(answer.message, replication_pb2.EventualHeld)
    assert (answer.message.held, replica.pending_writes.size, replica.machine.state_hash) == (
        EVERYTHING,
        0,
        before,
    )


def delete_and_collect(cluster: PureCluster) -> None:
    """Delete a key, and run enough rounds of garbage collection to forget it if all members allow that."""
    cluster.propose("1", replication_pb2.Command(delete={"key": b"gone"}), "delete")
    cluster.settle()
    for _ in range(4):
        collect(cluster)


def test_tombstone_is_archived_until_an_older_pending_write_is_applied() -> None:
    cluster = cluster_with_leader()
    leader = cluster.nodes["1"].replica
    rows = leader.machine.rows
    cluster.accept("3", b"k", b"v", "e")
    delete_and_collect(cluster)
    assert leader.floors()["3"] == cluster.outcomes["e"].base
    assert (rows.tombstones, rows.archive.count, rows.archive.forgotten) == (0, 1, 0)
    cluster.replicate_eventual("3")
    for number in range(2):
        cluster.settle()
        cluster.propose("1", put(b"other"), number)
    cluster.settle()
    collect(cluster)
    assert (rows.archive.count, rows.archive.forgotten) == (0, cluster.outcomes["delete"].revision)
    assert rows.version(b"k").value == b"v"


def test_tombstone_leaves_the_scanned_rows_while_a_member_is_down() -> None:
    cluster = cluster_with_leader()
    cluster.crash("3")
    delete_and_collect(cluster)
    rows = cluster.nodes["1"].replica.machine.rows
    assert (rows.version(b"gone"), rows.archive.count) == (None, 1)


def test_member_without_a_replica_has_the_lowest_floor() -> None:
    cluster = cluster_with_leader()
    delete_and_collect(cluster)
    floors = cluster.nodes["1"].replica.floors(["2", "removed"])
    assert [name for name, floor in floors.items() if not floor] == ["removed"]


def test_floor_holds_across_a_crash() -> None:
    """The restarted replica has lost its commit index, and accepts a write before it hears of the leader."""
    cluster = cluster_with_leader()
    delete_and_collect(cluster)
    floor = cluster.nodes["1"].replica.floors()["3"]
    cluster.crash("3")
    cluster.start("3")
    cluster.accept("3", b"k", b"v", "e")
    cluster.durable("3")
    write = cluster.outcomes["e"]
    assert write.base < floor <= write.seen.committed


def test_announced_index_is_that_of_the_last_entry_that_has_one() -> None:
    cluster = cluster_with_leader()
    log = cluster.nodes["1"].replica.raft.log
    assert announced_in(log, 0) == 0
    for fields in ({"committed": 1}, {"committed": 2}, {"responses": True}):
        cluster.propose("1", replication_pb2.Command(collect=fields), str(fields))
    cluster.propose("1", put(value=bytes(100)), "w")
    assert [announced_in(log, applied) for applied in (0, 2, 3, 5)] == [2, 2, 3, 5]
