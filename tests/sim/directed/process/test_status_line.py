"""Tests the one-line node status that `systemctl status` shows, and the node's readiness."""

from __future__ import annotations

from kvnode.node import Node
from kvnode.process.status_line import status_line, why_not_ready
from kvnode.protocol.placement.cluster_map import ClusterMap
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


def problem_of(node: Node, cluster_map: ClusterMap | None = None) -> str:
    """Return why the node is not ready."""
    return why_not_ready(
        node.me.node,
        node.state,
        node.replicas,
        cluster_map or node.map,
        node.loop.time(),
        is_out_of_space_everywhere=node.is_out_of_space_everywhere,
    )


@on_in_memory_cluster
async def test_partitioned_node_is_not_ready_until_it_has_caught_up(nodes: InMemoryCluster) -> None:
    """Its state stays ACTIVE, because it still serves eventual operations."""
    await nodes.until(lambda: not any(map(problem_of, nodes.nodes.values())))
    node = nodes.nodes["n3"]
    nodes.cut_off.add("n3")
    await nodes.until(lambda: bool(problem_of(node)))
    assert problem_of(node).startswith("the node is ACTIVE; no leader of shards")
    await nodes.until(lambda: not problem_of(nodes.nodes["n1"]) and not problem_of(nodes.nodes["n2"]))
    nodes.cut_off.clear()
    await nodes.until(lambda: not problem_of(node))


@on_in_memory_cluster
async def test_node_is_not_ready_while_a_shard_counts_on_its_lost_disk(nodes: InMemoryCluster) -> None:
    """Stopping another node would leave that shard without a majority."""
    node = nodes.nodes["n3"]
    await nodes.until(lambda: not problem_of(node))
    replacing = ClusterMap()
    replacing.CopyFrom(node.map)
    replacing.shards[1].now.voters[:] = ["n1", "n2", "n3~7"]
    assert problem_of(node, replacing) == "the node has not yet replaced its lost replica of shard 1"
