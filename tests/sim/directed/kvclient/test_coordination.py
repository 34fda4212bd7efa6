"""Tests the SDK's elections, semaphores, lease objects in writes, and event filters."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from kvclient import AsyncClient, Put, connect_sync, errors
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


@on_simulated_cluster(nodes=1)
async def test_election_elects_the_next_candidate_when_the_leader_resigns(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    first = kv.election("job")
    assert await first.leader() is None
    leadership = await first.campaign("ada")
    leader = await first.leader()
    assert (leader.text, leader.revision) == ("ada", leadership.fencing_token)
    async with kv.election("job") as second:
        with pytest.raises(errors.LockTimeout):
            await second.campaign("bob", wait_timeout=timedelta(seconds=1))
        campaign = asyncio.create_task(second.campaign("bob"))
        await first.resign()
        await first.resign()
        assert (await campaign).fencing_token > leadership.fencing_token
        assert (await first.leader()).text == "bob"
    assert await first.leader() is None


@pytest.mark.parametrize("delay_s", [0, 0.0005, 0.002, 0.005, 2])
@on_simulated_cluster(nodes=1)
async def test_resign_withdraws_a_waiting_campaign(
    cluster: SimulatedCluster, kv: AsyncClient, delay_s: float
) -> None:
    """The short delays make the candidate resign while it is still joining the queue."""
    first = kv.election("job")
    second = kv.election("job")
    await first.campaign("ada")
    campaign = asyncio.create_task(second.campaign("bob"))
    await asyncio.sleep(delay_s)
    await second.resign()
    assert [entry.text for entry in await kv.lock_queue("job")] == ["ada"]
    await first.resign()
    with pytest.raises(errors.LockLost, match="withdrawn") as caught:
        await asyncio.wait_for(campaign, 0.5)
    assert "is lost" not in str(caught.value)
    assert "incomplete" not in str(caught.value)
    assert await first.leader() is None
    assert not (await second.campaign("bob")).lost


@on_simulated_cluster(nodes=1)
async def test_cancelled_resign_still_withdraws_every_campaign(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    election = kv.election("job")
    await election.campaign("leader")
    campaigns = [asyncio.create_task(election.campaign(name)) for name in ("older", "newer")]
    await asyncio.sleep(2)
    resigning = asyncio.create_task(election.resign())
    await asyncio.sleep(0)
    assert resigning.cancel()
    for campaign in campaigns:
        with pytest.raises(errors.LockLost, match="withdrawn"):
            await asyncio.wait_for(campaign, 5)
    assert await election.leader() is None


@on_simulated_cluster(nodes=1)
async def test_resign_withdraws_a_campaign_during_an_outage(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.nodes["n1"].kill()
    async with kv.election("job") as election:
        campaign = asyncio.create_task(election.campaign())
        await asyncio.sleep(20)
    with pytest.raises(errors.LockLost, match="withdrawn"):
        await asyncio.wait_for(campaign, 60)


@on_simulated_cluster(nodes=1)
async def test_wait_timeout_of_none_overrides_that_of_the_semaphore(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    first, second, third = (kv.semaphore("job", 2, wait_timeout=0) for _ in range(3))
    assert [await slot.acquire() for slot in (first, second, third)] == [True, True, False]
    waiting = asyncio.create_task(third.acquire(wait_timeout=None))
    await asyncio.sleep(10)
    assert len(await kv.lock_queue("job")) == 3
    await first.release()
    assert await waiting


@on_simulated_cluster(nodes=1)
async def test_lease_object_works_in_batches_and_transactions(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with kv.watch(prefix="", kinds=["put", "delete"]) as changes:
        async with kv.lease(5) as lease:
            await kv.batch().put("a", "1", lease=lease).run()
            await kv.txn().then(Put("b", "1", lease=lease)).commit()
            async with kv.transaction() as t:
                t.put("c", "1", lease=lease)
            assert await kv.count() == 3
        assert await kv.count() == 0
        assert sorted([(await changes.next(5)).kind for _ in range(6)]) == ["delete"] * 3 + ["put"] * 3


@on_simulated_cluster(nodes=1)
async def test_campaign_that_times_out_during_an_outage_reports_the_outage(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    leadership = await kv.election("busy").campaign()
    with pytest.raises(errors.LockTimeout) as busy:
        await kv.election("busy").campaign(wait_timeout=1)
    await leadership.release()
    cluster.nodes["n1"].kill()
    with pytest.raises(errors.LockTimeout, match="the cluster did not respond") as outage:
        await kv.election("job").campaign(wait_timeout=3)
    assert [isinstance(one.value, errors.TransientError) for one in (busy, outage)] == [False, True]


@on_simulated_cluster(nodes=1)
async def test_entering_a_leadership_fails_instead_of_waiting_for_itself(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    with pytest.raises(errors.InvalidArgument, match="put the election into the block"):
        async with await kv.election("job").campaign():
            pass


@on_simulated_cluster(nodes=1)
async def test_watches_and_mirrors_decode_typed_values(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with kv.watch("n") as changes, kv.mirror("n") as mirror:
        assert mirror.get("n", "[]").json(list[float]) == []
        await kv.update("n", list[int], lambda numbers: numbers.append(1), default=[])
        await mirror.wait_for(lambda: "n" in mirror)
        assert (await changes.next()).json(set[int]) == mirror["n"].json(set[int]) == {1}
        await kv.delete("n")
        with pytest.raises(errors.InvalidJson, match="a delete has no value"):
            (await changes.next()).json(set[int])


@pytest.mark.parametrize("kind", ["batch", "txn"])
@on_simulated_cluster(nodes=1)
async def test_timeout_includes_the_first_use_of_a_lease_object(
    cluster: SimulatedCluster, kv: AsyncClient, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = kv.lease(60)
    grant = lease.id_for_full_key

    async def grant_slowly_then_kill(key: bytes, *, timeout: float) -> int:
        await asyncio.sleep(3)
        lease_id = await grant(key, timeout=timeout)
        cluster.nodes["n1"].kill()
        return lease_id

    monkeypatch.setattr(lease, "id_for_full_key", grant_slowly_then_kill)
    started = cluster.loop.now
    with suppress(errors.KvError):
        if kind == "batch":
            await kv.batch().put("a", "1", lease=lease).run(timeout=4)
        else:
            await kv.txn().then(Put("a", "1", lease=lease)).commit(timeout=4)
    assert 3 < cluster.loop.now - started < 4.1


@on_simulated_cluster(nodes=1)
async def test_lease_of_the_blocking_client_is_rejected(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    lease = connect_sync("kv://127.0.0.1:1?timeout=0.1").lease()
    lease.revoke()
    with pytest.raises(errors.InvalidArgument, match="lease"):
        await kv.put("a", "1", lease=lease)
    with pytest.raises(errors.InvalidArgument, match="lease"):
        await kv.batch().put("a", "1", lease=lease).run()
    with pytest.raises(errors.InvalidArgument, match="lease"):
        await kv.txn().then(Put("a", "1", lease=lease)).commit()
