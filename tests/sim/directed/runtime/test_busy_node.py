"""Tests nodes whose work takes time (invariant 49)."""

from __future__ import annotations

import asyncio

from kvclient import AsyncClient
from kvnode import rules
from kvnode.runtime.driver import YIELD_ITERATIONS
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import ALL, create
from tests.support.keyspaces import put_op, range_op

UNIT_S = 100e-6


@on_simulated_cluster(work_unit_s=UNIT_S)
async def test_work_delays_the_callbacks_of_one_node_and_keeps_their_order(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    loop = cluster.loop
    began = loop.now
    delays: list[tuple[str, float]] = []

    def note(name: str) -> None:
        delays.append((name, round(loop.now - began, 2)))

    def work() -> None:
        cluster.node("n3").core.replica_set.meter.total += round(0.1 / UNIT_S)
        loop.call_later(0.01, note, "timer of n3")
        loop.call_soon(note, "callback of n3")

    busy = cluster.nodes["n3"].group
    idle = cluster.nodes["n2"].group
    assert busy is not None
    assert idle is not None
    busy.run(loop.call_soon, work)
    idle.run(loop.call_later, 0.01, note, "timer of n2")
    await asyncio.sleep(1)
    assert delays == [("timer of n2", 0.01), ("callback of n3", 0.1), ("timer of n3", 0.1)]


async def submit_backlog(cluster: SimulatedCluster, entries: int) -> asyncio.Future[list[object]]:
    """Send small transactions that each take a whole drain to apply. Return a future for the responses."""
    etcd = await create(cluster)
    await etcd.put(b"large", bytes(512 * 1024))
    expensive = [put_op(b"x"), *[range_op(**ALL, count_only=True)] * (rules.APPLY_WORK_MAX // 512 + 1)]
    return asyncio.gather(*(etcd.call("Txn", success=expensive) for _ in range(entries)))


@on_simulated_cluster(work_unit_s=UNIT_S)
async def test_driver_yields_between_the_steps_of_a_backlog(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    responses = await submit_backlog(cluster, 8)
    replica = cluster.node("n2").replicas[0]
    group = cluster.nodes["n2"].group
    assert group is not None

    async def applied_by_iteration() -> list[int]:
        before = replica.machine.applied
        await cluster.until(lambda: replica.raft.applicable > replica.machine.applied > before)
        seen = []
        while replica.raft.applicable > replica.machine.applied:
            seen.append(replica.machine.applied)
            await asyncio.sleep(0)
        return seen

    seen = await group.create_task(applied_by_iteration())
    await responses
    steps = sorted(set(seen))[1:]
    assert len(steps) >= 3
    assert min(seen.count(applied) for applied in steps) > YIELD_ITERATIONS


@on_simulated_cluster(work_unit_s=UNIT_S)
async def test_backlog_of_expensive_entries_causes_no_election(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Each step takes half a second, so a heartbeat that waited for several of them would be too late."""
    term = cluster.node("n1").replicas[0].raft.term
    began = cluster.loop.now
    await (await submit_backlog(cluster, 16))
    assert cluster.loop.now - began > 4 * cluster.config.election.timeout_ms_max / 1000
    await asyncio.sleep(3)
    assert [cluster.node(name).replicas[0].raft.term for name in cluster.nodes] == [term] * 3
