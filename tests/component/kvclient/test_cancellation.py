"""Tests that cancelling an operation at any await affects neither the client nor other operations."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

import kvclient
from tests.support.fake_cluster import NO_LEADER, FakeCluster, Fault
from tests.support.fake_network import on_fake_network
from tests.support.values import bytes_of

pytestmark = pytest.mark.usefixtures("each_transport")

STEPS = range(24)
"""The numbers of loop iterations after which batched operations are cancelled."""


async def wait_until_idle(kv: kvclient.AsyncClient) -> None:
    """Wait until no RPC is in flight, then assert that no slot, queue entry or request id has leaked."""
    while kv._context.executor.pool.background._tasks:
        await asyncio.gather(*kv._context.executor.pool.background._tasks, return_exceptions=True)
        await asyncio.sleep(0)
    for connection in kv._context.executor.pool.connections.values():
        assert (connection._batcher.in_flight, connection._batcher.queued) == (0, 0)
    session = kv._context.executor.request_ids._session
    assert session is None or (session.acknowledged == session._last and not session._ended)


async def _copy(t: Any) -> None:
    t.put("k", bytes_of(await t.get("j")) or b"")


async def _range(kv: Any) -> None:
    async for _ in kv.range(prefix="k"):
        pass


OPERATIONS: list[Callable[[Any], Coroutine[Any, Any, object]]] = [
    lambda kv: kv.put("k", "v"),
    lambda kv: kv.get("k"),
    lambda kv: kv.batch().put("k", "v").get("k").get("j").run(),
    lambda kv: kv.session().put("k", "v"),
    _range,
    lambda kv: kv.txn().then(kvclient.Put("k", "v")).commit(),
    lambda kv: kv.run_in_transaction(_copy),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "operation", OPERATIONS, ids=["put", "get", "batch", "session", "range", "txn", "transaction"]
)
async def test_cancel_after_any_number_of_steps_leaves_the_client_usable(
    cluster: FakeCluster, operation: Callable[[Any], Coroutine[Any, Any, object]]
) -> None:
    """The operation is cancelled one step later each time until it finishes first.

    The test covers both a connected client and a new one.
    """
    for is_connected in (True, False):
        steps = 0
        is_done = False
        kv = kvclient.connect(cluster.uri)
        while not is_done:
            victim = asyncio.ensure_future(operation(kv))
            for _ in range(steps):
                await asyncio.sleep(0)
            is_done = victim.done()
            victim.cancel()
            await asyncio.gather(victim, return_exceptions=True)
            await kv.put("after", str(steps))
            await wait_until_idle(kv)
            if not is_connected:
                await kv.close()
                kv = kvclient.connect(cluster.uri)
            steps += 1 if steps < 20 else 5
        await kv.close()
        assert steps > 3


async def test_cancelling_a_batched_operation_does_not_affect_the_others() -> None:
    """Every third operation is cancelled, one loop iteration later in each round."""
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        for steps in STEPS:
            tasks = [asyncio.ensure_future(kv.put(f"k{number}", str(steps))) for number in range(30)]
            for _ in range(steps):
                await asyncio.sleep(0)
            for victim in tasks[::3]:
                victim.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
            for number, result in enumerate(results):
                assert isinstance(result, kvclient.PutResult) or (
                    number % 3 == 0 and isinstance(result, asyncio.CancelledError)
                )
            await wait_until_idle(kv)
        assert cluster.calls("Batch") > 0


async def test_operation_cancelled_while_queued_is_never_sent() -> None:
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        node = cluster.nodes["n1"]
        event = asyncio.Event()
        node.faults.extend(Fault(stall=event) for _ in range(2))
        busy = [asyncio.ensure_future(kv.put("b", "v")) for _ in range(2)]
        while node.calls["Put"] < 2:
            await asyncio.sleep(0)
        victim = asyncio.ensure_future(kv.put("victim", "v"))
        other = asyncio.ensure_future(kv.put("other", "v"))
        while kv._context.executor.pool.get(node.address)._batcher.queued < 2:
            await asyncio.sleep(0)
        victim.cancel()
        event.set()
        await asyncio.gather(other, *busy)
        assert await kv.get("victim") is None
        assert await kv.get("other") is not None


async def test_cancellation_interrupts_the_retry_backoff(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    for shard in cluster.shards:
        cluster.elect(shard.number, None)
    victim = asyncio.ensure_future(kv.put("k", "v"))
    while cluster.calls("Put") < 2:
        await asyncio.sleep(0)
    victim.cancel()
    with pytest.raises(asyncio.CancelledError):
        await victim
    await wait_until_idle(kv)
    assert NO_LEADER.retry_after_ms == 1


@on_fake_network
async def test_asyncio_timeout_raises_timeout_error_and_cancels_the_rpc(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    cluster.leader_of("k").faults.append(Fault(stall=asyncio.Event()))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.02):
            await kv.put("k", "v")
    await kv.put("k", "w")
    await wait_until_idle(kv)
