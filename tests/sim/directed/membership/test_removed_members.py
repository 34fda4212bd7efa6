"""Tests the state that the remaining nodes keep about a removed member."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from kvclient import AsyncClient
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.steps import remove


def keys_naming(name: str, root: object) -> Iterator[str]:
    """Yield "Class.attribute" for each dictionary reachable from `root` that has `name` in a key."""
    seen: set[int] = set()
    queue: deque[tuple[str, object]] = deque([("", root)])
    while queue:
        where, value = queue.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, dict):
            if any(key == name or (type(key) is tuple and name in key) for key in value):
                yield where
            queue.extend((where, item) for item in value.values())
        elif type(value).__module__.startswith(("kvnode.", "kvclient.")):
            attributes = getattr(value, "__dict__", {})
            queue.extend(
                (f"{type(value).__name__}.{attribute}", item) for attribute, item in attributes.items()
            )


@on_simulated_cluster(nodes=4, shards=4)
async def test_no_table_of_a_node_keeps_an_entry_for_a_removed_member(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The member has received appends, eventual writes, snapshots and maps before it is removed."""
    cluster.nodes["n4"].kill()
    for number in range(16):
        await kv.put(f"key/{number}", "x")
    for sim in cluster.live():
        await cluster.node(sim.name).storage.flusher.flush()
    cluster.nodes["n4"].start()
    await cluster.until(lambda: cluster.node("n4").peers.snapshots.installed)
    for number in range(16):
        await kv.put(f"key/{number}", "y", consistency="eventual", acks=3)
    await remove(cluster, "n4")
    await cluster.sleep(1)  # Some tables are pruned at the next tick.
    kept = {where for sim in cluster.live() for where in keys_naming("n4", sim.node)}
    assert kept == {"Cluster.members"}, "only the configuration may still list the removed member"


@on_simulated_cluster(nodes=4)
async def test_replica_votes_although_a_voter_in_its_log_was_removed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """One voter is down while a second voter is replaced.

    When it returns, the third voter is down, and the new voter needs its vote.
    """
    await kv.put("key", "before")
    third, removed, absent = sorted(cluster.node("n1").map.shards[0].now.voters)
    [successor] = (name for name in cluster.nodes if name not in (third, removed, absent))
    cluster.nodes[absent].kill()
    await remove(cluster, removed)
    cluster.nodes[third].kill()
    await cluster.until(lambda: not cluster.node(successor).replicas[0].raft.leader)
    cluster.nodes[absent].start()
    await cluster.until(lambda: cluster.node(successor).replicas[0].is_leader)
    assert (await kv.get("key")).value == b"before"
