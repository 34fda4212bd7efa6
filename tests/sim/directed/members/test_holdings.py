"""A shard leaves a node, and may come back while the node runs."""

from __future__ import annotations

import asyncio
import gc
import weakref
from typing import Any
from unittest.mock import patch

import pytest

from kvapi.v1 import kv_pb2
from kvapi.v1.backup_pb2 import BeginBackupRequest
from kvclient import AsyncClient, Put
from kvnode.errors import NoLeader, Unavailable
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.state import META
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.workloads.backups import backup_stub, read_backup
from tests.sim.workloads.txn import spread


@on_simulated_cluster()
async def test_replica_that_comes_back_gives_no_number_twice(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A write with the number of an earlier one would be acknowledged, and then dropped as its duplicate."""
    node = cluster.node("n3")
    holdings = node.membership.replica_manager
    context = RequestContext(cluster.loop.now + 60)
    put = kv_pb2.PutRequest(key=b"k", value=b"v", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    first = await node.kv.put(put, context)
    await cluster.until(lambda: not node.replicas[0].holder.size)
    cluster.cut_off("n3")
    for _ in range(2):  # (Also one that leaves again before it knows.)
        holdings.give_up(0)
        await cluster.until(lambda: 0 in node.replicas or holdings.take(0, ("n1", "n2", "n3")))
        node.core.replica_set.serve_if_due(node.replicas[0])
        with pytest.raises(Unavailable, match="has moved back"):
            await node.kv.put(put, context)
    node.replicas[0].holder.on_sequenced(node.me, 1)
    assert (first.operation_id, (await node.kv.put(put, context)).operation_id) == ("0.n3.1.1", "0.n3.1.2")


@on_simulated_cluster(shards=2)
async def test_range_whose_shard_leaves_meanwhile_is_told_to_try_again(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Its part was ready to be read here, while another one was waited for."""
    node = cluster.node("n3")
    node.replicas[1].awaits_repair = True
    await kv.put_many({f"k{number}": "v" for number in range(20)})
    reading = asyncio.ensure_future(
        node.kv.range(kv_pb2.RangeRequest(prefix=b"k"), RequestContext(cluster.loop.now + 60))
    )
    await asyncio.sleep(0.02)
    assert not reading.done()
    node.membership.replica_manager.give_up(0)
    node.replicas[1].awaits_repair = False
    node.storage.driver.wake(1)
    with pytest.raises(NoLeader, match="shard 0 has moved away from n3"):
        await reading


@on_simulated_cluster()
async def test_flush_while_a_shard_leaves_keeps_what_is_not_handed_on(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Invariant 11: the writes fill segments of the log, which the flush cuts; nobody else has them."""
    node = cluster.node("n3")
    context = RequestContext(cluster.loop.now + 60)
    cluster.cut_off("n3")
    for key in (b"a", b"b", b"c"):
        await node.kv.put(
            kv_pb2.PutRequest(key=key, value=bytes(600_000), consistency=kv_pb2.CONSISTENCY_EVENTUAL), context
        )
    node.membership.replica_manager.give_up(0)
    await asyncio.sleep(1)
    assert await node.storage.flusher.flush()
    cluster.nodes["n3"].lose_power()
    cluster.nodes["n3"].start()
    assert cluster.node("n3").replicas[0].holder.size == 3


@on_simulated_cluster()
async def test_shard_that_leaves_a_full_disk_keeps_its_rows_until_its_log_is_void(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A log that goes on behind rows that are gone would be taken for damage: the node would never start again."""
    node = cluster.node("n3")
    machine = cluster.nodes["n3"]
    for _ in range(3):
        await kv.put("k", bytes(600_000))
    await node.storage.flusher.flush()
    machine.disk.capacity_bytes = 0
    while not node.storage.driver.writing_blocked:
        await kv.put("k", bytes(100_000))
    node.membership.replica_manager.give_up(0)
    await asyncio.sleep(0.1)
    machine.lose_power()
    machine.disk.capacity_bytes = 1 << 30
    machine.start()
    await cluster.until(
        lambda: cluster.node("n3").replicas[0].applied == cluster.node("n1").replicas[0].applied
    )


@on_simulated_cluster()
async def test_snapshot_for_a_shard_that_has_left_meanwhile_is_not_installed(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its mark would stand in the log behind the one that voids it, over rows that are gone."""
    node = cluster.node("n3")
    machine = cluster.nodes["n3"]
    cluster.cut_off("n3")
    await kv.put_many({f"k{number}": "v" for number in range(20)})
    for name in ("n1", "n2"):
        await cluster.node(name).storage.flusher.flush()
    start_install = node.peers.snapshots._start_install

    def leave_and_install(*arguments: Any) -> Any:
        node.membership.replica_manager.give_up(0)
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
async def test_stop_while_the_rows_of_a_shard_go_leaves_no_position_without_them(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Should the shard come back, that would be a replica that seems to have everything, and has nothing."""
    node = cluster.node("n3")
    await kv.put("k", "v")
    await cluster.until(lambda: node.replicas[0].machine.version(b"k"))
    replace = node.env.store.replace
    stopping = []

    def replace_and_stop(*arguments: Any) -> None:
        replace(*arguments)
        stopping.extend(task.cancel() for task in asyncio.all_tasks() if task.get_name() == "remove shard 0")

    with patch.object(node.env.store, "replace", replace_and_stop):
        node.membership.replica_manager.give_up(0)
        await cluster.until(lambda: stopping)
    await node.storage.flusher.flush()
    assert node.env.store.get(0, META) is None


@on_simulated_cluster(shards=2)
async def test_replica_that_was_given_up_is_garbage(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Whatever a leader has served, nothing keeps its replica with the shard's log entries and tables in memory."""
    node = cluster.node(cluster.leader(0).name)
    keys = spread(b"k", 2, 2)
    async with kv.watch(prefix="k") as changes, kv.lock("job"), kv.lease(20) as lease:
        await kv.txn().then(*(Put(key, "1", ttl=1) for key in keys)).commit()
        await kv.put(keys[0], "2", consistency="eventual")
        await kv.put(keys[0], "3", lease=lease)
        await changes.next()
        stub = backup_stub(cluster, node.me.node)
        await read_backup(stub, await stub.BeginBackup(BeginBackupRequest()))
    # A compiled replica takes no weak reference, so the test watches a callback that only the replica holds.
    node.replicas[0].on_configured = lambda replica: None
    alive = weakref.ref(node.replicas[0].on_configured)
    node.membership.replica_manager.give_up(0)
    await asyncio.sleep(15)
    gc.collect()
    assert alive() is None
