"""Tests a lock's lifetime across tasks, cancellation, garbage collection and outages.

The SDK runs against a simulated cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
from typing import Any

import anyio
import pytest

from kvclient import AsyncClient, LockLost, LockTimeout, errors
from kvclient._async.lock_key import LockKey
from kvclient._requests import Call
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def outage(cluster: SimulatedCluster, seconds: float) -> None:
    """Kill all nodes, and start them again after `seconds`."""
    for sim in cluster.nodes.values():
        sim.kill()
    await asyncio.sleep(seconds)
    await cluster.start()


@on_simulated_cluster(nodes=1)
async def test_lock_outlives_the_task_that_entered_it(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Frameworks enter a context manager in one task and run its body in another."""
    async with contextlib.AsyncExitStack() as stack:
        lock = await asyncio.create_task(stack.enter_async_context(kv.lock("job", ttl=5)))
        assert not await kv.lock("job").acquire(wait_timeout=12)
        assert lock.owned()
    assert not await lock.locked()


@on_simulated_cluster(nodes=1)
async def test_lock_entered_by_a_finished_task_reports_its_loss_on_exit(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """There is no task to cancel, so leaving the block raises."""
    stack = contextlib.AsyncExitStack()
    lock = await asyncio.create_task(stack.enter_async_context(kv.lock("job", ttl=5)))
    await kv.revoke_lease((await kv.lock_queue("job"))[0].lease)
    assert await lock.lost.wait(5)
    with pytest.raises(LockLost, match="revoked"):
        await stack.aclose()


@on_simulated_cluster(nodes=1)
async def test_acquire_and_release_work_as_in_threading(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The lock object is reusable, is not reentrant, and can be released by another task."""
    lock = kv.lock("job")
    other = kv.lock("job")
    assert (await lock.locked(), lock.owned()) == (False, False)
    assert await lock.acquire()
    first_token = lock.fencing_token
    assert (await other.locked(), other.owned(), lock.owned()) == (True, False, True)
    assert [
        await other.acquire(blocking=False),
        await other.acquire(wait_timeout=1),
        await lock.acquire(wait_timeout=1),
    ] == [False] * 3
    with pytest.raises(errors.InvalidArgument, match="does not hold it"):
        await other.release()
    await asyncio.create_task(lock.release())
    assert await lock.acquire(blocking=False)
    assert lock.fencing_token > first_token


@on_simulated_cluster()
async def test_acquired_lock_that_is_lost_cancels_nothing_and_raises_at_release(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A second user of the same lock object waits for the release."""
    lock = kv.lock("job", ttl=5)
    await lock.acquire()
    second = asyncio.create_task(lock.acquire())
    await outage(cluster, 6)
    await asyncio.sleep(10)
    assert (lock.owned(), second.done()) == (False, False)
    with pytest.raises(LockLost):
        await lock.release()
    assert await second


@on_simulated_cluster(nodes=1)
async def test_caller_may_acquire_a_lost_lock_again_without_releasing_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """This supports the loop `if not lock.owned(): lock.acquire()`. One release then frees the lock."""
    lock = kv.lock("job", ttl=5)
    await lock.acquire()
    await kv.revoke_lease((await kv.lock_queue("job"))[0].lease)
    assert await lock.lost.wait(5)
    assert await lock.acquire(blocking=False)
    await lock.release()
    assert not await lock.locked()


@on_simulated_cluster(nodes=1)
async def test_tasks_sharing_a_lock_object_acquire_it_in_order_until_the_client_closes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A task that locks again at once does not overtake one that waits."""
    lock = kv.lock("job")
    order = []

    async def work(name: str) -> None:
        for _ in range(3):
            async with lock:
                order.append(name)

    await asyncio.gather(work("a"), work("b"))
    assert "".join(order) == "ababab"
    await lock.acquire()
    waiting = asyncio.create_task(work("c"))
    await asyncio.sleep(1)
    await kv.close()
    with pytest.raises(errors.ClientClosed):
        await asyncio.wait_for(waiting, 1)


@on_simulated_cluster(nodes=1)
async def test_block_whose_lock_was_released_early_does_not_release_the_next_holder(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Both holders use the same lock object."""
    lock = kv.lock("job")
    async with lock:
        await lock.release()
        assert await asyncio.create_task(lock.acquire())
    assert lock.owned()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["acquired", "entered", "lease"])
@on_simulated_cluster(nodes=1)
async def test_holder_that_is_garbage_collected_is_released(
    cluster: SimulatedCluster, kv: AsyncClient, kind: str
) -> None:
    """The release happens immediately, without waiting for the TTL."""
    holder: Any = kv.lease(60) if kind == "lease" else kv.lock("job", ttl=60)
    await (holder.acquire() if kind == "acquired" else holder.__aenter__())
    if kind == "lease":
        await kv.put("k", "v", lease=holder)
    gc.collect()
    await asyncio.sleep(1)
    assert await kv.count() == 1
    del holder
    await asyncio.sleep(1)
    assert await kv.count() == 0


@on_simulated_cluster(nodes=1)
async def test_lease_that_was_never_entered_lives_without_a_reference(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The application may keep only the lease's id."""
    await kv.put("k", "v", lease=await kv.lease(5).id_for("k"))
    gc.collect()
    await asyncio.sleep(12)
    assert await kv.exists("k")


@on_simulated_cluster(shards=3)
async def test_closing_a_client_releases_its_locks_and_leases(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Only a lock with a `lock_delay` is left to expire."""
    other = await cluster.client("other")
    lock = other.lock("job", ttl=60)
    delayed = other.lock("delayed", ttl=60, lock_delay=1)
    await asyncio.gather(lock.acquire(), delayed.acquire(), other.put("k", "v", lease=other.lease(60)))
    await other.close()
    assert [item.key[:15] async for item in kv.range()] == [b"lock/{delayed}/"]
    with pytest.raises(LockLost, match="client was closed"):
        lock.check()


@pytest.mark.parametrize("role", ["holder", "waiter", "lease", "barrier", "client"])
@on_simulated_cluster()
async def test_release_inside_a_cancelled_scope_still_happens(
    cluster: SimulatedCluster, kv: AsyncClient, role: str
) -> None:
    """An anyio scope cancels every await until it exits, including the awaits of the cleanup."""
    async with kv.lock("busy"):
        with anyio.move_on_after(0.5) as scope:
            async with contextlib.AsyncExitStack() as stack:
                if role == "lease":
                    await kv.put("k", "v", lease=await stack.enter_async_context(kv.lease(60)))
                elif role == "barrier":
                    await kv.barrier("phase", 2, ttl=60)
                elif role == "client":
                    other = await stack.enter_async_context(await cluster.client("other"))
                    await other.put("k", "v", lease=other.lease(60))
                else:
                    await stack.enter_async_context(kv.lock("busy" if role == "waiter" else "job", ttl=60))
                await asyncio.sleep(60)
        await asyncio.sleep(0.2)
        assert (scope.cancelled_caught, await kv.count()) == (True, 1)
        if role == "client":
            assert not other._context.keepalive.pool.connections


@pytest.mark.slow
@on_simulated_cluster(shards=8)
async def test_closing_leases_during_an_outage_takes_one_timeout_in_total(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The revocations continue in the background, and succeed when the cluster is back."""
    async with kv.lease(60) as outer, kv.lease(60) as inner:
        for number in range(40):
            await kv.put(f"k{number}", "v", lease=inner)
        await kv.put("outer", "v", lease=outer)
        cluster.network.isolate("c")
        began = cluster.loop.now
    assert cluster.loop.now - began < 5.5
    cluster.network.heal()
    await asyncio.sleep(6)
    assert await kv.count() == 0


@pytest.mark.slow
@on_simulated_cluster()
async def test_waiters_keep_their_order_through_an_outage_longer_than_their_ttl(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Another waiter arrives during the outage. No waiter loses the lock after acquiring it."""
    order = []

    async def work(number: int) -> None:
        async with kv.lock("job", ttl=5):
            order.append(number)
            await asyncio.sleep(3)

    holder = kv.lock("job", ttl=5)
    await holder.acquire()
    waiters = []
    for number in range(3):
        waiters.append(asyncio.create_task(work(number)))
        await asyncio.sleep(0.1)
    downtime = asyncio.create_task(outage(cluster, 30))
    await asyncio.sleep(1)
    await asyncio.gather(downtime, *waiters, work(3))
    assert order == [0, 1, 2, 3]


@on_simulated_cluster()
async def test_waiter_whose_lock_key_expires_rejoins_the_queue(
    cluster: SimulatedCluster, kv: AsyncClient, caplog: Any
) -> None:
    """The waiter is partitioned from a running cluster. It must not take the lock from the next holder."""
    first = kv.lock("job")
    await first.acquire()

    async def wait() -> int:
        async with await cluster.client("other") as other, other.lock("job", ttl=5) as standby:
            return standby.fencing_token

    waiting = asyncio.create_task(wait())
    await asyncio.sleep(1)
    cluster.network.isolate("other")
    await first.release()
    await first.acquire()
    assert "still waiting for lock/{job}" in caplog.text
    cluster.network.heal()
    await asyncio.sleep(10)
    assert not waiting.done()
    await first.release()
    assert await waiting > first.fencing_token


@pytest.mark.slow
@on_simulated_cluster()
async def test_waiter_does_not_acquire_the_lock_before_its_lease_is_renewed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The waiter reaches the head of the queue after its lease's local deadline has passed.

    Only a successful renewal can prove that the lease is still alive.
    """
    first = kv.lock("job", ttl=60)
    standby = kv.lock("job", ttl=5)
    await first.acquire()
    execute = kv._context.execute_unqueued
    unblocked = asyncio.Event()

    async def lose_responses(call: Call, *arguments: Any) -> Any:
        response = await execute(call, *arguments)
        if call.method.name == "Renew" and not unblocked.is_set():
            raise errors.Unavailable("the response is lost")
        return response

    kv._context.execute_unqueued = lose_responses  # type: ignore[method-assign]
    waiting = asyncio.create_task(standby.acquire())
    await asyncio.sleep(8)
    await first.release()
    await asyncio.sleep(2)
    assert not waiting.done()
    unblocked.set()
    assert await waiting
    assert standby.ttl_remaining > 4


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["outage", "cut off"])
@on_simulated_cluster()
async def test_barrier_counts_a_party_once_across_an_outage(
    cluster: SimulatedCluster, kv: AsyncClient, trouble: str
) -> None:
    """Each party keeps waiting, whether or not its key survives."""
    parties = [asyncio.create_task(kv.barrier("phase", 3, ttl=5)) for _ in range(2)]
    await asyncio.sleep(1)
    if trouble == "outage":
        await outage(cluster, 20)
    else:
        cluster.network.isolate("c")
        await asyncio.sleep(20)
        cluster.network.heal()
    await asyncio.sleep(10)
    assert not any(party.done() for party in parties)
    await asyncio.gather(*parties, kv.barrier("phase", 3, wait_timeout=1))


@on_simulated_cluster(nodes=1)
async def test_barrier_does_not_count_a_key_whose_response_was_lost(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The party deletes its first key before it rejoins, or it would open a barrier for two by itself."""
    execute = kv._context.executor.execute

    async def lose_first_txn(call: Call, until: float) -> Any:
        response = await execute(call, until)
        if call.method.name == "Txn":
            del kv._context.executor.execute
            raise errors.OutcomeUnknown("the response is lost")
        return response

    kv._context.executor.execute = lose_first_txn  # type: ignore[method-assign]
    with pytest.raises(LockTimeout, match="fewer than 2"):
        await kv.barrier("phase", 2, wait_timeout=3)


@on_simulated_cluster(nodes=1)
async def test_counted_party_passes_the_barrier_although_its_key_is_lost(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The party notices the loss before it sees that the barrier opened. The other party has left."""

    async def wait_for_loss(lock_key: LockKey, *_: bytes) -> None:
        await lock_key.lease.lost.wait()
        lock_key.check()

    monkeypatch.setattr(LockKey, "wait", wait_for_loss)
    first = asyncio.create_task(kv.barrier("phase", 2, ttl=5))
    await asyncio.sleep(1)
    await kv.barrier("phase", 2)
    (lock_key,) = [item async for item in kv.range(prefix="barrier/{phase}/")]
    await kv.revoke_lease(lock_key.lease)
    await asyncio.wait_for(first, 10)


@on_simulated_cluster(nodes=1)
async def test_lock_timeout_during_an_outage_reports_the_outage(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A non-blocking acquire raises the error, because False would claim that the lock is held."""
    cluster.nodes["n1"].kill()
    with pytest.raises(errors.DeadlineExceeded, match="no response before the deadline"):
        await kv.lock("job").acquire(blocking=False)
    began = cluster.loop.now
    with pytest.raises(LockTimeout, match="the cluster did not respond"):
        await kv.lock("job", wait_timeout=2).__aenter__()
    assert 2 <= cluster.loop.now - began < 3.1


@pytest.mark.slow
@pytest.mark.parametrize(("timeout", "limit"), [(0, 1), (0.01, 1), (0, 2)])
@on_simulated_cluster()
async def test_try_acquire_never_joins_the_queue(
    cluster: SimulatedCluster, kv: AsyncClient, timeout: float, limit: int
) -> None:
    """Exactly `limit` of many concurrent attempts succeed, and only those write a lock key."""
    async with kv.watch(prefix="lock/{job}/", kinds="put") as lock_keys:
        for _ in range(3):
            locks = [kv.semaphore("job", limit) for _ in range(20)]
            won = await asyncio.gather(*(lock.acquire(wait_timeout=timeout) for lock in locks))
            assert sum(won) == limit
            for lock in filter(lambda lock: lock.owned(), locks):
                assert (await lock_keys.next(1)) is not None
                await lock.release()
            assert await lock_keys.next(1) is None
    assert await kv.count() == 0


@pytest.mark.slow
@on_simulated_cluster()
async def test_hung_renewal_is_retried_on_a_new_connection(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The application's requests use separate connections, which stay open."""
    async with kv.lock("job", ttl=5):
        await asyncio.sleep(2)
        (hanging,) = kv._context.keepalive.pool.connections.values()
        callers = list(kv._context.executor.pool.connections.values())
        assert hanging not in callers
        hanging.run = lambda call: asyncio.sleep(15)  # type: ignore[method-assign]
        await asyncio.sleep(20)
        assert list(kv._context.executor.pool.connections.values()) == callers
