"""Tests the SDK's locks, semaphores, elections and barriers on a simulated cluster.

tests/golden/lock_*.txt has more cases.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvclient import AsyncClient, LockLost, LockTimeout, errors
from kvnode import rules
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def hold(kv: AsyncClient, seconds: float, limit: int = 1, **options: Any) -> None:
    """Hold the semaphore "job" for `seconds`."""
    async with kv.semaphore("job", limit, ttl=5, **options):
        await asyncio.sleep(seconds)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 3])
@on_simulated_cluster(shards=2)
async def test_waiters_are_served_in_order_and_a_release_wakes_few(
    cluster: SimulatedCluster, kv: AsyncClient, limit: int
) -> None:
    """The number of concurrent holders reaches `limit` and never exceeds it."""
    tokens = []
    holders = set()
    holders_max = 0

    async def work(number: int) -> None:
        nonlocal holders_max
        async with kv.semaphore("job", limit) as lock:
            tokens.append(lock.fencing_token)
            holders.add(number)
            holders_max = max(holders_max, len(holders))
            await asyncio.sleep(0.2 + len(tokens) * 0.03)
            holders.remove(number)

    await asyncio.gather(*map(work, range(20)))
    assert (holders_max, tokens[limit:]) == (limit, sorted(tokens)[limit:])
    assert cluster.node("n1").serving.watches.events_sent <= (20 - limit) * limit


@on_simulated_cluster()
async def test_partitioned_holder_is_cancelled_before_its_lock_key_expires(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The holder detects the loss by its own clock. Afterwards its task has no pending cancellation."""
    cluster.outside(3, cluster.network.isolate, "c")
    with pytest.raises(LockLost, match=r"lock/{job} is lost: it was not renewed within 5 s"):
        await hold(kv, 60)
    assert (cluster.node("n1").replicas[0].machine.rows.keys, asyncio.current_task().cancelling()) == (1, 0)


@on_simulated_cluster()
async def test_holder_with_on_loss_notify_is_not_cancelled(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """`check` raises `LockLost`, but leaving the block does not."""
    async with kv.lock("job", ttl=5, on_loss="notify") as lock:
        cluster.network.isolate("c")
        assert (await lock.lost.wait(4), await lock.lost.wait(1), lock.ttl_remaining) == (False, True, 0)
        with pytest.raises(LockLost):
            lock.check()


@on_simulated_cluster(nodes=1)
async def test_body_that_blocks_the_event_loop_past_the_ttl_raises_on_exit(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """While the event loop is blocked, the SDK can neither renew the lease nor cancel the body."""
    with pytest.raises(LockLost):
        async with kv.lock("job", ttl=5):
            cluster.loop.now += 6


@on_simulated_cluster()
async def test_cancellation_at_any_point_leaves_no_lock_key(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The caller is cancelled while it waits or while it holds, and the cancellation propagates."""
    async with kv.lock("job"):
        for step in range(40):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(hold(kv, 9, limit=1 + step % 2), step * 0.0003)
            await asyncio.sleep(0.1)
            assert await kv.count() == 1
    assert not cluster.node("n1").serving.watches.count


@on_simulated_cluster()
async def test_holder_is_found_among_many_deleted_lock_keys(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An empty page does not mean that the waiter has no predecessor."""
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 3)
    async with kv.lock("job"):
        for _ in range(12):
            for timeout in (0.25, 0):
                with pytest.raises(LockTimeout):
                    await hold(kv, 0, wait_timeout=timeout)


@on_simulated_cluster()
async def test_waiter_survives_a_cluster_outage(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The outage is shorter than the waiter's TTL. The lock "job/1" is independent of the lock "job"."""

    async def wait() -> None:
        async with kv.lock("job/1", wait_timeout=0, ttl=60), kv.lock("job", ttl=60):
            pass

    async with kv.lock("job", ttl=60):
        waiting = asyncio.create_task(wait())
        await asyncio.sleep(1)
        for sim in cluster.nodes.values():
            sim.kill()
        await asyncio.sleep(25)
        await cluster.start()
        assert not waiting.done()
    await asyncio.wait_for(waiting, 5)


@on_simulated_cluster()
async def test_election_observer_sees_each_leader_in_order(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The observer does not see candidates that are still waiting."""
    leaders = kv.election("job").observe()
    assert await anext(leaders) is None
    first = asyncio.create_task(hold(kv, 1, value="ada"))
    assert (await anext(leaders)).text == "ada"
    second = asyncio.create_task(hold(kv, 1, value="bob"))
    assert ((await anext(leaders)).text, await anext(leaders)) == ("bob", None)
    await asyncio.gather(first, second, leaders.aclose())


@pytest.mark.slow
@on_simulated_cluster()
async def test_barrier_releases_complete_groups_in_every_round(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """No party gets a round ahead. When seven parties arrive at a barrier for three, one times out."""
    rounds: list[int] = []

    async def party(slowness: float) -> None:
        for number in range(5):
            await asyncio.sleep(slowness)
            rounds.append(number)
            await kv.barrier("step", 3)

    await asyncio.gather(*map(party, (0, 0, 0.3)))
    assert rounds == sorted(rounds)
    ends = await asyncio.gather(
        *(kv.barrier("step", 3, wait_timeout=40) for _ in range(7)), return_exceptions=True
    )
    assert [type(end) for end in ends if end] == [LockTimeout]


@pytest.mark.parametrize(
    "options", [{"name": "a}b"}, {"ttl": 1}, {"lock_delay": -1}, {"wait_timeout": -1}, {"on_loss": "ignore"}]
)
@on_simulated_cluster(nodes=1)
async def test_lock_with_invalid_arguments_names_the_field(
    cluster: SimulatedCluster, kv: AsyncClient, options: Any
) -> None:
    """The SDK raises the error before it sends a request."""
    with pytest.raises(errors.InvalidArgument) as rejected:
        kv.lock(**{"name": "job", **options})
    assert [rejected.value.field] == list(options)


@on_simulated_cluster()
async def test_barrier_does_not_count_a_lingering_key_twice(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The party that opened the barrier had a shorter lease than the dead party whose key remains."""
    await kv.put("barrier/{b}/~", "of one that has died", ttl=60)
    await kv.barrier("b", 2, ttl=5, wait_timeout=1)
    await asyncio.sleep(12)
    with pytest.raises(LockTimeout):
        await kv.barrier("b", 2, ttl=5, wait_timeout=1)
