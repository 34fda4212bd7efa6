"""Tests the one-line node status that `systemctl status` shows."""

from __future__ import annotations

from kvnode.node import Node
from kvnode.process.status_line import status_line
from tests.support.in_memory_cluster import SHARDS, InMemoryCluster, on_in_memory_cluster


def line_of(node: Node) -> str:
    """Return the node's current status line."""
    return status_line(node.state, node.storage.driver.out_of_space, node.replicas, node.loop.time())


@on_in_memory_cluster
async def test_status_of_a_serving_node_has_role_term_and_lag(nodes: InMemoryCluster) -> None:
    """The line has the number of shards led and the highest term, and reports no problem."""
    await nodes.put(b"a")
    node = nodes.leader(0)
    await nodes.until(
        lambda: all(replica.applied == replica.raft.commit for replica in node.replicas.values())
    )
    leads = sum(replica.is_leader for replica in node.replicas.values())
    term = max(replica.raft.term for replica in node.replicas.values())
    assert line_of(node) == f"ACTIVE: leads {leads} of {SHARDS} shards, term {term}, lag 0 entries"


@on_in_memory_cluster
async def test_status_of_a_partitioned_node_lists_the_shards_without_a_leader(nodes: InMemoryCluster) -> None:
    """The node's replicas stop receiving heartbeats and campaign, so they know no leader."""
    node = nodes.nodes["n3"]
    nodes.cut_off.add("n3")
    await nodes.until(lambda: not any(replica.raft.leader for replica in node.replicas.values()))
    assert line_of(node).endswith(f"no leader of shards {', '.join(map(str, range(SHARDS)))}")


@on_in_memory_cluster
async def test_status_reports_a_full_disk(nodes: InMemoryCluster) -> None:
    node = nodes.nodes["n1"]
    node.storage.driver.set_out_of_space(True, "a test's")
    assert "disk full: writes are refused" in line_of(node)
    node.storage.driver.set_out_of_space(False)
