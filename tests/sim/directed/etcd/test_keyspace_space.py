"""Tests that a keyspace's history is compacted automatically, and never fills a disk (invariant 31)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from kvapi.v1 import etcd_pb2 as pb
from kvclient import AsyncClient
from kvclient.errors import NoSpace
from kvcommon.keyspaces import REQUEST_SIZE_BYTES_CEILING
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import (
    ALL,
    COMPACTED,
    PREFIX,
    Caller,
    EtcdError,
    create,
    history_rows,
    keyspace_on,
)
from tests.support.keyspaces import delete_op, put_op

MIB = 1 << 20
SMALL = 5 * MIB
"""A disk size that fits two WAL segments of 1 MiB, a data limit of 2 MiB, and a reserve of 1 MiB."""
VALUE = bytes(40_000)
NOSPACE = "etcdserver: mvcc: database space exceeded"


async def oldest_readable(etcd: Caller) -> int:
    """Return the oldest revision at which a range succeeds."""
    revision = 1
    while True:
        try:
            await etcd.list(revision=revision)
        except EtcdError as error:
            if COMPACTED not in str(error):
                raise
            revision += 1
        else:
            return revision


@on_simulated_cluster()
async def test_history_is_kept_for_its_age_even_beyond_its_count(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster, age_ms=10_000, revisions=2)
    old = [await etcd.put(b"k") for _ in range(5)]
    await asyncio.sleep(6)
    young = [await etcd.put(b"k") for _ in range(5)]
    await asyncio.sleep(2)
    assert await oldest_readable(etcd) < old[0]
    await asyncio.sleep(5)
    assert await oldest_readable(etcd) == young[0]
    assert [len(history_rows(cluster, name)) for name in cluster.nodes] == [5] * 3


@on_simulated_cluster(nodes=1)
async def test_history_is_kept_for_its_count_even_beyond_its_age(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster, age_ms=1, revisions=3)
    revisions = [await etcd.put(b"k") for _ in range(10)]
    await asyncio.sleep(3)
    assert await oldest_readable(etcd) == revisions[-3]
    assert await (await etcd.watch(start_revision=revisions[-3])).revisions(revisions[-1]) == revisions[-3:]


@on_simulated_cluster(nodes=1)
async def test_size_limit_overrides_age_and_count(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Each change holds the new and the previous value."""
    etcd = await create(cluster, size_bytes_max=MIB)
    revisions = [await etcd.put(b"k", bytes(MIB // 9)) for _ in range(10)]
    await asyncio.sleep(3)
    assert await oldest_readable(etcd) == revisions[-4]
    assert len(history_rows(cluster)) == 4


async def on_small_disks(cluster: SimulatedCluster) -> Caller:
    """Shrink all disks, and create a keyspace."""
    for machine in cluster.nodes.values():
        machine.limit_disk(SMALL)
    await asyncio.sleep(1)
    return await create(cluster)


async def fill(write: Callable[[bytes], Awaitable[object]], writers: int = 1) -> None:
    """Write new keys until the cluster keeps rejecting them."""

    async def keep_writing(writer: int) -> None:
        rejections = 0
        for number in range(500):
            try:
                await write(b"%d/%d" % (writer, number))
                rejections = 0
            except NoSpace, EtcdError:
                rejections += 1
                if rejections == 3:
                    return
                await asyncio.sleep(1.5)
        raise AssertionError("the store never became full")

    await asyncio.gather(*map(keep_writing, range(writers)))


async def await_room(etcd: Caller) -> None:
    """Retry a put until there is space for it."""
    async with asyncio.timeout(30):
        while True:
            with suppress(EtcdError):
                await etcd.put(b"again", VALUE)
                return
            await asyncio.sleep(0.5)


@pytest.mark.slow
@on_simulated_cluster()
async def test_full_disk_raises_the_alarm_until_keys_are_deleted(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await on_small_disks(cluster)
    await etcd.call("LeaseGrant", ID=7, TTL=600)
    await fill(lambda key: etcd.put(key, VALUE))
    assert not history_rows(cluster)
    assert keyspace_on(cluster).info.size_bytes > 1.7 * MIB
    for name in ("n1", "n2"):
        caller = Caller(cluster, name)
        for write in (caller.put(b"k", VALUE), caller.call("LeaseGrant", TTL=5)):
            with pytest.raises(EtcdError, match=NOSPACE):
                await write
        assert [found.alarm for found in (await caller.call("Alarm")).alarms] == [pb.EtcdAlarmMember.NOSPACE]
        assert await caller.stream("LeaseKeepAlive").renew(7) == 600
    listed = await etcd.list(keys_only=True)
    watch = await etcd.watch(start_revision=listed.header.revision + 1)
    for item in listed.kvs[:20]:
        deleted = await etcd.call("DeleteRange", key=item.key)
    assert len(await watch.events(deleted.header.revision)) == 20
    await await_room(etcd)
    assert not (await etcd.call("Alarm")).alarms


@pytest.mark.slow
@on_simulated_cluster()
async def test_overwrites_continue_on_a_disk_that_is_smaller_than_the_history(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await on_small_disks(cluster)
    for _ in range(SMALL // len(VALUE)):
        await await_room(etcd)
    assert keyspace_on(cluster).info.compacted > 2


@pytest.mark.slow
@pytest.mark.parametrize("way", ["range", "lease", "prefix", "drop"])
@on_simulated_cluster()
async def test_full_disk_is_emptied_by_one_request(
    cluster: SimulatedCluster, kv: AsyncClient, way: str
) -> None:
    """The history of the delete holds all the deleted values, which are larger than the reserve."""
    etcd = await on_small_disks(cluster)
    await etcd.call("LeaseGrant", ID=7, TTL=600)
    await fill(lambda key: etcd.put(key, VALUE, lease=7))
    if way == "range":
        await etcd.call("DeleteRange", **ALL)
    elif way == "lease":
        await etcd.call("LeaseRevoke", ID=7)
    elif way == "prefix":
        await kv.delete_prefix(PREFIX)
    else:
        await etcd.change(drop={})
    spaces = [cluster.node(name).storage.space for name in cluster.nodes]
    await cluster.until(
        lambda: all(space.measured.used_bytes < MIB // 4 and not space.is_full for space in spaces), 30
    )
    await asyncio.sleep(1)  # The leader learns of the followers' room from their next heartbeats.
    await kv.put("again", VALUE)


@pytest.mark.slow
@pytest.mark.parametrize("key_size_bytes", [100, 3_000])
@on_simulated_cluster(nodes=1)
async def test_full_disk_is_emptied_although_the_tombstones_are_larger_than_the_keys(
    cluster: SimulatedCluster, kv: AsyncClient, key_size_bytes: int
) -> None:
    """The eventual write waits for the end of the deletion, so garbage collection must not wait for it."""
    etcd = await on_small_disks(cluster)

    def write(name: bytes) -> Awaitable[object]:
        keys = [
            (b"%b/%d" % (name, number)).ljust(key_size_bytes) for number in range(12_000 // key_size_bytes)
        ]
        return etcd.call("Txn", success=[{"request_put": {"key": key}} for key in keys])

    await fill(write)
    info = keyspace_on(cluster).info
    count = info.keys
    etcd.timeout = 30
    delete = asyncio.ensure_future(etcd.call("DeleteRange", **ALL))
    await cluster.until(lambda: keyspace_on(cluster).deletion)
    await kv.delete(PREFIX + b"0/9/0".ljust(key_size_bytes), consistency="eventual")
    assert (await delete).deleted == count
    await await_room(etcd)
    assert not cluster.nodes["n1"].store.refused_commits


@pytest.mark.slow
@on_simulated_cluster(nodes=1)
async def test_full_disk_refuses_a_deletion_whose_ranges_do_not_fit(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Every flush stores the ranges. If it failed, no step could follow, and the store would stay full."""
    etcd = await on_small_disks(cluster)

    def keys_of(name: bytes) -> list[bytes]:
        return [(b"%b/%d" % (name, number)).ljust(100) for number in range(128)]

    await fill(lambda name: etcd.call("Txn", success=[put_op(key) for key in keys_of(name)]))
    missing = [{"request_txn": {"success": [delete_op(key=b"z" * 3_900)] * 60}}] * 6
    with pytest.raises(EtcdError, match="too full"):
        await etcd.call("Txn", success=[delete_op(**ALL), *missing])
    await etcd.call("Txn", success=[delete_op(key=key) for key in keys_of(b"0/0")])
    etcd.timeout = 30
    await etcd.call("DeleteRange", **ALL)
    await await_room(etcd)
    assert not cluster.nodes["n1"].store.refused_commits


@pytest.mark.slow
@pytest.mark.parametrize("way", ["etcd", "native"])
@on_simulated_cluster()
async def test_burst_of_writes_leaves_half_of_the_reserve(
    cluster: SimulatedCluster, kv: AsyncClient, way: str
) -> None:
    """Admission must count the copy of each value in the history.

    Only the leader admits. A follower's figure may still include compacted history that it has not flushed.
    """
    etcd = await on_small_disks(cluster)
    spaces = [cluster.node(name).storage.space for name in cluster.nodes]
    peak_bytes = 0

    async def measure() -> None:
        nonlocal peak_bytes
        while True:
            for name, space in zip(cluster.nodes, spaces, strict=True):
                if cluster.node(name).replicas[0].is_leader:
                    peak_bytes = max(peak_bytes, space.measured.used_bytes)
            await asyncio.sleep(0.01)

    def write(key: bytes) -> Awaitable[object]:
        value = VALUE * 5
        if way == "etcd":
            return etcd.put(key, value)
        return kv.put(PREFIX + key, value)

    measuring = asyncio.create_task(measure())
    await fill(write, writers=12)
    measuring.cancel()
    capacity = spaces[0].measured.capacity
    assert capacity.limit_bytes // 2 < peak_bytes < capacity.limit_bytes + capacity.reserve_bytes // 2
    await etcd.call("DeleteRange", **ALL)
    await await_room(etcd)


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@on_simulated_cluster(nodes=1)
async def test_native_write_needs_room_for_its_copy_in_the_history(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: Any
) -> None:
    await on_small_disks(cluster)
    for number in range(3):
        await kv.put(f"fill/{number}", bytes(500_000))
        await asyncio.sleep(1)
    with pytest.raises(NoSpace):
        await kv.put(PREFIX + b"k", bytes(400_000), consistency=consistency)
    await asyncio.sleep(3)
    await kv.put("outside", bytes(400_000), consistency=consistency)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("disk_mib", "is_copied"), [(48, False), (78, False), (22, True), (48, True), (96, True)]
)
@on_simulated_cluster(nodes=1)
async def test_largest_writes_are_refused_unless_their_flush_fits(
    cluster: SimulatedCluster, kv: AsyncClient, disk_mib: int, is_copied: bool
) -> None:
    """The history copies the new and the old value, and the entry is larger than a WAL segment."""
    cluster.nodes["n1"].limit_disk(disk_mib * MIB)
    await asyncio.sleep(1)
    etcd = Caller(cluster)
    ceiling = {"request_size_bytes_max": REQUEST_SIZE_BYTES_CEILING}
    await etcd.change(create={"following": is_copied, "request_limits": ceiling})
    if is_copied:
        await etcd.change(copy={"revision": 1})
    value = b"v" * (REQUEST_SIZE_BYTES_CEILING - 100)
    for _ in range(4):
        revision = keyspace_on(cluster).info.revision + 1
        event = {"kv": {"key": b"k", "value": value, "mod_revision": revision}}
        with suppress(EtcdError):
            await (
                etcd.change(copy={"events": [event], "revision": revision})
                if is_copied
                else etcd.put(b"k", value)
            )
        await asyncio.sleep(4)
        assert not cluster.node("n1").storage.space.has_flush_failed
    assert disk_mib < 96 or keyspace_on(cluster).info.revision > 2
    await etcd.change(drop={})
    await kv.put("again", VALUE)
