"""Tests how a simulated cluster detects and repairs a row that fails its checksum."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1.kv_pb2 import IncrementRequest
from kvclient import AsyncClient, Increment, errors
from kvnode.errors import CorruptRow
from kvnode.peer.scrubber import FIRST_SCRUB_AFTER
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def corrupt_row(cluster: SimulatedCluster, kv: AsyncClient, *names: str) -> None:
    """Flush a=1 and b=1 to every store, then corrupt the row of b on the named nodes."""
    await kv.put_many({"a": "1", "b": "1"})
    await asyncio.sleep(0.5)
    for name in cluster.nodes:
        await cluster.node(name).storage.flusher.flush()
    for name in names:
        cluster.nodes[name].store.corrupt(0, b"db")


async def await_repair(cluster: SimulatedCluster, value: bytes, *names: str) -> None:
    """Wait until the named nodes are repaired, then check that every replica has `value` in both keys."""
    await cluster.until(
        lambda: all(cluster.node(name).peers.scrubber.repaired for name in names),
        within=FIRST_SCRUB_AFTER + 20,
    )
    await asyncio.sleep(1)
    machines = [cluster.node(name).replicas[0].machine for name in cluster.nodes]
    assert len({machine.state_hash for machine in machines}) == 1
    assert [version.value for machine in machines for _, version in machine.rows.scan(b"", None)] == [
        value
    ] * 6


@pytest.mark.slow
@pytest.mark.parametrize("names", [("n1",), ("n2",), ("n1", "n2")])
@on_simulated_cluster()
async def test_scrub_finds_corruption_in_a_row_that_is_never_read(
    cluster: SimulatedCluster, kv: AsyncClient, names: tuple[str]
) -> None:
    """The row is corrupt on the leader, on a follower, or on both."""
    await corrupt_row(cluster, kv, *names)
    await await_repair(cluster, b"1", *names)


@on_simulated_cluster()
async def test_leader_that_has_lost_a_row_does_not_spread_the_loss_by_a_snapshot(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The leader notices the loss only after the last row, and n3 then repairs both other replicas."""
    await corrupt_row(cluster, kv, "n2")
    cluster.nodes["n1"].store.lose(0, b"da")
    cluster.nodes["n2"].store.scrub(b"", 1)
    await cluster.until(lambda: cluster.node("n1").peers.scrubber.corrupt_shards, within=2)
    await await_repair(cluster, b"1", "n1", "n2")


@on_simulated_cluster()
async def test_read_of_a_corrupt_row_is_served_by_another_replica(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The read also starts the repair immediately."""
    await corrupt_row(cluster, kv, "n1")
    assert (await kv.get("b")).value == b"1"
    await cluster.until(lambda: cluster.node("n1").peers.scrubber.repaired, within=2)


@pytest.mark.parametrize("name", ["n1", "n2"])
@on_simulated_cluster()
async def test_write_to_a_corrupt_row_is_applied_once_on_every_replica(
    cluster: SimulatedCluster, kv: AsyncClient, name: str
) -> None:
    """More writes arrive during the repair."""
    await corrupt_row(cluster, kv, name)
    for _ in range(20):
        await kv.txn().then(Increment("a"), Increment("b")).commit()
        await asyncio.sleep(0.02)
    await await_repair(cluster, b"21", name)


@on_simulated_cluster()
async def test_half_applied_entry_is_neither_read_nor_flushed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """One entry increments both keys. If its first half were flushed, a restart would apply it twice."""
    await corrupt_row(cluster, kv, "n2")
    node = cluster.node("n2")
    await node.peers.scrubber.stop()
    stub = cluster.stub("n1")
    for key in (b"a", b"b"):
        await stub.Increment(IncrementRequest(key=key, consistency="CONSISTENCY_EVENTUAL"))
    await cluster.until(lambda: node.replicas[0].machine.rows.corruption)
    before = node.env.store.get(0, b"da")
    assert node.core.replica_set.tables[0].get(b"da") != before
    with pytest.raises(CorruptRow):
        node.replicas[0].machine.rows.version(b"a")
    await node.storage.flusher.flush()
    assert node.env.store.get(0, b"da") == before


@on_simulated_cluster(nodes=1)
async def test_sole_replica_with_a_corrupt_row_serves_all_other_keys(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A write to the corrupt key is rejected before it reaches the log."""
    await corrupt_row(cluster, kv, "n1")
    for operation in (lambda: kv.put("b", "2"), lambda: kv.get("b"), lambda: kv.increment("b")):
        with pytest.raises(errors.DataLoss):
            await operation()
    assert (await kv.increment("a")).value == 2
    assert cluster.node("n1").peers.scrubber.corrupt_shards == [0]


@on_simulated_cluster()
async def test_corrupt_expiry_row_fails_every_check_for_due_keys(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A replica that skipped the row on the second check would keep a key that the others delete."""
    await kv.put("k", "v", ttl=100)
    node = cluster.node("n1")
    await node.storage.flusher.flush()
    node.env.store.corrupt(0, next(node.env.store.scan(0, b"x", b"y"))[0])
    for _ in range(2):
        with pytest.raises(CorruptRow):
            node.replicas[0].machine.expiry.has_due(200_000)
