"""Tests of garbage collection of the watermarks of old node incarnations.

Garbage collection of tombstones is tested in `test_replica.py`.
"""

from __future__ import annotations

from kvapi.v1 import replication_pb2
from kvnode.protocol.eventual.watermarks import EVERYTHING
from kvnode.protocol.raft.messages import OutgoingResponse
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
    cluster.nodes["1"].replica.maybe_collect(cluster.names)
    cluster.drain(cluster.nodes["1"])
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
