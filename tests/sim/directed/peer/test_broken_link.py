"""Checks that leaderships leave both ends of a broken link, so that transactions work again."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from dataclasses import replace

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient import AsyncClient, KvError, Put
from kvcommon.hashing import shard_of
from kvctl.health import evaluate_health
from kvnode.errors import KvnodeError
from kvnode.protocol.failure_detection.degradation import HOLD_MIN
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import cluster_service

SHARDS = 3
KEYS = [
    next(key for n in range(99) if shard_of(key := b"%d" % n, SHARDS) == shard) for shard in range(SHARDS)
]
RECOVERY_S_MAX = 5


def leaders(cluster: SimulatedCluster) -> list[str]:
    return [replica.raft.leader for replica in cluster.node("n1").replicas.values()]


def terms(cluster: SimulatedCluster) -> list[int]:
    return [replica.raft.term for replica in cluster.node("n1").replicas.values()]


async def spread_leaders(cluster: SimulatedCluster) -> None:
    """Let leaderships return after a second, and wait until each node leads a shard."""
    for name in cluster.nodes:
        for replica in cluster.node(name).replicas.values():
            replica.raft.settings = replace(replica.raft.settings, rebalance_after=1.0)
    await cluster.until(lambda: sorted(leaders(cluster)) == ["n1", "n2", "n3"])


def break_link(cluster: SimulatedCluster) -> None:
    cluster.network.cut("n2", "n3")
    cluster.network.cut("n3", "n2")


async def until_n1_leads_all(cluster: SimulatedCluster) -> None:
    await cluster.until(lambda: leaders(cluster) == ["n1"] * SHARDS, within=RECOVERY_S_MAX)


@on_simulated_cluster(shards=SHARDS)
async def test_transactions_work_again_and_leaders_stay_put(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await spread_leaders(cluster)
    break_link(cluster)
    interrupted = asyncio.ensure_future(kv.txn().then(*(Put(key, "1") for key in KEYS)).commit())
    await until_n1_leads_all(cluster)
    before = terms(cluster)
    with suppress(KvError):
        await interrupted
    for keys in itertools.permutations(KEYS, 2):
        await kv.txn().then(*(Put(key, "2") for key in keys)).commit()
    await asyncio.sleep(5)
    assert terms(cluster) == before
    assert not any(replica.machine.transactions.prepared for replica in cluster.node("n1").replicas.values())


@on_simulated_cluster(shards=SHARDS)
async def test_leaders_return_only_after_a_flapping_link_has_stayed_up(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await spread_leaders(cluster)
    break_link(cluster)
    await until_n1_leads_all(cluster)
    before = terms(cluster)
    cluster.network.heal()
    await asyncio.sleep(4)
    break_link(cluster)
    await asyncio.sleep(4)
    cluster.network.heal()
    await asyncio.sleep(HOLD_MIN - 2)
    assert terms(cluster) == before
    await spread_leaders(cluster)


@on_simulated_cluster(shards=SHARDS)
async def test_end_of_a_repaired_link_takes_over_when_another_link_breaks(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    break_link(cluster)
    await asyncio.sleep(RECOVERY_S_MAX)
    await until_n1_leads_all(cluster)
    cluster.network.heal()
    cluster.network.cut("n1", "n2")
    cluster.network.cut("n2", "n1")
    await cluster.until(lambda: leaders(cluster) == ["n3"] * SHARDS, within=RECOVERY_S_MAX)


@on_simulated_cluster(shards=SHARDS)
async def test_link_that_is_broken_when_a_node_returns_is_detected(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The failure detector asks no helper about a node that is FAILED, so it would not notice this."""
    await spread_leaders(cluster)
    cluster.cut_off("n3")
    await cluster.until(lambda: set(leaders(cluster)) == {"n1", "n2"})
    before = terms(cluster)
    await asyncio.sleep(RECOVERY_S_MAX)
    assert terms(cluster) == before, "an unreachable node must not move the leaderships of the others"
    cluster.network.heal()
    break_link(cluster)
    await until_n1_leads_all(cluster)


@on_simulated_cluster(shards=SHARDS)
async def test_cordoned_node_does_not_take_over_and_errors_name_the_link(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await spread_leaders(cluster)
    cordon = cluster_pb2.ChangeMembersRequest(cordon=cluster_pb2.CordonNode(name="n1", cordoned=True))
    await cluster_service(cluster.node("n1")).members.change(cordon)
    await cluster.until(lambda: set(leaders(cluster)) == {"n2", "n3"})
    before = terms(cluster)
    break_link(cluster)
    await asyncio.sleep(RECOVERY_S_MAX)
    assert terms(cluster) == before
    request = kv_pb2.PutRequest(key=KEYS[leaders(cluster).index("n3")])
    with pytest.raises(KvnodeError, match="n2 cannot reach n3, although other nodes can"):
        await cluster.network.endpoint("asker").ask("n2", request, 5)


@on_simulated_cluster(shards=SHARDS)
async def test_health_names_the_link_while_it_is_broken(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    services = {name: cluster_service(cluster.node(name)) for name in cluster.nodes}

    async def problems() -> list[str]:
        statuses = {
            name: await each.status.status(cluster_pb2.StatusRequest()) for name, each in services.items()
        }
        topology = await services["n1"].topology.topology(cluster_pb2.TopologyRequest())
        return [problem.partition(",")[0] for problem in evaluate_health(topology, statuses).problems]

    break_link(cluster)
    await asyncio.sleep(RECOVERY_S_MAX)
    assert await problems() == ["the link between n2 and n3 is broken"]
    cluster.network.heal()
    await asyncio.sleep(2)
    assert await problems() == []
