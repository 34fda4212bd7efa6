"""Tests `kvnode force-new-cluster`, which turns one survivor of three nodes into a cluster of one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from kvapi.v1 import kv_pb2, members_pb2
from kvcommon.hashing import shard_of
from kvnode.errors import UnusableDirectory
from kvnode.membership.unsafe_recovery import Survivor, force_new_cluster, read_survivor
from kvnode.node import Node
from kvnode.protocol.eventual.write import Write
from kvnode.protocol.placement.cluster_map import REMOVE, successor, validate_map
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.wal_replay import MAP_RECORD
from kvnode.shard.pending_rows import PendingWriteRows, encode_rows
from kvnode.storage.records import EventualRecord, NodeRecord
from kvnode.storage.wal import Wal
from kvnode.types import Origin
from tests.sim.disk import SimulatedDisk
from tests.sim.loop import SimulatedLoop, run
from tests.support.cluster_map import GENERATION
from tests.support.in_memory_cluster import SHARDS, InMemoryCluster
from tests.support.memory_store import MemoryStore
from tests.support.node_services import dispatch

KEYS = [f"key-{number}".encode() for number in range(20)]
NEW_GENERATION = 8


def in_virtual_time(test: Callable[[SimulatedLoop], Awaitable[None]]) -> None:
    """Run `test` on a simulated event loop."""

    async def main(loop: SimulatedLoop) -> None:
        await test(loop)

    run(main, 1, until=600.0)


def open_data_dir(node: Node) -> tuple[Wal, Survivor]:
    """Open the WAL of a stopped node and examine its data directory, as the command does."""
    log = Wal(node.env.disk, node.config.storage.segment_size_bytes)
    return log, read_survivor(log, node.env.store, "data")


async def restart(node: Node) -> Node:
    """Start the next incarnation of a stopped node, and return it when it leads every shard."""
    workers: dict[str, Any] = {"log_worker": node.loop.worker(), "store_worker": node.loop.worker()}  # type: ignore[attr-defined]
    restarted = Node(node.config, replace(node.env, **workers))
    restarted.start()
    await wait_until_leader(restarted)
    return restarted


async def wait_until_leader(node: Node) -> None:
    """Wait until the node leads every shard."""
    await InMemoryCluster.until(
        None, lambda: sum(replica.is_leader for replica in node.replicas.values()) == SHARDS
    )  # type: ignore[arg-type]


async def get(node: Node, key: bytes) -> bytes:
    """Return the value of `key` from a strong read."""
    response = await dispatch(node.kv, kv_pb2.GetRequest(key=key), RequestContext(node.loop.time() + 5.0))
    return bytes(response.value)


def test_survivor_serves_all_its_data_as_a_cluster_of_one() -> None:
    """Strong reads and writes succeed without the other nodes, and the data survives another restart."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.wait_for_leaders()
        for key in KEYS:
            await nodes.put(key, b"of " + key)
        await nodes.until(lambda: _have_converged(nodes))
        await nodes.stop()
        lost = nodes.nodes["n2"]
        log, survivor = open_data_dir(lost)
        assert (survivor.me, survivor.cluster_id, survivor.others, survivor.missing) == (
            "n2",
            "unit",
            ["n1", "n3"],
            [],
        )
        force_new_cluster(survivor, log, lost.env.store, NEW_GENERATION, lost.env.wall_ms(), False)
        log.close()
        nodes.cut_off = {"n1", "n3"}
        alone = await restart(lost)
        assert [await get(alone, key) for key in KEYS] == [b"of " + key for key in KEYS]
        nodes.nodes["n2"] = alone
        await nodes.put(b"new", b"1", at="n2")
        await alone.stop()
        restarted = await restart(alone)
        assert await get(restarted, b"new") == b"1"
        assert [member.name for member in restarted.map.members] == ["n2"]
        assert (restarted.map.history, validate_map(restarted.map, [SHARDS])) == (NEW_GENERATION, None)
        assert restarted.replicas[0].machine.placement.cluster_map == restarted.map, (
            "the next membership change must start from this map"
        )
        await restarted.stop()

    in_virtual_time(test)


