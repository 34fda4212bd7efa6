"""Tests holders and waiters whose lock key another client deletes or overwrites (invariant 28)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Delete, KeyValue, LockLost, LockTimeout, Put
from kvclient._async import keepalive
from kvcommon.lease_ids import shard_of_lease
from kvnode import limits, rules
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.restores import Backup, in_cluster, in_restored_cluster, take_backup

TTL_S = 30
RENEWAL_S = 12
"""A renewal is sent and answered within this time, which is far below the TTL."""

Change = Callable[[AsyncClient, KeyValue], Awaitable[object]]


async def _delete_and_restore(kv: AsyncClient, entry: KeyValue) -> None:
    await kv.delete(entry.key)
    await kv.put(entry.key, entry.value, lease=entry.lease)


CHANGES: dict[str, Change] = {
    "delete": lambda kv, entry: kv.delete(entry.key),
    "eventual delete": lambda kv, entry: kv.delete(entry.key, consistency="eventual"),
    "delete everything": lambda kv, entry: kv.delete_prefix("", all_keys=True),
    "transaction": lambda kv, entry: kv.txn().then(Delete(entry.key), Put("a", ""), Put("b", "")).commit(),
    "delete and restore": _delete_and_restore,
    "put": lambda kv, entry: kv.put(entry.key, "other"),
    "put that keeps the lease": lambda kv, entry: kv.put(entry.key, "other", keep_ttl=True),
    "expire": lambda kv, entry: kv.expire(entry.key, 0.1),
    "persist": lambda kv, entry: kv.persist(entry.key),
}
every_change = pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
delete_or_put = pytest.mark.parametrize("change", [CHANGES["delete"], CHANGES["put"]], ids=["delete", "put"])


@every_change
@on_simulated_cluster(nodes=1)
async def test_holder_learns_of_a_changed_key_by_its_next_renewal(
    cluster: SimulatedCluster, kv: AsyncClient, change: Change
) -> None:
    """A non-blocking attempt also attaches the guard key to its lease, so that lease still has a key."""
    lock = kv.lock("job", ttl=TTL_S)
    assert await lock.acquire(blocking=False)
    await change(kv, (await kv.lock_queue("job"))[0])
    assert await lock.lost.wait(RENEWAL_S)
    assert not await kv.txn().if_(lock.is_owner()).commit()
    with pytest.raises(LockLost, match=r"lock/\{job\} is lost: .*deleted or overwritten"):
        await lock.release()


@on_simulated_cluster(nodes=1)
async def test_emptying_a_namespace_ends_its_locks_and_no_others(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    app = kv.namespace("app/")
    leadership = await app.election("leader", ttl=TTL_S).campaign()
    slot = app.semaphore("slots", 2, ttl=TTL_S)
    outside = kv.lock("job", ttl=TTL_S)
    await slot.acquire()
    await outside.acquire()

    async def work() -> None:
        async with app.lock("job", ttl=TTL_S):
            await app.delete_prefix("", all_keys=True)
            await asyncio.sleep(RENEWAL_S)
            raise AssertionError("the block was not cancelled")

    with pytest.raises(LockLost):
        await work()
    assert await leadership.lost.wait(RENEWAL_S)
    assert await slot.lost.wait(RENEWAL_S)
    assert not await outside.lost.wait(TTL_S)


@on_simulated_cluster(nodes=1)
async def test_overwritten_key_blocks_the_lock_only_until_its_holder_has_had_time_to_stop(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    lock = kv.lock("job", ttl=TTL_S)
    await lock.acquire()
    await kv.persist((await kv.lock_queue("job"))[0].key)
    assert await lock.lost.wait(RENEWAL_S)
    assert not await kv.lock("job").acquire(wait_timeout=TTL_S - 1)
    assert await kv.lock("job").acquire(wait_timeout=5)


@pytest.mark.parametrize("change", [CHANGES["persist"], CHANGES["put"]], ids=["persist", "put"])
@pytest.mark.parametrize("caller", ["waits already", "waits later", "tries"])
@on_simulated_cluster(nodes=1)
async def test_key_that_lost_its_lease_just_before_its_release_blocks_the_lock_for_one_ttl(
    cluster: SimulatedCluster, kv: AsyncClient, change: Change, caller: str
) -> None:
    holder = kv.lock("job", ttl=TTL_S)
    successor = kv.lock("job", ttl=TTL_S)
    await holder.acquire()
    if caller == "waits already":
        waiting = asyncio.create_task(successor.acquire(wait_timeout=TTL_S + 5))
        await asyncio.sleep(1)
    await change(kv, (await kv.lock_queue("job"))[0])
    await holder.release()
    if caller == "waits already":
        assert await waiting
    elif caller == "waits later":
        assert await successor.acquire(wait_timeout=TTL_S + 5)
    else:
        for _ in range(2):
            assert not await successor.acquire(blocking=False)
            await asyncio.sleep(TTL_S / 2 + 2)
        assert await successor.acquire(blocking=False)


@on_simulated_cluster(nodes=1)
async def test_holders_of_a_semaphore_may_overwrite_the_guard_key(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    slots = [kv.semaphore("slots", 2, ttl=TTL_S) for _ in range(2)]
    assert [await slot.acquire(blocking=False) for slot in slots] == [True, True]
    await asyncio.sleep(TTL_S)
    assert all(slot.owned() for slot in slots)


@delete_or_put
@on_simulated_cluster(nodes=1)
async def test_waiter_replaces_its_changed_key(
    cluster: SimulatedCluster, kv: AsyncClient, change: Change
) -> None:
    holder = kv.lock("job", ttl=TTL_S)
    waiter = kv.lock("job", ttl=TTL_S)
    await holder.acquire()
    waiting = asyncio.create_task(waiter.acquire(wait_timeout=RENEWAL_S))
    await asyncio.sleep(1)
    await change(kv, (await kv.lock_queue("job"))[1])
    await holder.release()
    assert await waiting
    assert [entry.revision for entry in await kv.lock_queue("job")] == [waiter.fencing_token]
    assert not await waiter.lost.wait(TTL_S)


@delete_or_put
@on_simulated_cluster(nodes=1)
async def test_party_of_a_barrier_replaces_its_changed_key_and_counts_once(
    cluster: SimulatedCluster, kv: AsyncClient, change: Change
) -> None:
    first = asyncio.create_task(kv.barrier("phase", 2, ttl=TTL_S))
    await asyncio.sleep(1)
    await change(kv, await anext(kv.range(prefix="barrier/")))
    await asyncio.sleep(RENEWAL_S + 2)
    assert not first.done()
    await kv.barrier("phase", 2, wait_timeout=1)
    await first


@on_simulated_cluster(nodes=1)
async def test_deleted_gate_does_not_make_a_party_count_those_that_have_passed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("barrier/{phase}/~", "a party that has died", ttl=60)
    await kv.barrier("phase", 2, wait_timeout=1)
    alone = asyncio.create_task(kv.barrier("phase", 2, wait_timeout=5))
    await asyncio.sleep(1)
    await kv.delete_prefix("barrier/")
    with pytest.raises(LockTimeout):
        await alone


@on_simulated_cluster(nodes=1)
async def test_renewals_of_many_locks_are_split_and_check_every_key(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keepalive, "RENEW_KEYS_MAX", 3)
    monkeypatch.setattr(limits, "RENEW_KEYS_MAX", 3)
    monkeypatch.setattr(rules, "APPLY_WORK_MAX", 100)
    app = kv.namespace("{app}/")
    locks = [app.lock(str(number), ttl=TTL_S, value=b"x" * 100_000) for number in range(7)]
    for lock in locks:
        await lock.acquire()
    await app.delete_prefix("lock/{6}/")
    await asyncio.sleep(TTL_S)
    assert [lock.owned() for lock in locks] == [True] * 6 + [False]


@pytest.mark.parametrize(
    "keys",
    [[(1, b"")], [(1, b"x" * 5_000)], [(1, b"a"), (1, b"b")], [(lease, b"a") for lease in range(501)]],
    ids=["empty", "long", "same lease", "too many"],
)
@on_simulated_cluster(nodes=1)
async def test_renewal_with_invalid_keys_is_rejected(
    cluster: SimulatedCluster, kv: AsyncClient, keys: list[tuple[int, bytes]]
) -> None:
    request = kv_pb2.RenewRequest(
        leases=[1_024], keys=[kv_pb2.LeasedKey(lease=lease, key=key) for lease, key in keys]
    )
    with pytest.raises(grpc.RpcError, match="key") as raised:
        await cluster.stub("n1").Renew(request, timeout=5)
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT


@on_simulated_cluster()
async def test_every_node_reports_changed_keys_of_all_shards(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A key of another lease counts as changed at any revision, so the response does not disclose it."""
    async with kv.lease(TTL_S) as kept, kv.lease(TTL_S) as emptied, kv.lease(TTL_S) as foreign:
        keys = []
        for name, lease in (("a", kept), ("b", emptied), ("c", foreign)):
            written = await kv.put(name, "", lease=None if lease is foreign else lease)
            keys.append(
                kv_pb2.LeasedKey(lease=await lease.id_for(name), key=name.encode(), revision=written.revision)
            )
        await kv.delete("b")
        request = kv_pb2.RenewRequest(leases=[key.lease for key in keys], keys=keys)
        for node in cluster.nodes:
            response = await cluster.stub(node).Renew(request, timeout=5)
            assert (set(response.key_changed), response.ended) == ({keys[1].lease, keys[2].lease}, [])


