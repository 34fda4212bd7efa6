"""Tests that a node's shutdown meets its time limit and reports the steps that it skipped."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvclient import AsyncClient
from kvnode.node import Node
from kvnode.shard.row_layout import DATA
from kvnode.storage.disk import DiskFailed
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.in_memory_cluster import SHARDS, InMemoryCluster, on_in_memory_cluster


async def with_writes(nodes: InMemoryCluster) -> Node:
    """Return n1 after it has applied 20 writes and flushed none of them."""
    for number in range(20):
        await nodes.put(b"%d" % number)
    n1 = nodes.nodes["n1"]
    applied = {shard: nodes.leader(shard).replicas[shard].applied for shard in range(SHARDS)}
    await nodes.until(lambda: all(n1.replicas[shard].applied >= index for shard, index in applied.items()))
    return n1


def rows(node: Node) -> int:
    """Return the number of keys in the node's store."""
    return sum(len(list(node.env.store.scan(shard, DATA, bytes([DATA[0] + 1])))) for shard in range(SHARDS))


async def stop(nodes: InMemoryCluster, node: Node, within: float) -> tuple[bool, float, list[str]]:
    """Stop the node, and return the result of `stop`, the elapsed seconds and the logged warnings."""
    began = nodes.loop.time()
    with capture_logs() as logs:
        done = await node.stop(within)
    took = nodes.loop.time() - began
    return done, took, [entry["event"] for entry in logs if entry["log_level"] == "warning"]


@on_in_memory_cluster
async def test_stop_flushes_and_closes(nodes: InMemoryCluster) -> None:
    """Every applied write is in the store afterwards."""
    n1 = await with_writes(nodes)
    done, took, warnings = await stop(nodes, n1, 2.0)
    assert (done, warnings) == (True, [])
    assert took < 0.5
    assert rows(n1) == 20
    assert all(replica.flushed == replica.applied for replica in n1.replicas.values())
    del nodes.nodes["n1"]


@pytest.mark.parametrize(
    ("which", "seconds", "expected_warnings"),
    [
        ("log_worker", 0.7, ["WAL writes are stalled", "clock"]),
        ("store_worker", 0.5, ["the flush did not finish"]),
    ],
)
def test_stop_with_a_hung_disk_finishes_in_time_and_reports_the_skipped_steps(
    which: str, seconds: float, expected_warnings: list[str]
) -> None:
    """The flush is optional, because the WAL has every acknowledged write.

    If only the store hangs, there is still time to write the WAL's final record.
    """

    @on_in_memory_cluster
    async def check(nodes: InMemoryCluster) -> None:
        n1 = await with_writes(nodes)
        worker: Any = getattr(n1.env, which)
        worker.hang()
        await nodes.until(lambda: which == "store_worker" or n1.storage.driver.disk_wait > 0)
        done, took, warnings = await stop(nodes, n1, 0.7)
        assert not done
        assert took == pytest.approx(seconds, abs=0.05)
        assert all(part in warning for part, warning in zip(expected_warnings, warnings, strict=True))
        assert rows(n1) == 0
        del nodes.nodes["n1"]

    check()


@on_in_memory_cluster
async def test_stop_is_clean_although_peer_connections_do_not_close(
    nodes: InMemoryCluster,
) -> None:
    """The data is flushed and closed. The remaining connections close when the process exits."""
    n1 = await with_writes(nodes)
    ended = asyncio.Event()
    nodes.cut_off.add("n1")  # The node's server has already stopped.
    n1.peers.transport.close = ended.wait  # type: ignore[method-assign, assignment]
    done, took, warnings = await stop(nodes, n1, 0.7)
    assert done
    assert took == pytest.approx(0.7, abs=0.05)
    assert ["connections to peers" in warning for warning in warnings] == [True]
    ended.set()
    nodes.cut_off.clear()
    del nodes.nodes["n1"]


@on_simulated_cluster()
async def test_flush_after_a_failed_one_reports_the_failure_of_the_disk(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The tables are still frozen, which must not be reported as a violated invariant."""
    flusher = cluster.node("n3").storage.flusher
    cluster.nodes["n3"].store.fail_next_commit()
    errors = await asyncio.gather(flusher.flush(), flusher.flush(), return_exceptions=True)
    assert [type(error) for error in errors] == [DiskFailed, DiskFailed]