@pytest.mark.parametrize("is_flushed", [False, True])
def test_pending_write_is_sequenced_although_its_predecessors_are_lost(is_flushed: bool) -> None:
    """The survivor has skipped writes 3, 4 and 6, because a peer reported that they were in the log."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.wait_for_leaders()
        await nodes.until(lambda: _have_converged(nodes))
        await nodes.stop()
        lost = nodes.nodes["n2"]
        shard = shard_of(b"k", SHARDS)
        writes = [Write(Origin("n1", 1), number, 1, 0, b"k", 1, "", 0, False) for number in (1, 2, 5, 7)]
        if is_flushed:
            lost.env.store.commit({shard: encode_rows(PendingWriteRows().due(writes))})
        else:
            log, _ = open_data_dir(lost)
            log.write([EventualRecord(shard, write.encode()) for write in writes])
            log.close()
        log, survivor = open_data_dir(lost)
        force_new_cluster(survivor, log, lost.env.store, NEW_GENERATION, lost.env.wall_ms(), False)
        log.close()
        nodes.cut_off = {"n1", "n3"}
        alone = await restart(lost)
        await nodes.until(lambda: not alone.replicas[shard].pending_writes.size)
        assert await get(alone, b"k") == b"4"
        await alone.stop()

    in_virtual_time(test)


def _have_converged(nodes: InMemoryCluster) -> bool:
    """Return True if all nodes have the same applied indexes."""
    applied = [[replica.applied for replica in node.replicas.values()] for node in nodes.nodes.values()]
    return applied[0] == applied[1] == applied[2]


def test_new_cluster_map_supersedes_every_map_of_the_lost_nodes() -> None:
    """The new map has a higher epoch and a new generation, so returning nodes are rejected.

    The names of the lost nodes are never reused.
    """

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.wait_for_leaders()
        await nodes.stop()
        node = nodes.nodes["n3"]
        log, before = open_data_dir(node)
        assert before.cluster_map.history == GENERATION
        force_new_cluster(before, log, node.env.store, NEW_GENERATION, node.env.wall_ms(), False)
        log.close()
        _, after = open_data_dir(node)
        assert after.cluster_map.epoch > before.cluster_map.epoch + 100
        assert (after.cluster_map.history, after.others) == (NEW_GENERATION, [])
        assert list(after.cluster_map.taken) == ["n1", "n2", "n3"]
        assert [list(shard.now.voters) for shard in after.cluster_map.shards] == [["n3"]] * SHARDS
        for shard, (term, index) in before.ends.items():
            assert after.ends[shard][0] > term, "the node could vote in a term that the lost nodes used"
            assert after.ends[shard][1] > index + 1_000_000, "the node could reuse revisions of lost writes"
            hard = after.recovered.shard(shard).hard_state
            assert (hard.term, hard.vote) == (after.ends[shard][0], "n3")

    in_virtual_time(test)


def test_survivor_that_missed_a_revocation_does_not_revive_the_token() -> None:
    """The survivor cannot know what it missed, so it drops all tokens and suspends all users."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.wait_for_leaders()
        await nodes.stop()
        node = nodes.nodes["n3"]
        log, survivor = open_data_dir(node)
        survivor.cluster_map.access.users.add(name="alice")
        survivor.cluster_map.access.tokens.add(id="a" * 12, user="alice")
        force_new_cluster(survivor, log, node.env.store, NEW_GENERATION, node.env.wall_ms(), False)
        log.close()
        nodes.cut_off = {"n1", "n2"}
        alone = await restart(node)
        assert (list(alone.map.access.tokens), alone.map.access.users[0].suspended) == ([], True)
        assert alone.map.has_lost_history
        await alone.stop()

    in_virtual_time(test)


def test_shard_without_a_local_replica_is_reported_as_missing() -> None:
    """A node that has only some of the shards cannot form a complete cluster by itself."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.wait_for_leaders()
        await nodes.stop()
        node = nodes.nodes["n1"]
        log, survivor = open_data_dir(node)
        moved = successor(survivor.cluster_map)
        moved.shards[2].now.CopyFrom(members_pb2.Replicas(voters=["n2", "n3"]))
        log.write([NodeRecord(MAP_RECORD, moved.SerializeToString())])
        log.close()
        assert (survivor.missing, open_data_dir(node)[1].missing) == ([], [2])

    in_virtual_time(test)


def test_directory_that_belongs_to_no_cluster_has_nothing_to_recover() -> None:
    """The directory is empty, like that of a node that is still waiting to join."""

    async def test(loop: SimulatedLoop) -> None:
        log = Wal(SimulatedDisk(loop.random("disk")), 64 * 1024)
        with pytest.raises(UnusableDirectory, match="data belongs to no cluster"):
            read_survivor(log, MemoryStore(loop.random("store")), "data")

    in_virtual_time(test)


def test_node_does_not_start_until_an_interrupted_recovery_is_repeated() -> None:
    """The node would be the only voter, and would reuse the lost nodes' revisions (invariant 25)."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.wait_for_leaders()
        await nodes.put(b"k", b"v")
        await nodes.until(lambda: _have_converged(nodes))
        await nodes.stop()
        nodes.cut_off = {"n1", "n3"}
        lost = nodes.nodes["n2"]

        def force() -> None:
            log, survivor = open_data_dir(lost)
            force_new_cluster(survivor, log, lost.env.store, NEW_GENERATION, lost.env.wall_ms(), False)
            log.close()

        with patch.object(lost.env.store, "commit"):
            force()
        with pytest.raises(UnusableDirectory, match="force-new-cluster did not finish"):
            await restart(lost)
        force()
        alone = await restart(lost)
        assert await get(alone, b"k") == b"v"
        await alone.stop()

    in_virtual_time(test)


def test_survivor_that_was_being_removed_is_not_cordoned() -> None:
    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.wait_for_leaders()
        await nodes.until(lambda: _have_converged(nodes))
        await nodes.stop()
        lost = nodes.nodes["n2"]
        log, survivor = open_data_dir(lost)
        survivor.cluster_map.members[1].MergeFrom(members_pb2.MapMember(plan=REMOVE, cordoned=True))
        force_new_cluster(survivor, log, lost.env.store, NEW_GENERATION, lost.env.wall_ms(), False)
        log.close()
        assert not open_data_dir(lost)[1].cluster_map.members[0].cordoned

    in_virtual_time(test)
