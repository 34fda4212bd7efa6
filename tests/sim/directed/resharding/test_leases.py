"""Tests that leases and locks outlive a split, although their keys end up in several children."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, InvalidArgument, LeaseExpired, LockLost, Put
from kvclient._requests import Call
from kvcommon.hashing import shard_of
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.resharding.splitting import KEYS, n3_switching_late, split, values
from tests.sim.directed.steps import outcome
from tests.sim.workloads.revocation import Admin
from tests.sim.workloads.txn import spread

TTL_S = 5
LOCK = KEYS[1].decode()
"""The name of a lock that a split moves out of shard 0."""


async def grant(cluster: SimulatedCluster, keys: list[bytes], ttl_s: int = TTL_S) -> int:
    """Grant a lease in the shard of the first key, attach the keys to it, and return its id."""
    stub = cluster.stub("n1")
    lease: int = (await stub.Grant(kv_pb2.GrantRequest(key=keys[0], ttl_ms=ttl_s * 1000), timeout=5)).lease
    for key in keys:
        await stub.Put(kv_pb2.PutRequest(key=key, lease=lease), timeout=5)
    return lease


async def renew(cluster: SimulatedCluster, lease: int, node: str = "n2") -> bool:
    """Renew a lease, and return True if it is alive."""
    return not (await cluster.stub(node).Renew(kv_pb2.RenewRequest(leases=[lease]), timeout=5)).ended


@on_simulated_cluster()
async def test_renewals_keep_the_keys_of_all_children_until_they_stop(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """One lease is from before both splits, and one from between them."""
    older = await grant(cluster, KEYS[:3])
    await split(cluster, 2)
    newer = await grant(cluster, [KEYS[3], b"{%s}" % KEYS[1]])
    await split(cluster, 4)
    for name in cluster.nodes:
        assert await asyncio.gather(renew(cluster, older, name), renew(cluster, newer, name)) == [True, True]
        await asyncio.sleep(TTL_S / 2)
    assert await kv.count() == 5
    await asyncio.sleep(TTL_S / 2 + 1)
    assert (await kv.count(), await renew(cluster, older)) == (0, False)


@on_simulated_cluster()
async def test_renewals_reach_all_children_after_a_restart(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A flush has written the leases' rows again, which must still mark them as copied."""
    lease = await grant(cluster, KEYS)
    await split(cluster, 2)
    assert await renew(cluster, lease)
    for name, sim in cluster.nodes.items():
        await cluster.node(name).storage.flusher.flush()
        sim.lose_power()
        sim.start()
    await kv.count()
    await cluster.stub("n1").Revoke(kv_pb2.RevokeRequest(lease=lease), timeout=5)
    assert await values(kv) == {}


