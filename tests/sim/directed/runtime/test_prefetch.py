"""Tests that uncached rows are loaded in the background, and never on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import cycle
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import kv_pb2, replication_pb2
from kvclient import AsyncClient, Get, Put
from kvnode.shard.row_layout import CHANGE, DATA
from kvnode.storage.page_cache import SAMPLED_PAGES
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import ALL, create
from tests.sim.loop import SimulatedWorker
from tests.support.keyspaces import put_op, range_op

KEYS = [f"k{number:03}" for number in range(200)]


async def evict(cluster: SimulatedCluster) -> None:
    """Flush all nodes and empty their page caches."""
    await asyncio.sleep(0.5)
    for name, machine in cluster.nodes.items():
        assert machine.group is not None
        await machine.group.create_task(cluster.node(name).storage.flusher.flush())
        machine.store.evict()
        machine.store.uncached_reads.clear()
    await asyncio.sleep(0.1)


async def assert_rows_are_prefetched(cluster: SimulatedCluster, work: Callable[[], Awaitable[Any]]) -> None:
    await evict(cluster)
    before = loaded_bytes(cluster)
    await work()
    await asyncio.sleep(0.5)
    for machine in cluster.nodes.values():
        assert [key for key in machine.store.uncached_reads if key.startswith((DATA, CHANGE))] == []
    assert loaded_bytes(cluster) > before


def loaded_bytes(cluster: SimulatedCluster) -> int:
    return sum(cluster.node(name).storage.prefetcher.loaded_bytes for name in cluster.nodes)


def hang_reads(cluster: SimulatedCluster, name: str) -> SimulatedWorker:
    """Stop a node's disk reads, and return the worker that runs them."""
    worker = cluster.nodes[name].prefetch_worker
    assert worker is not None
    worker.hang()
    return worker


