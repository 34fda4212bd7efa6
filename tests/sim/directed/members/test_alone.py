"""`kvnode force-new-cluster`: one node of three goes on with what it has. Whole nodes in virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from kvapi.v1 import kv_pb2, members_pb2
from kvnode.errors import UnusableDirectory
from kvnode.membership.unsafe_recovery import Survivor, examine, force_new_cluster
from kvnode.node import Node
from kvnode.protocol.placement.cluster_map import successor, validate_map
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.wal_replay import MAP_RECORD
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.records import NodeRecord
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk
from tests.sim.loop import SimulatedLoop, run
from tests.support.cluster_map import HISTORY
from tests.support.in_memory_cluster import SHARDS, InMemoryCluster

KEYS = [f"key-{number}".encode() for number in range(20)]
NEW_HISTORY = 8


def in_virtual_time(test: Callable[[SimulatedLoop], Awaitable[None]]) -> None:
    """Runs it."""

    async def main(loop: SimulatedLoop) -> None:
        await test(loop)

    run(main, 1, until=600.0)


def opened(node: Node) -> tuple[Wal, Survivor]:
    """What the command finds on the disk of a node that does not run."""
    log = Wal(node.env.disk, node.config.storage.segment_size_bytes)
    return log, examine(log, node.env.store, "data")


async def started(node: Node) -> Node:
    """The same node's next life, leading all that it has."""
    workers: dict[str, Any] = {"log_worker": node.loop.worker(), "store_worker": node.loop.worker()}  # type: ignore[attr-defined]
    again = Node(node.config, replace(node.env, **workers))
    again.start()
    await wait_leads(again)
    return again


async def wait_leads(node: Node) -> None:
    """Every shard."""
    await InMemoryCluster.until(None, lambda: sum(one.is_leader for one in node.replicas.values()) == SHARDS)  # type: ignore[arg-type]


async def get(node: Node, key: bytes) -> bytes:
    """A strong read."""
    response = await node.kv.get(kv_pb2.GetRequest(key=key), RequestContext(node.loop.time() + 5.0))
    return bytes(response.value)


def test_survivor_serves_all_that_it_has_as_a_cluster_of_one() -> None:
    """Strong reads and writes, without the others; and again after another start."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.led()
        for key in KEYS:
            await nodes.put(key, b"of " + key)
        await nodes.until(lambda: _agree(nodes))
        await nodes.stop()
        lost = nodes.nodes["n2"]
        log, survivor = opened(lost)
        assert (survivor.me, survivor.cluster_id, survivor.others, survivor.missing) == (
            "n2",
            "unit",
            ["n1", "n3"],
            [],
        )
        force_new_cluster(survivor, log, lost.env.store, NEW_HISTORY, lost.env.wall_ms(), False)
        log.close()
        nodes.cut_off = {"n1", "n3"}
        alone = await started(lost)
        assert [await get(alone, key) for key in KEYS] == [b"of " + key for key in KEYS]
        nodes.nodes["n2"] = alone
        await nodes.put(b"new", b"1", at="n2")
        await alone.stop()
        again = await started(alone)
        assert await get(again, b"new") == b"1"
        assert [member.name for member in again.map.members] == ["n2"]
        assert (again.map.history, validate_map(again.map, SHARDS)) == (NEW_HISTORY, None)
        assert again.replicas[0].machine.place.cluster_map == again.map, (
            "the next change starts from this one"
        )
        await again.stop()

    in_virtual_time(test)


def _agree(nodes: InMemoryCluster) -> bool:
    """Whether all have applied the same."""
    applied = [[replica.applied for replica in node.replicas.values()] for node in nodes.nodes.values()]
    return applied[0] == applied[1] == applied[2]


def test_map_of_one_replaces_every_map_that_the_lost_nodes_know() -> None:
    """By its epoch; by its history they are refused, should they come back. Names are never given again."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.led()
        await nodes.stop()
        node = nodes.nodes["n3"]
        log, before = opened(node)
        assert before.cluster_map.history == HISTORY
        force_new_cluster(before, log, node.env.store, NEW_HISTORY, node.env.wall_ms(), False)
        log.close()
        _, after = opened(node)
        assert after.cluster_map.epoch > before.cluster_map.epoch + 100
        assert (after.cluster_map.history, after.others) == (NEW_HISTORY, [])
        assert list(after.cluster_map.taken) == ["n1", "n2", "n3"]
        assert [list(shard.now.voters) for shard in after.cluster_map.shards] == [["n3"]] * SHARDS
        for shard, (term, index) in before.ends.items():
            assert after.ends[shard][0] > term, "else it might vote again where the lost ones have voted"
            assert after.ends[shard][1] > index + 1_000_000, (
                "else it would give out revisions of the lost time again"
            )
            hard = after.recovered.shard(shard).hard_state
            assert (hard.term, hard.vote) == (after.ends[shard][0], "n3")

    in_virtual_time(test)


def test_survivor_that_missed_a_revocation_does_not_revive_the_token() -> None:
    """It cannot know what it has missed, so all tokens go and all users are suspended."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.led()
        await nodes.stop()
        node = nodes.nodes["n3"]
        log, survivor = opened(node)
        survivor.cluster_map.access.users.add(name="alice")
        survivor.cluster_map.access.tokens.add(id="a" * 12, user="alice")
        force_new_cluster(survivor, log, node.env.store, NEW_HISTORY, node.env.wall_ms(), False)
        log.close()
        nodes.cut_off = {"n1", "n2"}
        alone = await started(node)
        assert (list(alone.map.access.tokens), alone.map.access.users[0].suspended) == ([], True)
        assert alone.map.has_lost_history
        await alone.stop()

    in_virtual_time(test)


def test_shard_without_a_copy_here_is_missing() -> None:
    """A node that has some of them only cannot go on alone."""

    async def test(loop: SimulatedLoop) -> None:
        nodes = InMemoryCluster(loop)
        await nodes.led()
        await nodes.stop()
        node = nodes.nodes["n1"]
        log, survivor = opened(node)
        moved = successor(survivor.cluster_map)
        moved.shards[2].now.CopyFrom(members_pb2.Replicas(voters=["n2", "n3"]))
        log.write([NodeRecord(MAP_RECORD, moved.SerializeToString())])
        log.close()
        assert (survivor.missing, opened(node)[1].missing) == ([], [2])

    in_virtual_time(test)


def test_directory_that_belongs_to_no_cluster_has_nothing_to_recover() -> None:
    """An empty one, as that of a node that waits."""

    async def test(loop: SimulatedLoop) -> None:
        log = Wal(SimulatedDisk(loop.random("disk")), 64 * 1024)
        with pytest.raises(UnusableDirectory, match="data belongs to no cluster"):
            examine(log, MemoryStore(loop.random("store")), "data")

    in_virtual_time(test)
