"""Tests how a stopping node transfers its leaderships and fails its waiting calls."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2, message_pb2
from kvnode.errors import OutcomeUnknown, Unavailable
from kvnode.node import Node
from kvnode.peer.leadership_transfer import CATCH_UP_WAIT_MAX, DRAIN_TIMEOUT
from kvnode.protocol.raft import leader
from kvnode.routing.local_replicas import OUTCOME_WAIT_MAX
from kvnode.runtime.request_context import RequestContext
from tests.support.in_memory_cluster import SHARDS, InMemoryCluster, on_in_memory_cluster
from tests.support.node_services import dispatch

ACTIVE = message_pb2.NODE_STATE_ACTIVE
RECOVERING = message_pb2.NODE_STATE_RECOVERING


def led_shards(node: Node) -> list[int]:
    """Return the shards that the node leads."""
    return [shard for shard, replica in node.replicas.items() if replica.is_leader]


async def lead_all(nodes: InMemoryCluster, name: str) -> Node:
    """Transfer the leadership of every shard to the node `name`, and return that node."""
    node = nodes.nodes[name]
    for shard in range(SHARDS):
        if (other := nodes.leader(shard)) is not node:
            leader.start_transfer(other.replicas[shard].raft, name, nodes.loop.time())
            other.storage.driver.wake(shard)
    await nodes.until(lambda: len(led_shards(node)) == SHARDS)
    await nodes.wait_for_leaders()
    return node


async def wait_for_peer_state(
    nodes: InMemoryCluster, at: str, peer: str, state: message_pb2.NodeState
) -> None:
    """Wait until the failure detector of the node `at` reports `peer` in `state`."""
    await nodes.until(lambda: nodes.nodes[at].core.detector.state(peer) == state)


async def timed_drain(nodes: InMemoryCluster, node: Node) -> float:
    """Drain the node, and return the elapsed seconds."""
    began = nodes.loop.time()
    await node.drain()
    return nodes.loop.time() - began


@on_in_memory_cluster
async def test_drain_transfers_all_leaderships_while_writes_continue(nodes: InMemoryCluster) -> None:
    """Eight clients write through the draining node, and every write is acknowledged within 0.2 s."""
    n1 = await lead_all(nodes, "n1")
    for peer in ("n2", "n3"):
        await wait_for_peer_state(nodes, "n1", peer, ACTIVE)
    waits: list[float] = []

    async def write(caller: int) -> None:
        for count in range(50):
            began = nodes.loop.time()
            await nodes.put(b"%d/%d" % (caller, count))
            waits.append(nodes.loop.time() - began)

    callers = [asyncio.create_task(write(caller)) for caller in range(8)]
    await nodes.until(lambda: len(waits) > 100)
    assert await timed_drain(nodes, n1) < 0.2
    assert led_shards(n1) == []
    assert n1.state == message_pb2.NODE_STATE_INACTIVE
    for caller in callers:
        await caller
    assert max(waits) < 0.2


@on_in_memory_cluster
async def test_draining_node_keeps_serving_while_a_peer_catches_up(nodes: InMemoryCluster) -> None:
    """The two remaining nodes need complete logs, so the node stays active and keeps leading until then."""
    n1 = await lead_all(nodes, "n1")
    n3 = nodes.nodes["n3"]
    n3.replicas[0].installing = True
    await wait_for_peer_state(nodes, "n1", "n3", RECOVERING)
    draining = asyncio.create_task(n1.drain())
    await asyncio.sleep(0.8 * CATCH_UP_WAIT_MAX)
    assert (len(led_shards(n1)), n1.state) == (SHARDS, ACTIVE)
    await nodes.put(b"k")
    n3.replicas[0].installing = False
    await wait_for_peer_state(nodes, "n1", "n3", ACTIVE)
    began = nodes.loop.time()
    await draining
    assert nodes.loop.time() - began < 0.2
    assert led_shards(n1) == []


@on_in_memory_cluster
async def test_drain_waits_a_limited_time_for_a_recovering_peer(nodes: InMemoryCluster) -> None:
    """A peer can be RECOVERING for days, for example if its disk is full."""
    n1 = await lead_all(nodes, "n1")
    n3 = nodes.nodes["n3"]
    n3.replicas[0].installing = True
    await wait_for_peer_state(nodes, "n1", "n3", RECOVERING)
    assert CATCH_UP_WAIT_MAX <= await timed_drain(nodes, n1) < CATCH_UP_WAIT_MAX + 0.2
    assert led_shards(n1) == []
    n3.replicas[0].installing = False


@on_in_memory_cluster
async def test_rejected_transfer_is_retried_with_the_other_follower(nodes: InMemoryCluster) -> None:
    """n2 is draining too, and n1 does not know that yet."""
    n1 = await lead_all(nodes, "n1")
    n2 = nodes.nodes["n2"]
    for replica in n2.replicas.values():
        replica.raft.on_leaving(nodes.loop.time())
    assert await timed_drain(nodes, n1) < 0.3
    await nodes.until(lambda: len(led_shards(nodes.nodes["n3"])) == SHARDS)


@on_in_memory_cluster
async def test_drained_node_rejects_a_leadership_transfer(nodes: InMemoryCluster) -> None:
    """The leader abandons the transfer immediately, so that it can accept writes again."""
    await lead_all(nodes, "n2")
    n1 = nodes.nodes["n1"]
    n2 = nodes.nodes["n2"]
    await n1.drain()
    began = nodes.loop.time()
    assert leader.start_transfer(n2.replicas[0].raft, "n1", began)
    n2.storage.driver.wake(0)
    await nodes.until(lambda: n2.replicas[0].raft.transfer is None)
    assert nodes.loop.time() - began < 0.05
    assert (led_shards(n1), len(led_shards(n2))) == ([], SHARDS)


@on_in_memory_cluster
async def test_transfer_is_aborted_when_the_target_is_dead(nodes: InMemoryCluster) -> None:
    """The target's failure is not yet detected. Writes must not wait for the whole transfer timeout."""
    n1 = await lead_all(nodes, "n1")
    nodes.cut_off.add("n2")
    nodes.cut_off_is_dead = True
    began = nodes.loop.time()
    assert leader.start_transfer(n1.replicas[0].raft, "n2", began)
    n1.storage.driver.wake(0)
    await nodes.until(lambda: n1.replicas[0].raft.transfer is None)
    assert nodes.loop.time() - began < 0.05
    assert 0 in led_shards(n1)
    nodes.cut_off.clear()


