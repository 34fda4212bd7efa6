"""Tests repacking and compacting a real LMDB store from a simulated node."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvclient import AsyncClient
from kvnode.runtime.compaction import MARGIN_BYTES_MIN, Compaction
from kvnode.storage.store import LmdbStore
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.space.test_full_store import MIB, SMALL, fill, limit
from tests.support.sparse_store import make_sparse


@contextmanager
def sparse_store(cluster: SimulatedCluster, directory: Path) -> Iterator[tuple[LmdbStore, Compaction]]:
    """Yield a store with partly empty pages, and make n1 repack and compact it instead of its own."""
    compaction = cluster.node("n1").storage.compaction
    with closing(LmdbStore(directory, 64 * MIB)) as store:
        make_sparse(store)
        compaction._store = store
        yield store, compaction


@on_simulated_cluster(nodes=1)
async def test_node_repacks_when_it_is_full_and_no_reader_pins_pages(
    cluster: SimulatedCluster, kv: AsyncClient, tmp_path: Path
) -> None:
    """While a backup pins pages, a repack would only grow the file."""
    with sparse_store(cluster, tmp_path) as (store, _):
        await limit(cluster, SMALL)
        with store.snapshot(0):
            for number in range(2):
                store.commit({1: [(b"%d" % number, b"")]})
            before = store.usage()
            await fill(kv)
            await asyncio.sleep(3)
            assert store.usage() == before
        await cluster.until(lambda: store.usage().used_bytes < 0.8 * before.used_bytes)


@on_simulated_cluster(nodes=1)
async def test_flush_uses_the_pages_that_the_previous_commit_freed(
    cluster: SimulatedCluster, kv: AsyncClient, tmp_path: Path
) -> None:
    """The file has room for two copies of the rows, and each flush rewrites all of them."""
    with closing(LmdbStore(tmp_path, 2 * MIB + MIB // 2)) as store:
        flusher = cluster.node("n1").storage.flusher
        cluster.nodes["n1"].store.commit = store.commit  # type: ignore[method-assign]
        for value in (b"a", b"b", b"c"):
            for number in range(10):
                await kv.put(f"key/{number}", value * 100_000)
            assert await flusher.flush()


@on_simulated_cluster(nodes=1)
async def test_compaction_repacks_if_the_bytes_in_use_do_not_fit(
    cluster: SimulatedCluster, kv: AsyncClient, tmp_path: Path
) -> None:
    """The disk has room for the rows, but not for their partly empty pages."""
    sim = cluster.nodes["n1"]
    with sparse_store(cluster, tmp_path) as (store, compaction):
        before = store.usage()
        await limit(cluster, SMALL)
        sim.limit_disk(SMALL - sim.disk.free_bytes() + before.used_bytes + MARGIN_BYTES_MIN // 2)
        compaction.compact()
        await cluster.until(lambda: not compaction.status.running)
        assert not compaction.status.error
        assert store.size_bytes < 0.6 * before.file_bytes


@on_simulated_cluster(nodes=1)
async def test_compaction_is_abandoned_when_the_disk_fills_up(
    cluster: SimulatedCluster, kv: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node removes the copy, reports the reason, and compacts again when there is room."""
    monkeypatch.setattr("kvnode.runtime.compaction.STEP_SIZE_BYTES", 10_000)
    sim = cluster.nodes["n1"]
    with sparse_store(cluster, tmp_path) as (store, compaction):
        before = store.usage()
        await limit(cluster, 64 * MIB)
        compaction.compact()
        while not compaction.status.copied_bytes:
            await asyncio.sleep(0.00001)
        sim.limit_disk(64 * MIB - sim.disk.free_bytes())
        await cluster.until(lambda: not compaction.status.running)
        assert "the store is unchanged: the file system has filled up" in compaction.status.error
        assert (store.usage(), sorted(os.listdir(tmp_path))) == (before, ["data.mdb", "lock.mdb", "undo"])
        await limit(cluster, 64 * MIB)
        compaction.compact()
        await cluster.until(lambda: not compaction.status.running)
        assert not compaction.status.error
