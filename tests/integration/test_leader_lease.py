"""Tests `election.leader_lease` on real nodes: it saves the heartbeat round, and no read is stale.

Each test hides the new term from the old leader, so that only the end of its lease can prevent a stale read.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass

import grpc
import pytest

from kvapi.v1 import cluster_pb2, kv_pb2
from kvctl.playground.cluster import Playground
from kvctl.remote.faults import Direction, FaultClient, drop_all
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster

KEY = b"balance"
SETTINGS = {
    # With the default failure detector, the voters campaign as soon as leader stickiness allows it.
    **{
        name: value for name, value in STABLE_LEADERS.items() if not name.startswith("failure_detection.time")
    },
    "election.leader_lease": True,
    # Check-quorum must not depose the old leader before the test has read from it.
    "election.timeout_ms_max": 8_000,
    "faults.enabled": True,
}
UNANSWERED_AFTER_S = 1.0


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Playground]:
    """Run three nodes with one shard, whose leader uses a lease."""
    with start_cluster(settings=SETTINGS, shards=1) as cluster:
        yield cluster


@dataclass(frozen=True)
class OldLeader:
    """The node that leads when a test begins, and a direct connection to it."""

    cluster: Playground
    name: str
    stubs: harness.NodeStubs

    @property
    def follower(self) -> str:
        return next(name for name in self.cluster.names if name != self.name)

    def isolate(self, direction: Direction = "both") -> None:
        with FaultClient() as faults:
            faults.inject(self.cluster.node(self.name).address, drop_all(direction=direction), for_s=600)

    async def overwrite_elsewhere(self) -> None:
        """Return as soon as a new leader has acknowledged the value "new"."""
        request = kv_pb2.PutRequest(key=KEY, value=b"new")
        async with harness.connect_node(self.cluster.node(self.follower).address) as node:

            async def has_new_leader() -> bool:
                topology = await node.cluster.Topology(cluster_pb2.TopologyRequest(), timeout=5)
                return topology.shards[0].leader not in ("", self.name)

            await harness.until_async(has_new_leader, what="a new leader")
            await harness.until_async(lambda: node.kv.Put(request, timeout=5), what="a write in the new term")

    async def get(self, timeout_s: float = UNANSWERED_AFTER_S) -> bytes | None:
        """Return the result of a strong get, or None if the node cannot serve it."""
        request = kv_pb2.GetRequest(key=KEY, consistency=kv_pb2.CONSISTENCY_STRONG)
        try:
            return bytes((await self.stubs.kv.Get(request, timeout=timeout_s)).value)
        except grpc.RpcError as error:
            if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                raise
            return None


@pytest.fixture
async def leader(cluster: Playground) -> AsyncIterator[OldLeader]:
    """Provide the leader, after all replicas have applied the value "old"."""
    name = await asyncio.to_thread(harness.leader_name, cluster, KEY)
    async with harness.connect_node(cluster.node(name).address) as stubs:
        await stubs.kv.Put(kv_pb2.PutRequest(key=KEY, value=b"old"), timeout=harness.REQUEST_TIMEOUT_S)
        await asyncio.to_thread(harness.await_agreement, cluster)
        yield OldLeader(cluster, name, stubs)
    # The next test's `cluster` fixture waits for a leader before it heals faults.
    if cluster.node(name).state == "paused":
        cluster.resume(name)
    with FaultClient() as faults:
        faults.heal(cluster.node(name).address)


async def test_strong_get_needs_no_peer_while_the_lease_holds(leader: OldLeader) -> None:
    leader.isolate()
    assert await leader.get(harness.REQUEST_TIMEOUT_S) == b"old"


async def test_partitioned_leader_serves_no_get_once_its_successor_has_written(leader: OldLeader) -> None:
    leader.isolate()
    await leader.overwrite_elsewhere()
    assert await leader.get() is None


async def test_leader_that_was_paused_past_its_lease_serves_no_get(leader: OldLeader) -> None:
    """The get is sent during the pause, so it is among the first events that the leader handles."""
    leader.isolate()
    leader.cluster.pause(leader.name)
    await leader.overwrite_elsewhere()
    get = asyncio.create_task(leader.get())
    await asyncio.to_thread(leader.cluster.resume, leader.name)
    assert await get is None


async def test_leader_serves_no_get_under_its_lease_after_a_transfer(leader: OldLeader) -> None:
    """TimeoutNow arrives, and the successor wins long before the lease would have expired."""
    leader.isolate("in")
    request = cluster_pb2.TransferLeadershipRequest(shard=0, to=leader.follower)
    transfer = asyncio.ensure_future(leader.stubs.cluster.TransferLeadership(request, timeout=5))
    await leader.overwrite_elsewhere()
    value = await leader.get()
    with suppress(grpc.RpcError):  # The old leader cannot learn the outcome.
        await transfer
    assert value is None
