"""The last write of a key wins in `put_many` and in a batch: the SDK on whole nodes, in virtual time."""

from __future__ import annotations

from typing import Any

import pytest

from kvclient import AsyncClient, errors
from kvclient._async import many
from tests.sim.stand import Stand, on_a_stand
from tests.unit.kvclient.fake_cluster import NO_LEADER, NO_SPACE, FakeCluster


def refuse_once(cluster: FakeCluster, key: bytes, refusal: Any) -> None:
    """Make the leader of `key` refuse the next operation on it."""
    once = [True]
    for node in cluster.nodes.values():
        node.refusals.append((lambda kind, asked: asked == key and bool(once) and once.pop(), refusal))


@pytest.mark.parametrize("in_session", [False, True])
async def test_put_many_keeps_the_last_value_when_a_write_is_retried(
    cluster: FakeCluster, kv: AsyncClient, in_session: bool
) -> None:
    """Text and bytes spell the same key, and every item counts."""
    refuse_once(cluster, b"k", NO_LEADER)
    target = kv.session() if in_session else kv
    assert await target.put_many([("k", "old"), ("other", "1"), (b"k", "new")]) == 3
    assert (await kv.get("k")).text == "new"


async def test_put_many_position_is_the_first_item_of_the_key_that_failed(cluster: FakeCluster, kv: AsyncClient) -> None:
    """The earlier value of that key was not written either. Resuming at the position gives the last values."""
    items = [("a", "1"), ("a", "2"), ("b", "1"), ("c", "1"), ("a", "3"), ("b", "2")]
    refuse_once(cluster, b"b", NO_SPACE)
    with pytest.raises(errors.NoSpace) as caught:
        await kv.put_many(items)
    assert (caught.value.position, await kv.get("b")) == (2, None)
    await kv.put_many(items[2:])
    assert [item.text async for item in kv.range()] == ["3", "2", "1"]


async def test_batch_applies_the_writes_of_a_key_in_order_when_one_is_retried(cluster: FakeCluster, kv: AsyncClient) -> None:
    """A failed comparison does not stop the later writes."""
    refuse_once(cluster, b"k", NO_LEADER)
    batch = kv.batch().put("k", "5").increment(b"k").put("k", "0", if_revision=0).delete("k").increment("k", 2)
    _, added, compared, deleted, last = await batch.run()
    assert (added.value, type(compared), deleted.found, last.value) == (6, errors.CompareFailed, True, 2)


async def test_batch_sends_increments_of_one_key_together(cluster: FakeCluster, kv: AsyncClient) -> None:
    """Their sum does not depend on the order, so they cost one round trip."""
    await kv.batch().increment("n").increment("n").increment("n").run()
    assert [size for node in cluster.nodes.values() for size in node.batch_sizes] == [3]


@on_a_stand()
async def test_batch_does_not_send_a_write_behind_one_that_timed_out(stand: Stand, kv: AsyncClient) -> None:
    """The first write could still overtake it, and each further write would wait for a timeout of its own."""
    for name in ("n2", "n3"):
        stand.nodes[name].kill()
    first, *later = await kv.batch().put("k", "1").put("k", "2").delete("k").run()
    assert isinstance(first, errors.OutcomeUnknown)
    assert [(type(error), error.definite, error.__cause__) for error in later] == [(errors.NotSentInTime, True, first)] * 2


@on_a_stand()
async def test_batch_timeout_covers_all_writes_of_a_key(stand: Stand, kv: AsyncClient) -> None:
    """The writes that succeeded are a prefix, and the last ones were never sent."""
    batch = kv.batch()
    for number in range(200):
        batch.put("k", str(number))
    results = await batch.run(timeout=0.05)
    failed = [isinstance(result, errors.KvError) for result in results]
    assert (failed[0], failed == sorted(failed), type(results[-1])) == (False, True, errors.NotSentInTime)


@pytest.mark.parametrize("way", ["put_many", "batch"])
@on_a_stand()
async def test_last_eventual_write_wins_on_a_node_with_a_slower_clock(
    stand: Stand, kv: AsyncClient, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The older value goes to a node that is cut off and 0.4 s ahead, and the newer one to another node."""
    stand.cut_off("n3")
    stand.nodes["n3"].clock_offset_ms += 400
    addresses = iter(stand.config.cluster.members[name] for name in ("n3", "n2"))
    monkeypatch.setattr(many, "BATCH_OPERATIONS_MAX", 1)
    with monkeypatch.context() as routing:
        routing.setattr(kv, "_node_for", lambda *_: next(addresses))
        if way == "put_many":
            await kv.put_many([("k", "old"), ("k", "new")], consistency="eventual")
        else:
            await kv.batch().put("k", "old", consistency="eventual").put("k", "new", consistency="eventual").run()
    stand.network.heal()
    await stand.until(lambda: not stand.node("n3").replicas[0].holder.size)
    assert (await kv.get("k")).text == "new"


@on_a_stand(nodes=1)
async def test_put_many_item_may_have_a_ttl_of_its_own(stand: Stand, kv: AsyncClient) -> None:
    """A key that occurs twice gets its last TTL, or with `keep_ttl` its first, as with single puts."""
    await kv.put_many([("a", "1", 100), ("a", "2", 200), ("b", "1", 100), ("b", "2", None), ("c", "1")], ttl=300)
    await kv.put_many([("d", "1"), ("d", "2", 100), ("d", "3", 200), ("d", "4")], keep_ttl=True)
    found = [(item.text, item.ttl and round(item.ttl, -2)) async for item in kv.range()]
    assert found == [("2", 200), ("2", None), ("1", 300), ("4", 100)]
