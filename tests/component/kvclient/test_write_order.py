"""Tests that the last write of a key wins in `put_many` and in a batch."""

from __future__ import annotations

from typing import Any

import pytest

from kvclient import AsyncClient, errors
from tests.support.fake_cluster import NO_LEADER, NO_SPACE, FakeCluster


def refuse_once(cluster: FakeCluster, key: bytes, refusal: Any) -> None:
    """Make the cluster reject the next operation on `key`."""
    once = [True]
    for node in cluster.nodes.values():
        node.refusals.append(
            (lambda kind, requested: requested == key and bool(once) and once.pop(), refusal)
        )


@pytest.mark.parametrize("in_session", [False, True])
async def test_put_many_keeps_the_last_value_when_a_write_is_retried(
    cluster: FakeCluster, kv: AsyncClient, in_session: bool
) -> None:
    """A str and its UTF-8 bytes are the same key. The returned count includes overwritten items."""
    refuse_once(cluster, b"k", NO_LEADER)
    target = kv.session() if in_session else kv
    assert await target.put_many([("k", "old"), ("other", "1"), (b"k", "new")]) == 3
    assert (await kv.get("k")).text == "new"


async def test_put_many_position_is_the_first_item_of_the_key_that_failed(
    cluster: FakeCluster, kv: AsyncClient
) -> None:
    """The earlier value of that key is not written either. Resuming there writes the final values."""
    items = [("a", "1"), ("a", "2"), ("b", "1"), ("c", "1"), ("a", "3"), ("b", "2")]
    refuse_once(cluster, b"b", NO_SPACE)
    with pytest.raises(errors.NoSpace) as caught:
        await kv.put_many(items)
    assert (caught.value.position, await kv.get("b")) == (2, None)
    await kv.put_many(items[2:])
    assert [item.text async for item in kv.range()] == ["3", "2", "1"]


async def test_batch_applies_the_writes_of_a_key_in_order_when_one_is_retried(
    cluster: FakeCluster, kv: AsyncClient
) -> None:
    """A failed comparison does not stop the later writes."""
    refuse_once(cluster, b"k", NO_LEADER)
    batch = (
        kv.batch().put("k", "5").increment(b"k").put("k", "0", if_revision=0).delete("k").increment("k", 2)
    )
    _, added, compared, deleted, last = await batch.run()
    assert (added.value, type(compared), deleted.found, last.value) == (6, errors.CompareFailed, True, 2)


async def test_batch_sends_increments_of_one_key_together(cluster: FakeCluster, kv: AsyncClient) -> None:
    """The sum does not depend on the order of the increments, so they share one RPC."""
    await kv.batch().increment("n").increment("n").increment("n").run()
    assert [size for node in cluster.nodes.values() for size in node.batch_sizes] == [3]
