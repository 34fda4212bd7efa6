"""Tests that a range read fails if its shard moves away, instead of reading partly deleted rows."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode.errors import NoLeader
from kvnode.routing import range_page
from kvnode.runtime.request_context import RequestContext
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.support.node_services import dispatch
from tests.support.snapshot_rows import replace_rows

KEYS = 200


@pytest.mark.parametrize("shard", [1, 0], ids=["the shard being counted", "the next shard"])
@on_simulated_cluster(shards=2)
async def test_count_fails_when_a_shard_moves_away(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, shard: int
) -> None:
    """The count spans many event loop iterations, and the rows are deleted during one of them."""
    monkeypatch.setattr(range_page, "COUNT_STEP_KEYS", 1)
    await kv.put_many({f"k{number}": "v" for number in range(KEYS)})
    node = cluster.node("n3")
    node.storage.flusher.interval = 0.1
    await asyncio.sleep(1)  # The rows are flushed to the store.
    request = kv_pb2.RangeRequest(prefix=b"k", count_only=True, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    assert (await dispatch(node.kv, request, RequestContext(node.loop.time() + 5))).count == KEYS
    counting = asyncio.ensure_future(dispatch(node.kv, request, RequestContext(node.loop.time() + 5)))
    for _ in range(10):
        await asyncio.sleep(0)
    node.membership.replica_manager.remove_replica(shard)
    # Virtual time does not advance during the count, so the store's thread would not run.
    replace_rows(node.env.store, shard, (), keeps_local=False)
    with pytest.raises(NoLeader, match=f"shard {shard} has moved away"):
        pytest.fail(f"counted {(await counting).count} of {KEYS} keys")
