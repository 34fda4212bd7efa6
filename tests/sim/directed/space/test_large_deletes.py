"""Tests that no way to delete or overwrite the values of a full store stops its writes (invariant 31).

Such a request may store the old values again, in a keyspace's history or in the result for a retry. Together
these copies are larger than the reserve.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Delete, KvError, Put
from tests.sim.cluster import SimulatedCluster, on_small_cluster
from tests.sim.directed.etcd.caller import ALL, PREFIX, Caller, EtcdError, create

pytestmark = pytest.mark.slow

KIB = 1024
DISK_SIZE_BYTES = 5 * KIB * KIB
"""A disk size that fits two WAL segments of 1 MiB, a data limit of 2 MiB, and a reserve of 1 MiB."""
MEMTABLE_SIZE_BYTES = 256 * KIB
"""A node whose flush does not fit accepts no more entries once its memtable has twice this size."""
VALUE = bytes(80_000)
LEASE = 7
TTL_S = 20
WAL_DELAY_S_MEAN = 0.1
RECOVERY_S_MAX = 20


async def shrink(cluster: SimulatedCluster) -> None:
    """Restart all nodes with a small disk and a small memtable."""
    storage = cluster.config.storage.model_copy(update={"memtable_size_bytes": MEMTABLE_SIZE_BYTES})
    cluster.config = cluster.config.model_copy(update={"storage": storage})
    for machine in cluster.nodes.values():
        machine.kill("the test")
        machine.limit_disk(DISK_SIZE_BYTES)
    await cluster.start()


async def fill(cluster: SimulatedCluster, write: Callable[[bytes], Awaitable[object]]) -> list[bytes]:
    """Write new keys until the cluster keeps rejecting them, slow down the WALs, and return the keys."""
    keys: list[bytes] = []
    rejections = 0
    while rejections < 3:
        assert len(keys) < 100, "the store never became full"
        key = b"%02d" % len(keys)
        try:
            await write(key)
        except KvError, EtcdError:
            rejections += 1
            await asyncio.sleep(1.5)
        else:
            keys.append(key)
            rejections = 0
    assert len(keys) * len(VALUE) > 1_400 * KIB
    # A slow WAL lets the flush start before another entry can delete the history.
    for machine in cluster.nodes.values():
        assert machine.log_worker is not None
        machine.log_worker.slow_s_mean = WAL_DELAY_S_MEAN
    return keys


async def until_accepted(write: Callable[[], Awaitable[object]]) -> None:
    """Repeat a write until it succeeds. Fail with its last error after `RECOVERY_S_MAX`."""
    loop = asyncio.get_running_loop()
    until = loop.time() + RECOVERY_S_MAX
    while loop.time() < until:
        with suppress(KvError, EtcdError, grpc.RpcError):
            await write()
            return
        await asyncio.sleep(0.5)
    await write()


async def assert_recovery(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Require that writes resume, and that no flush was too large for the disk."""
    spaces = [cluster.node(name).storage.space for name in cluster.nodes]
    await asyncio.sleep(2)
    await until_accepted(lambda: kv.put("again", VALUE, timeout=1))
    await cluster.until(lambda: not any(space.is_full for space in spaces), RECOVERY_S_MAX)
    assert not any(machine.store.refused_commits for machine in cluster.nodes.values())


async def full_keyspace(cluster: SimulatedCluster) -> tuple[Caller, list[bytes]]:
    """Fill the store with keys of a keyspace, which all have the lease `LEASE`."""
    await shrink(cluster)
    etcd = await create(cluster)
    await etcd.call("LeaseGrant", ID=LEASE, TTL=TTL_S)
    keep_alive = etcd.stream("LeaseKeepAlive")

    async def write(key: bytes) -> None:
        await keep_alive.renew(LEASE)
        await etcd.put(key, VALUE, lease=LEASE)

    return etcd, await fill(cluster, write)