@on_in_memory_cluster
async def test_drain_finishes_in_time_without_reachable_peers(nodes: InMemoryCluster) -> None:
    """The node cannot know whether its peers will return, but its process must still exit."""
    n1 = await lead_all(nodes, "n1")
    nodes.cut_off.update(("n2", "n3"))
    assert await timed_drain(nodes, n1) <= DRAIN_TIMEOUT + 0.01
    nodes.cut_off.clear()


@on_in_memory_cluster
async def test_waiting_reads_fail_immediately_when_the_node_stops_serving(
    nodes: InMemoryCluster,
) -> None:
    """A strong read and a session read wait for entries that will not be applied.

    Reads that arrive after the node has stopped serving also fail without waiting.
    """
    await lead_all(nodes, "n1")
    n2 = nodes.nodes["n2"]
    for replica in n2.replicas.values():
        replica.awaits_repair = True  # The replica applies no entries.
    ahead = await nodes.put(b"k")
    deadline = nodes.loop.time() + 5.0
    reads = [
        kv_pb2.GetRequest(key=b"k", consistency=consistency, session=ahead.served.session)
        for consistency in (kv_pb2.CONSISTENCY_STRONG, kv_pb2.CONSISTENCY_SESSION)
    ]

    def start_reads() -> list[asyncio.Task[Any]]:
        return [asyncio.create_task(dispatch(n2.kv, read, RequestContext(deadline))) for read in reads]

    waiting = start_reads()
    await asyncio.sleep(0.5)
    assert not any(task.done() for task in waiting)
    began = nodes.loop.time()
    n2.serving.local.stop_serving()
    for task in [*waiting, *start_reads()]:
        with pytest.raises(Unavailable, match="is stopping"):
            await task
    assert nodes.loop.time() - began < 0.1


@on_in_memory_cluster
async def test_write_on_a_deposed_stopping_leader_fails_immediately_with_unknown_outcome(
    nodes: InMemoryCluster,
) -> None:
    """The write is in the old leader's log. The client can retry elsewhere with the same request id."""
    n1 = await lead_all(nodes, "n1")
    nodes.cut_off.add("n1")
    writing = asyncio.create_task(nodes.put(b"k"))
    await asyncio.sleep(0.1)
    for replica in n1.replicas.values():
        replica.raft.step_down(nodes.loop.time())
    began = nodes.loop.time()
    n1.serving.local.stop_serving()
    with pytest.raises(OutcomeUnknown):
        await writing
    assert nodes.loop.time() - began < 0.1
    nodes.cut_off.clear()


@on_in_memory_cluster
async def test_write_on_a_stopping_leader_without_a_majority_fails_before_the_server_closes(
    nodes: InMemoryCluster,
) -> None:
    """The node is still the leader. It reports the unknown outcome just before its calls are aborted."""
    n1 = await lead_all(nodes, "n1")
    nodes.cut_off.add("n1")
    writing = asyncio.create_task(nodes.put(b"k"))
    await asyncio.sleep(0.1)
    began = nodes.loop.time()
    n1.serving.local.stop_serving()
    assert len(led_shards(n1)) == SHARDS
    with pytest.raises(OutcomeUnknown):
        await writing
    assert nodes.loop.time() - began == pytest.approx(OUTCOME_WAIT_MAX, abs=0.05)
    nodes.cut_off.clear()