@on_simulated_cluster()
async def test_split_does_not_change_the_remaining_time_of_a_key(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put_many(dict.fromkeys(KEYS, "v"), ttl=4)
    written_at = cluster.loop.now
    await split(cluster, 4)
    await asyncio.sleep(written_at + 3.9 - cluster.loop.now)
    assert await kv.count() == 4
    await asyncio.sleep(1)
    assert await kv.count() == 0


@on_simulated_cluster(shards=2)
async def test_revocation_deletes_the_keys_of_all_children(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    revoked = await grant(cluster, KEYS[1::2], 60)
    await grant(cluster, KEYS[::2], 60)
    await split(cluster, 4)
    assert (await cluster.stub("n2").Revoke(kv_pb2.RevokeRequest(lease=revoked), timeout=5)).found
    assert (list(await values(kv)), await renew(cluster, revoked)) == (KEYS[::2], False)


@on_simulated_cluster()
async def test_lease_is_reported_as_ended_if_one_copy_has_ended(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A revocation was interrupted after one child. Its retry finds the other copies."""
    lease = await grant(cluster, KEYS, 60)
    await split(cluster, 4)
    await cluster.stub("n1").Revoke(kv_pb2.RevokeRequest(lease=lease, shard=2), timeout=5)
    assert not await renew(cluster, lease)
    await cluster.stub("n1").Revoke(kv_pb2.RevokeRequest(lease=lease), timeout=5)
    assert await values(kv) == {}


@on_simulated_cluster()
async def test_listing_has_a_copied_lease_once_with_all_its_keys(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    lease = await grant(cluster, KEYS[:3], 60)
    await split(cluster, 4)
    listed = await cluster.stub("n2").Leases(kv_pb2.LeasesRequest(), timeout=5)
    assert (listed.count, [(each.lease, sorted(each.keys)) for each in listed.leases]) == (
        1,
        [(lease, KEYS[:3])],
    )


@on_simulated_cluster(shards=2)
async def test_old_lease_takes_new_keys_in_the_children_of_its_shard_only(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    lease = await grant(cluster, KEYS[1:2], 60)
    await split(cluster, 4)
    stub = cluster.stub("n2")
    outcomes = [await outcome(stub.Put(kv_pb2.PutRequest(key=key, lease=lease), timeout=5)) for key in KEYS]
    assert outcomes == ["INVALID_ARGUMENT", "OK"] * 2
    await stub.Revoke(kv_pb2.RevokeRequest(lease=lease), timeout=5)
    assert await values(kv) == {}


@on_simulated_cluster()
async def test_node_that_has_not_switched_confirms_no_renewal(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """It would renew only the copy in the shard of the lease's id."""
    lease = await grant(cluster, KEYS, 60)
    async with n3_switching_late(cluster, 2):
        assert await outcome(renew(cluster, lease, "n3")) != "OK"
    assert await renew(cluster, lease, "n3")


@pytest.mark.parametrize("keys_before", [0, 1])
@on_simulated_cluster()
async def test_sdk_lease_takes_keys_in_all_children_before_its_client_knows_of_the_split(
    cluster: SimulatedCluster, kv: AsyncClient, keys_before: int
) -> None:
    await kv.get("learns the number of shards")
    async with kv.lease(TTL_S) as lease:
        for key in KEYS[1 : 1 + keys_before]:
            await kv.put(key, "v", lease=lease)
        await split(cluster, 4)
        await asyncio.gather(*(kv.put(key, "v", lease=lease) for key in reversed(KEYS)))
        await asyncio.sleep(TTL_S + 1)
        lease.check()
        assert await kv.count() == 4
    assert await kv.count() == 0


@on_simulated_cluster()
async def test_sdk_lease_keeps_one_part_if_grants_for_both_layouts_reach_the_same_child(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The client learns of the split, and writes a key, while its grant for the parent is delayed."""
    await kv.get("learns the number of shards")
    await split(cluster, 2)
    executor = kv._context.executor

    async def delay_grant(call: Call, until: float) -> Any:
        del executor.execute
        await kv.get("learns of the split")
        await kv.put(KEYS[3], "v", lease=lease)
        return await executor.execute(call, until)

    async with kv.lease(60) as lease:
        executor.execute = delay_grant  # type: ignore[method-assign]
        await kv.put(KEYS[1], "v", lease=lease)
    assert await values(kv) == {}


@on_simulated_cluster()
async def test_lock_stays_held_and_its_waiter_gets_a_higher_fencing_token(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async def acquire() -> int:
        async with kv.lock(LOCK, ttl=TTL_S) as later:
            return later.fencing_token

    async with kv.lock(LOCK, ttl=TTL_S) as lock:
        early = asyncio.create_task(acquire())
        await split(cluster, 2)
        late = asyncio.create_task(acquire())
        await asyncio.sleep(TTL_S + 1)
        lock.check()
        assert not early.done()
        assert not late.done()
    async with asyncio.timeout(1):
        assert lock.fencing_token < await early < await late


@on_simulated_cluster()
async def test_holder_notices_that_its_lock_key_was_deleted_in_a_child(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with kv.lock(LOCK, ttl=TTL_S, on_loss="notify") as lock:
        await split(cluster, 2)
        await kv.delete_prefix("lock/")
        assert await lock.lost.wait(TTL_S / 2)
        with pytest.raises(LockLost):
            lock.check()


@on_simulated_cluster(nodes=7)
async def test_lock_from_before_a_split_depends_only_on_its_own_shard(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    lock = kv.lock(KEYS[0].decode(), ttl=15)
    await lock.acquire()
    await split(cluster, 4)
    await asyncio.sleep(20)
    own = shard_of(KEYS[0], 4)
    voters = [set(shard.now.voters) for shard in cluster.node("n1").map.shards]
    for name in next(
        pair
        for pair in map(set, itertools.combinations(cluster.nodes, 2))
        if not pair <= voters[own] and any(pair <= others for others in voters)
    ):
        cluster.nodes[name].kill()
    await asyncio.sleep(30)
    lock.check()


@on_simulated_cluster()
async def test_lock_is_released_after_the_copy_in_its_lease_id_has_expired(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async with kv.lock(LOCK, ttl=TTL_S) as lock:
        await split(cluster, 2)
        await asyncio.sleep(3 * TTL_S)
        assert not cluster.node("n1").replicas[0].machine.expiry.leases.active
        assert (await cluster.stub("n1").Leases(kv_pb2.LeasesRequest(), timeout=5)).count == 1
    assert not await lock.locked()


@on_simulated_cluster()
async def test_revocation_that_only_some_children_allow_has_an_unknown_outcome(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    token = await Admin(cluster).add_user("app", read=[b"app/"], write=[b"app/"])
    options = {"metadata": token.metadata, "timeout": 5}
    stub = cluster.stub("n1")
    own = spread(b"app/", 2, 2)[1]
    lease = (await stub.Grant(kv_pb2.GrantRequest(key=own, ttl_ms=60_000), **options)).lease
    for key in (own, spread(b"secret/", 2, 2)[0]):
        await stub.Put(kv_pb2.PutRequest(key=key, lease=lease), timeout=5)
    await split(cluster, 2)
    with pytest.raises(grpc.RpcError, match="revoked in only some of its shards"):
        await stub.Revoke(kv_pb2.RevokeRequest(lease=lease), **options)
    assert await kv.count(prefix="secret/") == 1


@on_simulated_cluster()
async def test_put_tells_a_lease_of_a_sibling_from_one_that_has_ended(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    ended = await grant(cluster, KEYS[:1])
    await kv.revoke_lease(ended)
    await split(cluster, 2)
    of_sibling = await grant(cluster, KEYS[:1])
    with pytest.raises(LeaseExpired):
        await kv.put(KEYS[1], "v", lease=ended)
    with pytest.raises(InvalidArgument, match="belongs to shard 0, but the key to shard 1"):
        await kv.put(KEYS[1], "v", lease=of_sibling)
    with pytest.raises(InvalidArgument, match="belongs to shard 0, but the key to shard 1"):
        await kv.txn().then(Put(KEYS[1], "v", lease=of_sibling)).commit()
