"""Tests increments through the SDK: sums, bounds and retries."""

from __future__ import annotations

import grpc
import pytest

import kvclient
from kvclient import Increment, Key, Put, errors
from tests.support.fake_cluster import FakeCluster, Fault


async def test_increment_returns_the_sum_and_reports_a_violated_bound(
    kv: kvclient.AsyncClient,
) -> None:
    """The result is true only if the increment was applied."""
    assert [(await kv.increment("n", by)).value for by in (1, 5, -2)] == [1, 6, 4]
    bounded = await kv.increment("n", -5, min=0)
    assert (bool(bounded), bounded.value, bounded.out_of_bounds) == (False, 4, True)
    assert await kv.increment("n", -4, min=0)


async def test_increment_with_lost_response_is_retried_and_applied_once(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    cluster.leader_of("n").faults.append(Fault(lose_response=True))
    assert (await kv.increment("n")).value == 1
    assert (await kv.get("n")).text == "1"  # type: ignore[union-attr]


async def test_eventual_increment_in_doubt_is_not_retried(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """An eventual increment has no request id, so a retry could count twice."""
    assert (await kv.increment("n", consistency="eventual")).value is None
    for node in cluster.nodes.values():
        node.faults.append(Fault(lose_response=True))
    calls = cluster.calls("Increment")
    with pytest.raises(errors.OutcomeUnknown):
        await kv.increment("n", consistency="eventual")
    assert cluster.calls("Increment") == calls + 1


async def test_increment_of_a_non_number_raises_not_a_number(kv: kvclient.AsyncClient) -> None:
    await kv.put("n", "text")
    with pytest.raises(errors.NotANumber) as caught:
        await kv.increment("n")
    assert (caught.value.definite, caught.value.code) == (True, grpc.StatusCode.FAILED_PRECONDITION)


@pytest.mark.parametrize(
    ("arguments", "field"),
    [({"by": 1.5}, "by"), ({"by": 1 << 63}, "by"), ({"min": "0"}, "min"), ({"min": 2, "max": 1}, "min")],
)
async def test_increment_with_invalid_argument_names_the_field(
    kv: kvclient.AsyncClient, arguments: dict[str, int], field: str
) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        await kv.increment("n", **arguments)
    assert caught.value.field == field
    with pytest.raises(errors.InvalidArgument):
        await kv.increment("n", min=0, consistency="eventual")


async def test_increments_in_transactions_and_batches(kv: kvclient.AsyncClient) -> None:
    """A bound on an increment in `then` acts as a comparison, and `Key.number` compares numerically."""
    await kv.put("stock", "10")
    order = (
        kv.txn().if_(Key("stock").number > 5).then(Increment("stock", -9, min=0), Put("order", "9 pieces"))
    )
    assert (await order.commit()).results[0].value == 1  # type: ignore[union-attr]
    again = await kv.txn().then(Increment("stock", -9, min=0)).else_(Increment("stock", -1)).commit()
    assert (again.succeeded, again.results[0].value) == (False, 0)  # type: ignore[union-attr]
    (result,) = await kv.batch().increment("stock", 7).run()
    assert result.value == 7  # type: ignore[union-attr]


async def test_optimistic_transaction_increments_without_reading(kv: kvclient.AsyncClient) -> None:
    """Increments of one key add up. Reading the key afterwards or incrementing a written key is rejected."""

    async def body(t: kvclient.AsyncOptimisticTransaction) -> None:
        t.increment("n", 2)
        t.increment("n", 3)
        with pytest.raises(errors.InvalidArgument, match="read it before"):
            await t.get("n")
        t.put("m", "1")
        with pytest.raises(errors.InvalidArgument, match="put the sum"):
            t.increment("m")

    await kv.run_in_transaction(body)
    assert (await kv.get("n")).text == "5"  # type: ignore[union-attr]
