"""Tests that the store repacks sparse pages and reuses the pages of a replaced shard (invariant 31)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from kvnode.storage.disk import OutOfSpace
from kvnode.storage.store import LmdbStore
from tests.support.snapshot_rows import sweep_all
from tests.support.sparse_store import MIB, make_sparse
from tests.unit.storage.test_compaction import compact

STEP_SIZE_BYTES = 64 * 1024


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    """Provide an empty store with checksums."""
    with closing(LmdbStore(tmp_path, 64 * MIB)) as store:
        yield store


def repack(store: LmdbStore) -> None:
    """Run a full repack pass."""
    position = b""
    while position := store.repack(position, STEP_SIZE_BYTES, iter):
        pass


@pytest.mark.parametrize("value_size_bytes", [20, 300, 1200])
def test_repack_frees_the_pages_of_scattered_deletes(store: LmdbStore, value_size_bytes: int) -> None:
    """The pass changes no row, needs little extra space, and is not due again afterwards."""
    expected = make_sparse(store, value_size_bytes)
    before = store.usage()
    due = [store.may_be_sparse]
    repack(store)
    assert [*due, store.may_be_sparse] == [True, False]
    assert store.usage().used_bytes < 0.8 * before.used_bytes
    assert store.usage().file_bytes < before.file_bytes + 8 * STEP_SIZE_BYTES
    assert dict(store.scan(0, b"", None)) == expected


def test_repack_leaves_dense_pages_alone(store: LmdbStore, tmp_path: Path) -> None:
    """Compacted rows would take more pages after a rewrite, so nothing is committed."""
    store.commit({0: [(b"%06d" % number, bytes(100)) for number in range(2000)]})
    compact(store)
    before = (tmp_path / "data.mdb").read_bytes()
    repack(store)
    assert not store.may_be_sparse
    assert (tmp_path / "data.mdb").read_bytes() == before


def test_deletes_of_a_failed_commit_do_not_make_a_repack_due(store: LmdbStore) -> None:
    """A flush that does not fit is repeated every second, and must not start a pass each time."""
    rows = make_sparse(store)
    repack(store)
    with pytest.raises(OutOfSpace):
        store.commit({0: [*((key, None) for key in rows), (b"large", bytes(64 * MIB))]})
    assert not store.may_be_sparse


def test_repack_is_due_after_a_restart(store: LmdbStore, tmp_path: Path) -> None:
    """The store does not remember its deletes."""
    make_sparse(store)
    store.close()
    with closing(LmdbStore(tmp_path, 64 * MIB)) as restarted:
        assert restarted.may_be_sparse


def test_repack_stops_at_a_corrupt_key(store: LmdbStore, tmp_path: Path) -> None:
    """The shard is reported as corrupt, and its rows are not moved."""
    first = min(make_sparse(store))
    store.close()
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as txn:
        txn.put(b"\0\0" + first + b"x", bytes(300))
    with closing(LmdbStore(tmp_path, 64 * MIB)) as damaged:
        before = damaged.usage()
        repack(damaged)
        assert list(damaged.corrupt_shards) == [0]
        assert damaged.usage() == before


@pytest.mark.parametrize("value_size_bytes", [100, 50_000])
def test_snapshots_need_room_for_one_more_copy_of_the_shard(store: LmdbStore, value_size_bytes: int) -> None:
    """Each snapshot fills its pages, and reuses those that the sweep after the previous one has freed."""
    rows = [(b"%06d" % number, bytes(value_size_bytes)) for number in range(MIB // value_size_bytes)]
    store.commit({0: rows})
    copy_bytes = store.usage().used_bytes
    for _ in range(3):
        for step in range(10):
            store.stage(0, rows[step * len(rows) // 10 : (step + 1) * len(rows) // 10])
        store.switch(0, keeps_local=True)
        sweep_all(store, 0, STEP_SIZE_BYTES)
    assert store.usage().used_bytes < 1.1 * copy_bytes
    assert store.size_bytes < 2.4 * copy_bytes


def test_commit_that_does_not_fit_does_not_fail_a_running_compaction(tmp_path: Path) -> None:
    with closing(LmdbStore(tmp_path, MIB)) as store:
        store.commit({65_535: [(b"e%04d" % number, bytes(100)) for number in range(1000)]})
        store.begin_compaction()
        assert store.compact(1000, iter) is not None
        with pytest.raises(OutOfSpace):
            store.commit({0: [(b"d", bytes(2 * MIB))]})
        while store.compact(MIB, iter) is not None:
            pass
