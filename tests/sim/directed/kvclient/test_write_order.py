"""Tests the order of writes to one key in `put_many` and in a batch, on a simulated cluster."""

from __future__ import annotations

import pytest

from kvclient import AsyncClient, errors
from kvclient._async import bulk
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster()
async def test_batch_does_not_send_a_write_after_one_that_timed_out(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The first write could still be applied last, and each later write would need its own timeout."""
    for name in ("n2", "n3"):
        cluster.nodes[name].kill()
    first, *later = await kv.batch().put("k", "1").put("k", "2").delete("k").run()
    assert isinstance(first, errors.OutcomeUnknown)
    assert [(type(error), error.definite, error.__cause__) for error in later] == [
        (errors.QueueTimeout, True, first)
    ] * 2


@on_simulated_cluster()
async def test_batch_timeout_covers_all_writes_of_a_key(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The successful writes are a prefix of the batch, and the last writes are never sent."""
    batch = kv.batch()
    for number in range(200):
        batch.put("k", str(number))
    results = await batch.run(timeout=0.05)
    failed = [isinstance(result, errors.KvError) for result in results]
    assert (failed[0], failed == sorted(failed), type(results[-1])) == (False, True, errors.QueueTimeout)


@pytest.mark.interpreted
@pytest.mark.parametrize("way", ["put_many", "batch"])
@on_simulated_cluster()
async def test_last_eventual_write_wins_on_a_node_with_a_slower_clock(
    cluster: SimulatedCluster, kv: AsyncClient, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The older value goes to a partitioned node whose clock is 0.4 s ahead, and the newer one elsewhere."""
    cluster.cut_off("n3")
    cluster.nodes["n3"].clock_offset_ms += 400
    addresses = iter(cluster.config.cluster.members[name] for name in ("n3", "n2"))
    monkeypatch.setattr(bulk, "BATCH_OPERATIONS_MAX", 1)
    with monkeypatch.context() as routing:
        routing.setattr(kv._context.router, "node_for", lambda *_: next(addresses))
        if way == "put_many":
            await kv.put_many([("k", "old"), ("k", "new")], consistency="eventual")
        else:
            await (
                kv.batch()
                .put("k", "old", consistency="eventual")
                .put("k", "new", consistency="eventual")
                .run()
            )
    cluster.network.heal()
    await cluster.until(lambda: not cluster.node("n3").replicas[0].pending_writes.size)
    assert (await kv.get("k")).text == "new"


@on_simulated_cluster(nodes=1)
async def test_put_many_item_may_have_a_ttl_of_its_own(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """A key that occurs twice gets its last TTL, or with `keep_ttl` its first, as with single puts."""
    await kv.put_many(
        [("a", "1", 100), ("a", "2", 200), ("b", "1", 100), ("b", "2", None), ("c", "1")], ttl=300
    )
    await kv.put_many([("d", "1"), ("d", "2", 100), ("d", "3", 200), ("d", "4")], keep_ttl=True)
    found = [(item.text, item.ttl_remaining and round(item.ttl_remaining, -2)) async for item in kv.range()]
    assert found == [("2", 200), ("2", None), ("1", 300), ("4", 100)]
