"""Tests that a refused or cancelled split changes nothing, and leaves no copy behind."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import cluster_pb2
from kvclient import AsyncClient
from kvnode import limits
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster, on_small_cluster
from tests.sim.directed.resharding.splitting import (
    KEYS,
    at_first,
    begin_split,
    change,
    operator,
    put_all,
    refusal_of,
    shard_counts,
    split,
    split_without_n3,
    until_handover,
    until_settled,
    until_split,
    values,
)
from tests.sim.directed.space.test_full_store import MIB, SMALL, VALUE, limit
from tests.sim.directed.steps import outcome
from tests.sim.network import LinkQuality
from tests.sim.workloads.revocation import Admin


def has_copy(cluster: SimulatedCluster) -> list[bool]:
    """Return for each node whether its store has inactive rows."""
    return [bool(sim.store.shards_with_inactive_rows) for sim in cluster.nodes.values()]


async def stall_split(cluster: SimulatedCluster, shards: int) -> None:
    """Begin a split that cannot end because n3 is cut off, and wait until all nodes have their copies."""
    await begin_split(cluster, shards)
    await cluster.until(lambda: cluster.node("n3").map.HasField("split"))
    cluster.cut_off("n3")
    await cluster.until(lambda: all(has_copy(cluster)))


@on_simulated_cluster(shards=2)
async def test_impossible_number_of_shards_is_refused(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    for shards in (0, 1, 2):
        assert "can only raise" in await refusal_of(cluster, shards=shards)
    assert "such as 4 or 6" in await refusal_of(cluster, shards=5)
    assert "at most" in await refusal_of(cluster, shards=2 * limits.SHARDS_MAX)


@on_simulated_cluster()
async def test_split_is_refused_without_every_member(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    cluster.cut_off("n3")
    assert "n3 cannot be reached" in await refusal_of(cluster, shards=2)


@on_simulated_cluster()
async def test_split_is_not_refused_for_a_member_that_is_just_reconnecting(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A call fails at once during the reconnect backoff, which can outlast the start of the member."""
    cluster.network.set_quality(LinkQuality(reset_probability=1.0))
    cluster.nodes["n3"].kill()
    cluster.loop.call_later(0.3, cluster.nodes["n3"].start)
    await split(cluster, 2)


@on_small_cluster()
async def test_split_is_refused_if_a_member_has_no_space_for_its_copy(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await limit(cluster, SMALL, "n3")
    for number in range(32):
        await kv.put(f"k{number}", VALUE)
    await cluster.node("n3").storage.flusher.flush()
    assert "n3 needs" in await refusal_of(cluster, shards=2)
    assert not any(has_copy(cluster))


@on_small_cluster()
async def test_node_that_runs_out_of_space_during_its_copy_cancels_the_split(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The cluster then serves as before, and can be split once the node has more space."""
    await limit(cluster, 4 * SMALL, "n3")
    for number in range(32):
        await kv.put(f"k{number}", VALUE)
    await cluster.node("n3").storage.flusher.flush()
    shrunk = at_first(
        cluster,
        lambda sim, point: (sim.name, point) == ("n3", "before store staging for a split"),
        lambda: cluster.nodes["n3"].limit_disk(SMALL - MIB),
    )
    await begin_split(cluster, 2)
    await shrunk
    await cluster.until(lambda: cluster.node("n1").map.split_error and not any(has_copy(cluster)))
    assert cluster.node("n1").map.split_error.startswith("n3 has run out of space")
    assert (shard_counts(cluster), await kv.count()) == ([1, 1, 1], 32)
    await limit(cluster, 4 * SMALL, "n3")
    await split(cluster, 2)


@pytest.mark.parametrize(
    "wish",
    [
        {"add": {"name": "n4", "address": "127.0.0.1:7404"}},
        {"remove": {"name": "n2"}},
        {"copies": 1},
        {"shards": 4},
    ],
    ids=lambda wish: next(iter(wish)),
)
@on_simulated_cluster()
async def test_other_changes_are_refused_during_a_split(
    cluster: SimulatedCluster, kv: AsyncClient, wish: dict[str, Any]
) -> None:
    await stall_split(cluster, 2)
    assert "kvctl split --cancel" in await refusal_of(cluster, **wish)


@on_simulated_cluster()
async def test_cancellation_frees_the_copies_and_a_later_split_does_not_use_them(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """One node restarts before it learns of the cancellation."""
    await put_all(cluster, b"old")
    await stall_split(cluster, 4)
    await change(cluster, cancel_split=True)
    cluster.nodes["n3"].lose_power()
    cluster.nodes["n3"].start()
    await kv.delete(KEYS[3])
    cluster.network.heal()
    await cluster.until(lambda: not cluster.node("n3").map.HasField("split") and not any(has_copy(cluster)))
    await until_settled(cluster)
    assert "no split is in progress" in await refusal_of(cluster, cancel_split=True)
    await split(cluster, 4)
    assert await values(kv) == dict.fromkeys(KEYS[:3], b"old")


@on_simulated_cluster()
async def test_cancellation_of_a_frozen_split_releases_the_writes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await until_handover(cluster, 2)
    cluster.cut_off("n3")
    await asyncio.gather(kv.put("k", "v"), change(cluster, cancel_split=True))
    cluster.network.heal()
    await cluster.until(lambda: not cluster.node("n3").map.HasField("split") and not any(has_copy(cluster)))
    assert shard_counts(cluster) == [1, 1, 1]


@on_simulated_cluster()
async def test_committed_split_cannot_be_cancelled(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await split_without_n3(cluster, 2)
    await kv.put(KEYS[0], "waits for a leader of shard 0")
    assert "the number of shards is 2" in await refusal_of(cluster, cancel_split=True)
    cluster.network.heal()
    await until_split(cluster, 2)


@on_simulated_cluster()
async def test_split_frees_the_rows_of_the_parents(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    await put_all(cluster, b"v")
    await split(cluster, 2)
    await cluster.until(lambda: not any(has_copy(cluster)))


@on_simulated_cluster()
async def test_only_an_admin_may_begin_or_cancel_a_split(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """A user with the right to operate may follow its progress."""
    token = await Admin(cluster).add_user("operator", write=[b""], operate=True)
    options = {"metadata": token.metadata, "timeout": 5}
    stub = operator(cluster, "n2")
    for wish in ({"shards": 2}, {"cancel_split": True}):
        request = cluster_pb2.ChangeMembersRequest(**wish)
        assert await outcome(stub.ChangeMembers(request, **options)) == "PERMISSION_DENIED"
    status = await stub.SplitStatus(cluster_pb2.SplitStatusRequest(shards=2), **options)
    assert (status.target, [each.node for each in status.nodes]) == (0, ["n1", "n2", "n3"])
