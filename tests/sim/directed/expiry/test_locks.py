"""Locks, semaphores, elections and barriers: the SDK on whole nodes, in virtual time. More in tests/golden/lock_*.txt."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvclient import AsyncClient, LockLost, LockTimeout, errors
from kvnode import limits
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def hold(kv: AsyncClient, seconds: float, limit: int = 1, **options: Any) -> None:
    """The lock "job"."""
    async with kv.semaphore("job", limit, ttl=5, **options):
        await asyncio.sleep(seconds)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 3])
@on_simulated_cluster(shards=2)
async def test_line_is_served_in_order_and_a_release_wakes_few(
    cluster: SimulatedCluster, kv: AsyncClient, limit: int
) -> None:
    """Never more than `limit` hold, and so many do."""
    tokens = []
    inside = set()
    most = 0

    async def work(number: int) -> None:
        nonlocal most
        async with kv.semaphore("job", limit) as lock:
            tokens.append(lock.fencing_token)
            inside.add(number)
            most = max(most, len(inside))
            await asyncio.sleep(0.2 + len(tokens) * 0.03)
            inside.remove(number)

    await asyncio.gather(*map(work, range(20)))
    assert (most, tokens[limit:]) == (limit, sorted(tokens)[limit:])
    assert cluster.node("n1").serving.watches.events_sent <= (20 - limit) * limit


@on_simulated_cluster()
async def test_holder_that_is_cut_off_is_cancelled_before_its_ticket_goes(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """By its own clock; the task goes on as one that nobody has cancelled."""
    cluster.outside(3, cluster.network.isolate, "c")
    with pytest.raises(LockLost, match=r"lock/{job} is lost: it was not renewed within 5 s"):
        await hold(kv, 60)
    assert (cluster.node("n1").replicas[0].machine.keys, asyncio.current_task().cancelling()) == (1, 0)


@on_simulated_cluster()
async def test_holder_that_only_wants_to_be_told_goes_on(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """`check` raises, the block does not."""
    async with kv.lock("job", ttl=5, on_loss="notify") as lock:
        cluster.network.isolate("c")
        assert (await lock.lost.wait(4), await lock.lost.wait(1), lock.ttl_remaining) == (False, True, 0)
        with pytest.raises(LockLost):
            lock.check()


@on_simulated_cluster(nodes=1)
async def test_body_that_blocked_for_too_long_raises_in_the_end(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Nothing could renew, and nothing could cancel it."""
    with pytest.raises(LockLost):
        async with kv.lock("job", ttl=5):
            cluster.loop.now += 6


@on_simulated_cluster()
async def test_caller_that_is_cancelled_at_any_moment_leaves_no_ticket(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Waiting or holding, and it is a cancellation that comes out."""
    async with kv.lock("job"):
        for step in range(40):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(hold(kv, 9, limit=1 + step % 2), step * 0.0003)
            await asyncio.sleep(0.1)
            assert await kv.count() == 1
    assert not cluster.node("n1").serving.watches.count


@on_simulated_cluster()
async def test_holder_behind_many_deleted_tickets_is_found(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An empty page does not mean that nobody is ahead."""
    monkeypatch.setattr(limits, "RANGE_ROWS_SCANNED_MAX", 3)
    async with kv.lock("job"):
        for _ in range(12):
            for timeout in (0.25, 0):
                with pytest.raises(LockTimeout):
                    await hold(kv, 0, wait_timeout=timeout)


@on_simulated_cluster()
async def test_waiter_outlasts_a_cluster_that_is_away(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """For as long as its lease does; and a lock whose name begins alike is another one."""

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
async def test_election_is_seen_leader_by_leader(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Candidates that only wait are not."""
    leaders = kv.election("job").observe()
    assert await anext(leaders) is None
    first = asyncio.create_task(hold(kv, 1, value="ada"))
    assert (await anext(leaders)).text == "ada"
    second = asyncio.create_task(hold(kv, 1, value="bob"))
    assert ((await anext(leaders)).text, await anext(leaders)) == ("bob", None)
    await asyncio.gather(first, second, leaders.aclose())


@pytest.mark.slow
@on_simulated_cluster()
async def test_barrier_lets_whole_parties_pass_round_after_round(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Nobody is a round ahead; of seven that come at once one is left."""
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
async def test_lock_with_wrong_arguments_names_the_field(
    cluster: SimulatedCluster, kv: AsyncClient, options: Any
) -> None:
    """Before anything is sent."""
    with pytest.raises(errors.InvalidArgument) as refused:
        kv.lock(**{"name": "job", **options})
    assert [refused.value.field] == list(options)


@on_simulated_cluster()
async def test_barrier_counts_nobody_twice_whose_ticket_lingers(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Who opened it had a shorter lease."""
    await kv.put("barrier/{b}/~", "of one that has died", ttl=60)
    await kv.barrier("b", 2, ttl=5, wait_timeout=1)
    await asyncio.sleep(12)
    with pytest.raises(LockTimeout):
        await kv.barrier("b", 2, ttl=5, wait_timeout=1)
