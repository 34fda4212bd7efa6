"""Tests of what the remaining nodes keep of a member that was removed."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from kvapi.v1 import cluster_pb2
from kvclient import AsyncClient
from tests.sim.operators import Operators
from tests.sim.stand import Stand, on_a_stand


async def remove(stand: Stand, name: str) -> None:
    """Remove a member, and wait until every remaining node has the final map."""
    request = cluster_pb2.ChangeMembersRequest(remove=cluster_pb2.RemoveNode(name=name))
    assert await Operators(stand, lambda: True).ask(request)
    await stand.until(lambda: all(name not in stand.node(sim.name).shard_map.members for sim in stand.live()))


def keys_naming(name: str, root: object) -> Iterator[str]:
    """Yield "Class.attribute" for each dictionary of the server under `root` that has a key with `name` in it."""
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
            queue.extend((f"{type(value).__name__}.{attribute}", item) for attribute, item in attributes.items())


@on_a_stand(nodes=4, shards=4)
async def test_no_table_of_a_node_keeps_an_entry_for_a_removed_member(stand: Stand, kv: AsyncClient) -> None:
    """The member has received appends, eventual writes, snapshots and maps before it is removed."""
    stand.nodes["n4"].kill()
    for number in range(16):
        await kv.put(f"key/{number}", "x")
    for sim in stand.live():
        await stand.node(sim.name).flusher.flush()
    stand.nodes["n4"].start()
    await stand.until(lambda: stand.node("n4").snapshots.installed)
    for number in range(16):
        await kv.put(f"key/{number}", "y", consistency="eventual", acks=3)
    await remove(stand, "n4")
    kept = {where for sim in stand.live() for where in keys_naming("n4", sim.node)}
    assert kept == {"Cluster.members"}, "only the configuration file still lists it"


@on_a_stand(nodes=4)
async def test_a_replica_votes_although_a_voter_in_its_log_was_removed(stand: Stand, kv: AsyncClient) -> None:
    """One voter misses the replacement of a second one. When it returns the third is down, and the new voter needs its vote."""
    await kv.put("key", "before")
    third, removed, absent = sorted(stand.node("n1").map.shards[0].now.voters)
    [successor] = (name for name in stand.nodes if name not in (third, removed, absent))
    stand.nodes[absent].kill()
    await remove(stand, removed)
    stand.nodes[third].kill()
    await stand.until(lambda: not stand.node(successor).replicas[0].raft.leader)
    stand.nodes[absent].start()
    await stand.until(lambda: stand.node(successor).replicas[0].is_leader)
    assert (await kv.get("key")).value == b"before"
