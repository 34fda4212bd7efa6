"""Tests that no read mixes a replica's old state with the rows of a snapshot that it is installing."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode.errors import NoLeader, Unavailable
from kvnode.routing import range_page
from kvnode.runtime.request_context import RequestContext
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import dispatch


async def pause_install_on_n3(cluster: SimulatedCluster, kv: AsyncClient) -> asyncio.Event:
    """Leave n3 with `a` = old in its memtable, and with a snapshot of `a` = `b` = new in its store.

    The installation continues when the returned event is set.
    """
    await kv.put("a", "old")
    await asyncio.sleep(0.5)
    cluster.cut_off("n3")
    for _ in range(5):
        await kv.put_many({"a": "new", "b": "new"})
    for name in ("n1", "n2"):
        await cluster.node(name).storage.flusher.flush()
    driver = cluster.node("n3").storage.driver
    write_mark = driver.write_snapshot_mark
    paused = asyncio.Event()
    resumed = asyncio.Event()

    async def write_mark_late(shard: int, index: int, term: int) -> None:
        paused.set()
        await resumed.wait()
        await write_mark(shard, index, term)

    driver.write_snapshot_mark = write_mark_late  # type: ignore[assignment]
    cluster.network.heal()
    await asyncio.wait_for(paused.wait(), 10)
    return resumed


@pytest.mark.interpreted
@pytest.mark.parametrize("consistency", [kv_pb2.CONSISTENCY_SESSION, kv_pb2.CONSISTENCY_EVENTUAL])
@on_simulated_cluster(shards=1)
async def test_reads_during_an_install_see_one_state(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: kv_pb2.Consistency
) -> None:
    """A range shows a state that the shard has had, and the revision of a response covers its rows."""
    resumed = await pause_install_on_n3(cluster, kv)
    node = cluster.node("n3")
    deadline = node.loop.time() + 5
    page = await dispatch(node.kv, kv_pb2.RangeRequest(consistency=consistency), RequestContext(deadline))
    got = await dispatch(
        node.kv, kv_pb2.GetRequest(key=b"b", consistency=consistency), RequestContext(deadline)
    )
    resumed.set()
    assert [(item.key, item.value) for item in page.items] == [(b"a", b"new"), (b"b", b"new")]
    assert 0 < got.revision <= got.served.revision


@pytest.mark.interpreted
@on_simulated_cluster(shards=1)
async def test_read_during_an_install_goes_to_a_healthy_replica_or_fails_at_once(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    resumed = await pause_install_on_n3(cluster, kv)
    node = cluster.node("n3")
    raft = node.replicas[0].raft
    leader = raft.leader
    request = kv_pb2.GetRequest(key=b"a", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    cluster.cut_off(leader)
    await asyncio.sleep(5)
    raft.leader = leader  # A replica that cannot campaign, such as a learner, keeps its last leader.
    assert (await dispatch(node.kv, request, RequestContext(node.loop.time() + 5))).value == b"new"
    cluster.cut_off("n3")
    await asyncio.sleep(5)
    with pytest.raises(Unavailable, match="installing a snapshot"):
        await dispatch(node.kv, request, RequestContext(node.loop.time() + 5))
    resumed.set()


@on_simulated_cluster(shards=1)
async def test_count_fails_when_an_install_begins(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The count spans many event loop iterations, and the store may change during any of them."""
    monkeypatch.setattr(range_page, "COUNT_STEP_KEYS", 1)
    await kv.put_many({f"k{number}": "v" for number in range(100)})
    node = cluster.node("n3")
    node.storage.flusher.interval = 0.1
    await asyncio.sleep(1)  # The rows are flushed to the store.
    request = kv_pb2.RangeRequest(count_only=True, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    counting = asyncio.ensure_future(dispatch(node.kv, request, RequestContext(node.loop.time() + 5)))
    for _ in range(10):
        await asyncio.sleep(0)
    node.replicas[0].installing = True
    with pytest.raises(NoLeader, match="installing a snapshot"):
        await counting
    node.replicas[0].installing = False
