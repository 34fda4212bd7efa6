"""Tests a crash after a snapshot is installed but before its marker is written to the WAL.

No acknowledged write may be lost (invariant 1).
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1.replication_pb2 import Command, PutCommand
from kvclient import AsyncClient
from kvnode.protocol.raft import leader
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def crash_before_snapshot_marker(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Give n1 entries that conflict with a snapshot, and restart it after the snapshot's rows are stored."""
    n1 = cluster.node("n1")
    replica = n1.replicas[0]
    cluster.cut_off("n1")
    command = Command(hlc=replica.clock(), put=PutCommand(key=b"uncommitted"))
    leader.propose(replica.raft, [command.SerializeToString()] * 30)
    n1.storage.driver.wake(0)
    await asyncio.sleep(5)
    for number in range(5):
        await kv.put(f"committed/{number}", "1", timeout=30)
    await asyncio.sleep(0.5)
    for name in ("n2", "n3"):
        await cluster.node(name).storage.flusher.flush()
    marks: list[Any] = []
    monkeypatch.setattr(
        n1.storage.driver,
        "write_snapshot_mark",
        lambda *mark: marks.append(mark) or cluster.loop.create_future(),
    )
    cluster.network.heal()
    await cluster.until(lambda: marks)
    # Restart the leader too, because the simulated snapshot stream does not notice that n1 crashed.
    for sim in (cluster.nodes["n1"], cluster.leader()):
        sim.kill("the test")
        sim.start()
    await asyncio.sleep(5)


@pytest.mark.interpreted
@on_simulated_cluster()
async def test_write_survives_a_second_crash_after_a_snapshot_without_its_marker(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only n1 and n2 acknowledge the write, and n1 is the only node of the next majority that has it."""
    await crash_before_snapshot_marker(cluster, kv, monkeypatch)
    await cluster.transfer(0, "n2")
    cluster.nodes["n3"].kill("the test")
    await kv.put("acknowledged", "1")
    for name in ("n1", "n2"):
        cluster.nodes[name].kill("the test")
    for name in ("n1", "n3"):
        cluster.nodes[name].start()
    assert await kv.get("acknowledged", timeout=30) is not None
