"""Tests that no operation fails during a rolling restart under load.

Like a service manager, the test does not wait for a node to catch up before it stops the next one.
"""

from __future__ import annotations

import asyncio

from kvctl.availability.fetch import collect
from kvctl.availability.merge import availability
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from tests.integration.launcher import node_command
from tests.support import downtime, harness
from tests.support.cluster import STABLE_LEADERS, start_cluster

CALLERS = {"put": 16, "eventual": 2, "batch": 2, "txn": 2, "get": 2, "increment": 1}
"""The callers by operation, with two puts per shard. The counter reveals a transaction that ran twice."""


def extend_stop_limits(cluster: Playground) -> None:
    """Extend the shutdown limits, so that a descheduled node still transfers its leaderships and stops."""
    Playground.create(
        cluster.directory,
        command=node_command("daemon.STOP_MAX = 3600.0", "leadership_transfer.DRAIN_TIMEOUT = 20.0"),
    )


async def test_rolling_restart_under_load_fails_nothing_and_transfers_leaderships() -> None:
    """Every operation is acknowledged, each node stops gracefully, and all replicas converge.

    The load uses both clients, and a third client that is connected only to the leader of its one shard.
    """
    with start_cluster(settings=STABLE_LEADERS, prepare=extend_stop_limits) as cluster:
        with harness.connect_sync(cluster) as blocking:
            async with harness.connect(cluster) as client, harness.connect(cluster) as lonely:
                async with (
                    downtime.Load(client, cluster.shards, CALLERS) as load,
                    downtime.Load(lonely, cluster.shards, {"put": 1}, name="lonely") as single,
                ):
                    with downtime.blocking_writer(blocking, load.record, cluster.shards):
                        await asyncio.gather(load.progress(), single.progress())
                        for name in cluster.names:
                            await asyncio.to_thread(cluster.stop, name, harness.CONVERGENCE_TIMEOUT_S)
                            await asyncio.to_thread(cluster.start, name)
                        await asyncio.gather(load.progress(), single.progress())
                record = load.record
                assert [*record.failed, *single.record.failed] == []
                assert await load.counted() == [record.succeeded["increment 0"]] * 2
                present = {item.key async for item in client.range(prefix="gaps/", keys_only=True)}
                assert not record.acknowledged - present
        for name in cluster.names:
            events = [line["event"] for line in harness.log_lines(cluster, name)]
            assert [event for event in events if event in ("stopped", "stopping")] == ["stopping", "stopped"]
        await asyncio.to_thread(harness.await_agreement, cluster)
        with Admin(cluster.endpoints, harness.REQUEST_TIMEOUT_S) as admin:
            collected = collect(admin)
        shards = availability(collected.answers, collected.missing, collected.replicas).shards
        # Rebalancing is off, so only a node that stops transfers a leadership.
        assert {
            election.previous
            for shard in shards
            for election in shard.elections
            if election.cause == "TRANSFER"
        } == set(cluster.names)
