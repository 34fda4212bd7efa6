"""Tests removing a replica from a running node, and adding it back."""

from __future__ import annotations

import asyncio
import gc
import weakref
from typing import Any
from unittest.mock import patch

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2
from kvapi.v1.backup_pb2 import BeginBackupRequest
from kvclient import AsyncClient, Put
from kvnode.errors import NoLeader, Unavailable
from kvnode.protocol.placement.cluster_map import successor
from kvnode.protocol.raft import leader
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.row_layout import META
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.workloads.backups import backup_stub, read_backup
from tests.sim.workloads.txn import spread
from tests.support.node_services import cluster_service, dispatch


@on_simulated_cluster()
async def test_readded_replica_does_not_reuse_a_sequence_number(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A write with a reused number would be acknowledged and then dropped as a duplicate."""
    node = cluster.node("n3")
    replica_manager = node.membership.replica_manager
    context = RequestContext(cluster.loop.now + 60)
    put = kv_pb2.PutRequest(key=b"k", value=b"v", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    first = await dispatch(node.kv, put, context)
    await cluster.until(lambda: not node.replicas[0].pending_writes.size)
    cluster.cut_off("n3")
    for _ in range(2):  # The second pass removes a replica that has not yet learned its last sequence number.
        replica_manager.remove_replica(0)
        await cluster.until(lambda: 0 in node.replicas or replica_manager.add_replica(0, ("n1", "n2", "n3")))
        node.core.replica_set.serving[0] = node.replicas[0]  # As if it had caught up with its floor.
        with pytest.raises(Unavailable, match="has moved back"):
            await dispatch(node.kv, put, context)
    node.replicas[0].pending_writes.on_sequenced(node.me, 1)
    assert (first.operation_id, (await dispatch(node.kv, put, context)).operation_id) == (
        "0.n3.1.1",
        "0.n3.1.2",
    )


@on_simulated_cluster(shards=2)
async def test_range_fails_with_a_retryable_error_when_its_replica_is_removed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Shard 0 is ready to be read locally, and is removed while the request waits for shard 1."""
    node = cluster.node("n3")
    node.replicas[1].awaits_repair = True
    await kv.put_many({f"k{number}": "v" for number in range(20)})
    reading = asyncio.ensure_future(
        dispatch(node.kv, kv_pb2.RangeRequest(prefix=b"k"), RequestContext(cluster.loop.now + 60))
    )
    await asyncio.sleep(0.02)
    assert not reading.done()
    node.membership.replica_manager.remove_replica(0)
    node.replicas[1].awaits_repair = False
    node.storage.driver.wake(1)
    with pytest.raises(NoLeader, match="shard 0 has moved away from n3"):
        await reading


@on_simulated_cluster()
async def test_flush_during_replica_removal_keeps_pending_writes_not_yet_handed_off(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """No other node has the writes, and the flush deletes the WAL segments that hold them (invariant 11)."""
    node = cluster.node("n3")
    context = RequestContext(cluster.loop.now + 60)
    cluster.cut_off("n3")
    for key in (b"a", b"b", b"c"):
        await dispatch(
            node.kv,
            kv_pb2.PutRequest(key=key, value=bytes(600_000), consistency=kv_pb2.CONSISTENCY_EVENTUAL),
            context,
        )
    node.membership.replica_manager.remove_replica(0)
    await asyncio.sleep(1)
    assert await node.storage.flusher.flush()
    cluster.nodes["n3"].lose_power()
    cluster.nodes["n3"].start()
    assert cluster.node("n3").replicas[0].pending_writes.size == 3


@on_simulated_cluster()
async def test_replica_removed_on_a_stalled_disk_keeps_its_rows_until_its_log_is_voided(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A log that continues from deleted rows would look corrupt, and the node could never start again."""
    node = cluster.node("n3")
    machine = cluster.nodes["n3"]
    for _ in range(3):
        await kv.put("k", bytes(600_000))
    await node.storage.flusher.flush()
    assert machine.log_worker is not None
    machine.log_worker.hang()
    await kv.put("k", "")
    node.membership.replica_manager.remove_replica(0)
    await asyncio.sleep(0.1)
    machine.lose_power()
    machine.start()
    await cluster.until(
        lambda: cluster.node("n3").replicas[0].applied == cluster.node("n1").replicas[0].applied
    )


@on_simulated_cluster()
async def test_snapshot_for_a_removed_replica_is_not_installed(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The snapshot marker would follow the WAL record that voids the log, and refer to deleted rows."""
    node = cluster.node("n3")
    machine = cluster.nodes["n3"]
    cluster.cut_off("n3")
    for number in range(20):
        await kv.put(f"k{number}", "v")
    for name in ("n1", "n2"):
        await cluster.node(name).storage.flusher.flush()
    start_install = node.peers.snapshots._start_install

    def leave_and_install(*arguments: Any) -> Any:
        node.membership.replica_manager.remove_replica(0)
        return start_install(*arguments)

    monkeypatch.setattr(node.peers.snapshots, "_start_install", leave_and_install)
    cluster.network.heal()
    await cluster.until(lambda: 0 not in node.core.replica_set.tables)
    machine.lose_power()
    machine.start()
    await cluster.until(
        lambda: cluster.node("n3").replicas[0].applied == cluster.node("n1").replicas[0].applied
    )


@on_simulated_cluster()
async def test_stop_during_row_deletion_leaves_no_applied_position_without_rows(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """If the shard were added back, its replica would appear up to date but have no data."""
    node = cluster.node("n3")
    await kv.put("k", "v")
    await cluster.until(lambda: node.replicas[0].machine.rows.version(b"k"))
    switch = node.env.store.switch
    stopping = []

    def switch_and_stop(*arguments: Any) -> None:
        switch(*arguments)
        stopping.extend(task.cancel() for task in asyncio.all_tasks() if task.get_name() == "remove shard 0")

    with patch.object(node.env.store, "switch", switch_and_stop):
        node.membership.replica_manager.remove_replica(0)
        await cluster.until(lambda: stopping)
    await node.storage.flusher.flush()
    assert node.env.store.get(0, META) is None


@on_simulated_cluster(shards=2)
async def test_removed_replica_is_garbage_collected(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """No feature that the leader has served may keep the replica, its log or its tables in memory."""
    node = cluster.node(cluster.leader(0).name)
    keys = spread(b"k", 2, 2)
    async with kv.watch(prefix="k") as changes, kv.lock("job"), kv.lease(20) as lease:
        await kv.txn().then(*(Put(key, "1", ttl=1) for key in keys)).commit()
        await kv.put(keys[0], "2", consistency="eventual")
        await kv.put(keys[0], "3", lease=lease)
        await changes.next()
        stub = backup_stub(cluster, node.me.node)
        await read_backup(stub, await stub.BeginBackup(BeginBackupRequest()))
    # A compiled replica does not support weak references, so the test tracks a callback that only the replica
    # holds.
    node.replicas[0]._on_configured = lambda replica: None
    alive = weakref.ref(node.replicas[0]._on_configured)
    node.membership.replica_manager.remove_replica(0)
    await asyncio.sleep(15)
    gc.collect()
    assert alive() is None


@on_simulated_cluster()
async def test_eventual_write_reports_the_acks_that_its_readded_replica_received(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The replica that accepted the write is gone, and never learns of the third copy."""
    node = cluster.node("n3")
    replica_manager = node.membership.replica_manager
    cluster.cut_off("n2")
    put = kv_pb2.PutRequest(key=b"k", value=b"v", consistency=kv_pb2.CONSISTENCY_EVENTUAL, acks=3)
    waiting = asyncio.ensure_future(dispatch(node.kv, put, RequestContext(cluster.loop.now + 60)))
    await cluster.until(lambda: node.replicas[0].machine.rows.keys)
    cluster.cut_off("n3")
    replica_manager.remove_replica(0)
    await cluster.until(lambda: 0 in node.replicas or replica_manager.add_replica(0, ("n1", "n2", "n3")))
    node.core.replica_set.serving[0] = node.replicas[0]  # As if it had caught up with its floor.
    node.replicas[0].pending_writes.on_sequenced(node.me, 1)
    assert not waiting.done()
    cluster.network.heal()
    # The acknowledgements of a later write cover the first one too.
    await dispatch(node.kv, put, RequestContext(cluster.loop.now + 60))
    assert (await waiting).acks == 3


@pytest.mark.parametrize("is_idle", [False, True])
@on_simulated_cluster()
async def test_leader_refills_a_replica_that_returned_without_its_knowledge(
    cluster: SimulatedCluster, kv: AsyncClient, is_idle: bool
) -> None:
    """A leader that skips a cluster map never removes the replica, and remembers what it acknowledged."""
    node = cluster.node("n3")
    await kv.put("before", "v")
    await asyncio.sleep(1)
    node.membership.replica_manager.remove_replica(0)
    await cluster.until(lambda: 0 in node.replicas)
    if not is_idle:
        await kv.put("after", "v")
    await asyncio.sleep(2)
    assert node.replicas[0].applied == cluster.node("n1").replicas[0].applied


@on_simulated_cluster(nodes=2, shards=2)
async def test_learner_is_not_promoted_for_a_log_that_it_has_deleted(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The learner's deletion and the leader's next map arrive at the same time."""
    await cluster_service(cluster.node("n1")).members.change(cluster_pb2.ChangeMembersRequest(copies=3))
    await asyncio.sleep(5)
    node = cluster.node(cluster.leader(1).name)
    raft = node.replicas[1].raft
    (learner,) = raft.configuration.learners
    assert leader.is_caught_up(raft, learner)
    cluster.cut_off(learner)
    cluster.node(learner).membership.replica_manager.remove_replica(1)
    moving = successor(node.map)
    moving.shards[1].next.voters.extend([raft.me, learner])
    node.membership.controller.adopt(moving)
    await asyncio.sleep(0.2)
    assert learner not in raft.voters


@on_simulated_cluster()
async def test_shutdown_continues_if_a_shard_leaves_meanwhile(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    node = cluster.node("n3")
    cluster.cut_off("n3")
    await cluster.until(lambda: not node.replicas[0].raft.leader)
    draining = asyncio.ensure_future(node.drain())
    await asyncio.sleep(0.1)
    assert not draining.done()
    node.membership.replica_manager.remove_replica(0)
    await draining