DELETES: dict[str, Callable[[Caller, AsyncClient, list[bytes]], Awaitable[object]]] = {
    "range": lambda etcd, kv, keys: etcd.call("DeleteRange", **ALL),
    "range with prev_kv": lambda etcd, kv, keys: etcd.call("DeleteRange", **ALL, prev_kv=True),
    "txn": lambda etcd, kv, keys: etcd.call(
        "Txn", success=[{"request_delete_range": {"key": key}} for key in keys]
    ),
    "txn that reads": lambda etcd, kv, keys: etcd.call(
        "Txn", success=[{"request_range": ALL}, {"request_delete_range": ALL}]
    ),
    "concurrent keys": lambda etcd, kv, keys: asyncio.gather(
        *(etcd.call("DeleteRange", key=key, prev_kv=True) for key in keys)
    ),
    "lease revocation": lambda etcd, kv, keys: etcd.call("LeaseRevoke", ID=LEASE),
    "lease expiry": lambda etcd, kv, keys: asyncio.sleep(TTL_S + 2),
    "drop": lambda etcd, kv, keys: etcd.change(drop={}),
    "native prefix": lambda etcd, kv, keys: kv.delete_prefix(PREFIX),
    "native txn": lambda etcd, kv, keys: kv.txn().then(*(Delete(PREFIX + key) for key in keys)).commit(),
    "native eventual": lambda etcd, kv, keys: asyncio.gather(
        *(kv.delete(PREFIX + key, consistency="eventual") for key in keys)
    ),
}


@pytest.mark.parametrize("way", DELETES)
@on_small_cluster(nodes=1)
async def test_writes_resume_after_all_keys_of_a_full_keyspace_are_deleted(
    cluster: SimulatedCluster, kv: AsyncClient, way: str
) -> None:
    etcd, keys = await full_keyspace(cluster)
    await DELETES[way](etcd, kv, keys)
    await assert_recovery(cluster, kv)
    assert await kv.count(prefix=PREFIX) == 0


@on_small_cluster()
async def test_all_replicas_of_a_full_keyspace_survive_a_large_delete(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd, _ = await full_keyspace(cluster)
    await etcd.call("DeleteRange", **ALL, prev_kv=True)
    await assert_recovery(cluster, kv)


@on_small_cluster(nodes=1)
async def test_writes_resume_after_a_native_lease_of_a_full_keyspace_is_revoked(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await shrink(cluster)
    await create(cluster)
    async with kv.lease(TTL_S) as lease:
        await fill(cluster, lambda key: kv.put(PREFIX + key, VALUE, lease=lease))
    await assert_recovery(cluster, kv)
    assert await kv.count(prefix=PREFIX) == 0


OVERWRITES: dict[str, Callable[[Caller, AsyncClient, list[bytes]], Awaitable[object]]] = {
    "txn": lambda etcd, kv, keys: etcd.call("Txn", success=[{"request_put": {"key": key}} for key in keys]),
    "txn with prev_kv": lambda etcd, kv, keys: etcd.call(
        "Txn", success=[{"request_put": {"key": key, "prev_kv": True}} for key in keys]
    ),
    "native txn": lambda etcd, kv, keys: kv.txn().then(*(Put(PREFIX + key, "") for key in keys)).commit(),
}


@pytest.mark.parametrize("way", OVERWRITES)
@on_small_cluster(nodes=1)
async def test_writes_continue_after_small_puts_replace_the_values_of_a_nearly_full_keyspace(
    cluster: SimulatedCluster, kv: AsyncClient, way: str
) -> None:
    etcd, keys = await full_keyspace(cluster)
    for _ in range(4):  # A full store rejects even the smallest put.
        await etcd.call("DeleteRange", key=keys.pop())
    await until_accepted(lambda: OVERWRITES[way](etcd, kv, keys))
    await assert_recovery(cluster, kv)


@pytest.mark.parametrize("clients", ["one client", "many clients"])
@pytest.mark.parametrize("way", ["previous", "txn"])
@on_small_cluster(nodes=1)
async def test_writes_resume_after_all_keys_of_a_full_store_are_popped(
    cluster: SimulatedCluster, kv: AsyncClient, way: str, clients: str
) -> None:
    """No client acknowledges a result, as if each had exited after its last request."""
    await shrink(cluster)
    keys = await fill(cluster, lambda key: kv.put(key, VALUE))
    stub = cluster.stub("n1")
    clock = (await stub.Get(kv_pb2.GetRequest(key=keys[0]), timeout=1)).served.hlc

    async def pop(number: int, key: bytes) -> None:
        session = b"%016d" % (number if clients == "many clients" else 0)
        request_id = kv_pb2.RequestId(session=session, sequence=number, started=clock)
        if way == "previous":
            response = await stub.Delete(
                kv_pb2.DeleteRequest(key=key, previous=True, request=request_id), timeout=5
            )
        else:
            operations: list[Any] = [{"get": {"key": key}}, {"delete": {"key": key}}]
            response = await stub.Txn(kv_pb2.TxnRequest(then=operations, request=request_id), timeout=5)
        assert VALUE in response.SerializeToString()

    for number, key in enumerate(keys, 1):
        await until_accepted(partial(pop, number, key))
        await asyncio.sleep(0.05)
    await assert_recovery(cluster, kv)
    assert await kv.count(prefix="") == 1