@pytest.mark.parametrize("nodes", [1, 3])
def test_native_requests_read_no_uncached_rows_on_the_event_loop(nodes: int) -> None:
    @on_simulated_cluster(nodes=nodes, shards=2)
    async def check(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        async def collect() -> None:
            assert len([item async for item in kv.range(prefix="k")]) == len(KEYS)

        async def watch() -> None:
            async with kv.watch(prefix="k", snapshot=True) as watching:
                events = aiter(watching)
                for _ in KEYS:
                    await anext(events)

        await kv.put_many(dict.fromkeys(KEYS, "1"))
        for work in (
            lambda: kv.get(KEYS[1]),
            lambda: kv.get(KEYS[1], consistency="eventual"),
            lambda: kv.put(KEYS[2], "2"),
            lambda: kv.put(KEYS[3], "2", consistency="eventual"),
            lambda: cluster.stub(f"n{nodes}").Put(
                kv_pb2.PutRequest(key=b"k004", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
            ),
            lambda: kv.increment(KEYS[5]),
            lambda: kv.txn().then(*(Get(key) for key in KEYS[:8])).commit(),
            lambda: kv.txn().then(*(Put(key, "3") for key in KEYS[:8])).commit(),
            lambda: kv.txn().then(Get(KEYS[9])).commit(),
            lambda: kv.count(prefix="k"),
            collect,
            watch,
            lambda: kv.delete_prefix("k1"),
        ):
            await assert_rows_are_prefetched(cluster, work)

    check()


@on_simulated_cluster()
async def test_expiry_and_garbage_collection_read_no_uncached_keys_on_the_event_loop(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = (await cluster.stub("n1").Grant(kv_pb2.GrantRequest(ttl_ms=5_000, key=b"k"))).lease
    for key in KEYS[:20]:
        await kv.put(key, "v", ttl=5)
        await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"leased" + key.encode(), lease=lease))
    machine = cluster.node("n1").replicas[0].machine
    await assert_rows_are_prefetched(cluster, lambda: cluster.until(lambda: not machine.rows.keys))
    await cluster.until(lambda: not machine.rows.tombstones)
    monkeypatch.setattr(cluster.node("n1").storage.shard_gc, "every_second", lambda: None)
    await kv.delete("k")

    async def collect_tombstone() -> None:
        monkeypatch.undo()
        await cluster.until(lambda: not machine.rows.tombstones)

    await assert_rows_are_prefetched(cluster, collect_tombstone)


@on_simulated_cluster()
async def test_keyspace_requests_read_no_uncached_rows_on_the_event_loop(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async def watch() -> None:
        for name in cluster.nodes:
            machine = cluster.node(name).replicas[0].machine
            machine.events.reset(machine.applied)
        await (await etcd.watch(start_revision=2)).events(len(KEYS))

    etcd = await create(cluster)
    for key in KEYS:
        await etcd.put(key.encode(), bytes(10_000))
    for work in (
        lambda: etcd.call("Range", key=b"k007"),
        lambda: etcd.list(),
        lambda: etcd.list(limit=3),
        lambda: etcd.list(revision=20),
        lambda: etcd.call("Txn", success=[range_op(key=b"k009"), range_op(key=b"k1", range_end=b"k2")]),
        lambda: etcd.call("Txn", success=[put_op(b"k010"), range_op(**ALL, count_only=True)]),
        watch,
        lambda: etcd.call("DeleteRange", key=b"k1", range_end=b"k2"),
    ):
        await assert_rows_are_prefetched(cluster, work)


@pytest.mark.parametrize("value_bytes", [1, 3_000, 60_000])
def test_sender_of_a_snapshot_reads_no_uncached_rows_on_the_event_loop(value_bytes: int) -> None:
    """A leader that waited for each page would be deposed, and its successor would begin again."""

    async def receive(to: str, requests: Any, timeout: float) -> replication_pb2.InstallSnapshotResponse:
        return replication_pb2.InstallSnapshotResponse(success=[each.done async for each in requests][-1])

    @on_simulated_cluster()
    async def check(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        for key in KEYS:
            await kv.put(key, bytes(value_bytes))
        snapshots: Any = cluster.node("n1").peers.snapshots
        snapshots.transport = SimpleNamespace(install_snapshot=receive)

        async def send() -> None:
            group = cluster.nodes["n1"].group
            assert group is not None
            await group.create_task(snapshots.send("n3", 0))
            assert snapshots.sent == 1

        await assert_rows_are_prefetched(cluster, send)

    check()


@on_simulated_cluster()
async def test_cached_key_is_read_and_written_while_cold_reads_wait(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put_many(dict.fromkeys(KEYS, "1"))
    await evict(cluster)
    await kv.put(KEYS[0], "2")
    worker = hang_reads(cluster, "n1")
    n1 = cluster.stub("n1")
    cold = asyncio.gather(*(n1.Get(kv_pb2.GetRequest(key=key.encode())) for key in KEYS[1:]))
    await asyncio.sleep(0.02)
    await n1.Put(kv_pb2.PutRequest(key=KEYS[0].encode(), value=b"3"))
    assert (await n1.Get(kv_pb2.GetRequest(key=KEYS[0].encode()))).value == b"3"
    assert not cold.done()
    worker.recover()
    assert {response.value for response in await cold} == {b"1"}
    assert "disk_read" in {stage for _, _, stage in cluster.node("n1").core.telemetry.recorder.latency}


@on_simulated_cluster()
async def test_leader_whose_reads_hang_steps_down_and_its_requests_end(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Invariant 6. The write never reaches the WAL, so the WAL alone would not reveal the hung disk."""
    await kv.put(KEYS[0], "1")
    await evict(cluster)
    hang_reads(cluster, "n1")
    with pytest.raises(Exception, match="while n1 read from its disk"):
        await cluster.stub("n1").Put(kv_pb2.PutRequest(key=KEYS[0].encode()), timeout=5)
    assert cluster.leader().name != "n1"


@on_simulated_cluster()
async def test_reads_and_writes_finish_although_no_page_stays_cached(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await kv.put(KEYS[0], "1")
    await evict(cluster)
    for machine in cluster.nodes.values():
        monkeypatch.setattr(machine.store, "load", lambda pages: None)
    await kv.put(KEYS[0], "2")
    await cluster.until(lambda: len({cluster.node(name).replicas[0].applied for name in cluster.nodes}) == 1)
    await evict(cluster)
    assert (await cluster.stub("n2").Get(kv_pb2.GetRequest(key=KEYS[0].encode()))).value == b"2"


async def renewal_of_changed_key(cluster: SimulatedCluster, kv: AsyncClient) -> kv_pb2.RenewRequest:
    await kv.put("k", "v")
    lease = (await cluster.stub("n1").Grant(kv_pb2.GrantRequest(ttl_ms=60_000, key=b"k"))).lease
    return kv_pb2.RenewRequest(leases=[lease], keys=[{"lease": lease, "key": b"k"}])


@on_simulated_cluster()
async def test_renewal_reads_no_uncached_key_on_the_event_loop(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    request = await renewal_of_changed_key(cluster, kv)

    async def renew() -> None:
        assert (await cluster.stub("n1").Renew(request, timeout=5)).key_changed == request.leases

    await assert_rows_are_prefetched(cluster, renew)


@on_simulated_cluster()
async def test_renewal_succeeds_although_its_key_cannot_be_loaded_in_time(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    request = await renewal_of_changed_key(cluster, kv)
    await evict(cluster)
    hang_reads(cluster, "n1")
    renewed = await cluster.stub("n1").Renew(request, timeout=1)
    assert (renewed.ended, renewed.key_changed) == ([], [])


@on_simulated_cluster()
async def test_rows_are_probed_only_while_a_noticeable_share_is_uncached(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two missing pages in one sample of 40 are normal for a cached store. In every sample, they are not."""
    replica = cluster.node("n1").replicas[0]
    for period, is_probed in ((40, False), (1, True)):
        samples = cycle([2 / SAMPLED_PAGES, *[0.0] * (period - 1)])
        monkeypatch.setattr(cluster.nodes["n1"].store, "uncached_share", samples.__next__)
        await asyncio.sleep(5)
        assert (replica.lookahead is not None) == is_probed


@on_simulated_cluster()
async def test_cache_is_warmed_with_one_read_at_a_time(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reads must not pile up on a disk that hangs."""
    reads: list[asyncio.Future[None]] = []

    def load_pages(_: object) -> asyncio.Future[None]:
        reads.append(asyncio.get_running_loop().create_future())
        return reads[-1]

    monkeypatch.setattr(cluster.node("n1").storage.prefetcher, "_load_pages", load_pages)
    monkeypatch.setattr(cluster.nodes["n1"].store, "pages_to_warm", lambda: [(0, 4096)])
    for count in (1, 2):
        await asyncio.sleep(1)
        assert len(reads) == count
        reads[-1].set_result(None)