@pytest.mark.parametrize("fault", ["transfer", "kill", "cut off"])
@on_simulated_cluster()
async def test_new_leader_reports_only_the_key_that_changed_under_the_old_one(
    cluster: SimulatedCluster, kv: AsyncClient, fault: str
) -> None:
    changed = kv.lock("changed", ttl=TTL_S)
    kept = kv.lock("kept", ttl=TTL_S)
    await changed.acquire()
    await kept.acquire()
    await kv.put((await kv.lock_queue("changed"))[0].key, "other", keep_ttl=True)
    if fault == "transfer":
        await cluster.transfer(0, "n2")
    elif fault == "kill":
        cluster.nodes["n1"].kill()
    else:
        cluster.cut_off("n1")
    await cluster.until(lambda: any(cluster.node(name).replicas[0].is_leader for name in ("n2", "n3")))
    assert changed.owned()
    assert await changed.lost.wait(RENEWAL_S)
    with pytest.raises(LockLost, match="deleted or overwritten"):
        await changed.release()
    assert not await kept.lost.wait(RENEWAL_S)


def _renewal_of(entry: KeyValue) -> kv_pb2.RenewRequest:
    key = kv_pb2.LeasedKey(lease=entry.lease, key=entry.key, revision=entry.revision)
    return kv_pb2.RenewRequest(leases=[key.lease], keys=[key])


@on_simulated_cluster()
async def test_deposed_leader_does_not_confirm_a_key_that_its_successor_has_deleted(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The old leader still stores the key when the renewal arrives."""
    lock = kv.lock("job", ttl=TTL_S)
    await lock.acquire()
    (entry,) = await kv.lock_queue("job")
    cluster.cut_off("n1")
    await cluster.until(lambda: any(cluster.node(name).replicas[0].is_leader for name in ("n2", "n3")))
    await cluster.stub(cluster.leader().name).Delete(kv_pb2.DeleteRequest(key=entry.key), timeout=5)
    with pytest.raises(grpc.RpcError):
        await cluster.stub("n1").Renew(_renewal_of(entry), timeout=1)
    assert await lock.lost.wait(RENEWAL_S)


@pytest.mark.parametrize("shards", [1, 7])
def test_restored_cluster_ends_old_locks_and_checks_the_keys_of_new_ones(shards: int) -> None:
    """A restored key keeps its revision, so only its new lease shows that the old holder has lost it."""
    names = [f"job {number}" for number in range(8)]

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> tuple[Backup, list[KeyValue]]:
        locks = [kv.lock(name, ttl=TTL_S) for name in names]
        for lock in locks:
            await lock.acquire()
        return await take_backup(cluster), [entry async for entry in kv.range(prefix="lock/")]

    backup, old_entries = in_cluster(before, shards=4)
    assert len(old_entries) == len(names)

    async def after(cluster: SimulatedCluster) -> None:
        async with await cluster.client() as kv:
            changed = kv.lock("changed", ttl=TTL_S)
            await changed.acquire()
            for entry in old_entries:
                renewal = cluster.stub("n1").Renew(_renewal_of(entry), timeout=5)
                if shard_of_lease(entry.lease) < shards:
                    assert (await renewal).ended == [entry.lease]
                else:  # The SDK abandons a lease after this error too.
                    with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
                        await renewal
            successor = kv.lock(names[0], ttl=TTL_S)
            assert await successor.acquire(wait_timeout=TTL_S + 5)
            await kv.delete((await kv.lock_queue("changed"))[0].key)
            assert await changed.lost.wait(RENEWAL_S)
            assert not await successor.lost.wait(RENEWAL_S)

    in_restored_cluster(backup, after, shards=shards)
